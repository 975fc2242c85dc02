package server_test

import (
	"context"
	"errors"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest/world"
)

func TestWriteWithoutCaller(t *testing.T) {
	w := world.New(t)
	policy := &adminv1.SecretPolicy{Prefix: "shop/", Id: "spiffe://example.org/a", Can: []string{"read"}}
	set := func(ctx context.Context) (any, error) { return w.Server.Secrets().SetSecretPolicy(ctx, policy) }
	if _, err := set(t.Context()); !errors.Is(err, identity.ErrDenied) {
		t.Errorf("SetSecretPolicy = %v, want ErrDenied", err)
	}
	if err := w.Services.RPC.AsSelf(t.Context(), adminv1.Secrets_SetSecretPolicy_FullMethodName, policy,
		set); err != nil {
		t.Errorf("the member's own write = %v, want nil", err)
	}
}

func TestMemberDemandsEveryPart(t *testing.T) {
	complete := world.New(t).Config
	if _, err := server.New(complete); err != nil {
		t.Fatalf("New with every part = %v, want nil", err)
	}
	for want, remove := range map[string]func(*server.Config){
		"State is not set":            func(c *server.Config) { c.State = nil },
		"Verifier is not set":         func(c *server.Config) { c.Verifier = nil },
		"Audit is not set":            func(c *server.Config) { c.Audit = nil },
		"Compromised is not set":      func(c *server.Config) { c.Compromised = nil },
		"Cluster.Diverged is not set": func(c *server.Config) { c.Cluster.Diverged = nil },
		"Clock.Keep is not set":       func(c *server.Config) { c.WithoutEpochs = false },
		"KeepIssued is not set":       func(c *server.Config) { c.KeepIssued = nil },
		"IsSealKey is not set":        func(c *server.Config) { c.IsSealKey = nil },
		// Only the services notice this one.
		"accounts.Config.Open is not set": func(c *server.Config) { c.Sealing.Open = nil },
	} {
		cfg := complete
		remove(&cfg)
		if _, err := server.New(cfg); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("New = %v, want an error with %q", err, want)
		}
	}
}

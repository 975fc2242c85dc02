package server

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/internal/write"
	"countersign.io/countersign/server/operator"
	"countersign.io/countersign/server/rpc"

	"countersign.io/countersign/identity"
)

func TestWriteWithoutCaller(t *testing.T) {
	w := newWorld(t)
	policy := &adminv1.SecretPolicy{Prefix: "shop/", Id: "spiffe://example.org/a", Can: []string{"read"}}
	set := func(ctx context.Context) (any, error) { return w.srv.Secrets().SetSecretPolicy(ctx, policy) }
	if _, err := set(t.Context()); !errors.Is(err, identity.ErrDenied) {
		t.Errorf("SetSecretPolicy = %v, want ErrDenied", err)
	}
	if err := w.srv.rpc.AsSelf(t.Context(), adminv1.Secrets_SetSecretPolicy_FullMethodName, policy, set); err != nil {
		t.Errorf("the member's own write = %v, want nil", err)
	}
}

func TestMemberDemandsEveryPart(t *testing.T) {
	complete := newWorld(t).srv.cfg
	if _, err := New(complete); err != nil {
		t.Fatalf("New with every part = %v, want nil", err)
	}
	for want, remove := range map[string]func(*Config){
		"State is not set":            func(c *Config) { c.State = nil },
		"Verifier is not set":         func(c *Config) { c.Verifier = nil },
		"Audit is not set":            func(c *Config) { c.Audit = nil },
		"Compromised is not set":      func(c *Config) { c.Compromised = nil },
		"Cluster.Diverged is not set": func(c *Config) { c.Cluster.Diverged = nil },
		"Clock.Keep is not set":       func(c *Config) { c.withoutEpochs = false },
		"KeepIssued is not set":       func(c *Config) { c.KeepIssued = nil },
		"IsSealKey is not set":        func(c *Config) { c.IsSealKey = nil },
		// Only the services notice this one.
		"accounts.Config.Open is not set": func(c *Config) { c.Sealing.Open = nil },
	} {
		cfg := complete
		remove(&cfg)
		if _, err := New(cfg); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("New = %v, want an error with %q", err, want)
		}
	}
}

func TestForgottenPartIsNamed(t *testing.T) {
	type config struct {
		Writes *write.Path
		Access operator.Access
		Ready  func() error
		Timer  rpc.Timer `part:"optional"`
		Limit  int
	}
	var notMadeYet *access.Service
	for _, c := range []struct {
		change func(*config)
		want   string // empty: nothing is missing
	}{
		{func(*config) {}, ""},
		{func(c *config) { c.Writes = nil }, "config.Writes"},
		{func(c *config) { c.Access = nil }, "config.Access"},
		{func(c *config) { c.Access = notMadeYet }, "config.Access"},
		{func(c *config) { c.Ready = nil }, "config.Ready"},
	} {
		cfg := config{Writes: new(write.Path), Access: new(access.Service), Ready: func() error { return nil }}
		c.change(&cfg)
		var missing missingParts
		demand(&missing, cfg)
		if err := missing.err(); (err == nil) != (c.want == "") || !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("the missing parts are %v, want %q", err, c.want)
		}
	}
}

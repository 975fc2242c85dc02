package server

import (
	"context"
	"errors"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

// withOlderTypes leaves only the methods of the released interfaces.
func withOlderTypes(c *Config) {
	c.State, c.Pods, c.Audit = struct{ State }{c.State}, struct{ Pods }{c.Pods}, struct{ Audit }{c.Audit}
}

func TestOlderTypesAreServed(t *testing.T) {
	w := newWorld(t, withOlderTypes).start(t)
	w.createEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:prod"}, SpiffeId: "spiffe://example.org/a"})
	w.registerCluster(t, seen)
	agent, _ := w.agent(t, "a1", "node-1")
	if _, err := w.admin(t).BanAgent(servertest.Context(t), &adminv1.NameRequest{Name: agent.ID}); err != nil {
		t.Errorf("BanAgent = %v, want a ban without a revocation", err)
	}
	if w.srv.scopes != nil || len(w.srv.newTrials().byMethod) > 0 {
		t.Error("the server has scopes or dry runs, which this state cannot enforce")
	}
}

func TestWriteWithoutCaller(t *testing.T) {
	for name, c := range map[string]struct {
		edit func(*Config)
		want error
	}{
		"a member":                            {func(*Config) {}, identity.ErrDenied},
		"an outside program with our store":   {func(c *Config) { c.State = storeOf(c) }, nil},
		"an outside program with older types": {withOlderTypes, nil},
	} {
		w := newWorld(t, c.edit)
		policy := &adminv1.SecretPolicy{Prefix: "shop/", Id: "spiffe://example.org/a", Can: []string{"read"}}
		set := func(ctx context.Context) (any, error) { return w.srv.Secrets().SetSecretPolicy(ctx, policy) }
		if _, err := set(t.Context()); !errors.Is(err, c.want) {
			t.Errorf("%s: SetSecretPolicy = %v, want %v", name, err, c.want)
		}
		err := w.srv.rpc.AsSelf(t.Context(), adminv1.Secrets_SetSecretPolicy_FullMethodName, policy, set)
		if err != nil {
			t.Errorf("%s: the member's own write = %v, want nil", name, err)
		}
	}
}

package providers

import (
	"errors"
	"log/slog"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/idptest"
)

// oneProvider is a state with at most one provider. Nothing tells the Service when a test changes it.
type oneProvider struct {
	Store
	State
	provider        identity.Provider
	deleted, banned bool
}

func (o *oneProvider) Revision() uint64 { return o.provider.Revision }

func (o *oneProvider) Agent(string) (*identity.Agent, bool) {
	return &identity.Agent{Banned: o.banned}, true
}

func (o *oneProvider) Provider(name string) (*identity.Provider, bool) {
	if o.deleted || name != o.provider.Name {
		return nil, false
	}
	return &o.provider, true
}

func (o *oneProvider) Providers() []identity.Provider {
	if o.deleted {
		return nil
	}
	return []identity.Provider{o.provider}
}

// acceptedToken returns a Service, its state, and the token of a cloud instance that it has just accepted.
func acceptedToken(t *testing.T, issuer *idptest.Issuer) (*Service, *oneProvider, []byte) {
	t.Helper()
	log := slog.New(slog.DiscardHandler)
	verifier, err := kube.New(kube.Config{Log: log, Now: time.Now})
	if err != nil {
		t.Fatal(err)
	}
	state := &oneProvider{provider: identity.Provider{
		Name: "cloud", Preset: "azure", Issuer: issuer.URL, Audience: "countersign", JWKS: issuer.JWKS(),
		Since: 1, Revision: 1,
	}}
	s := New(Config{
		TrustDomain: spiffeid.RequireTrustDomainFromString("example.org"),
		Store:       state, State: state, Verifier: verifier, Log: log,
	})
	token := []byte(issuer.Token(map[string]any{
		"oid": "1", "xms_mirid": "/subscriptions/1/resourceGroups/shop/providers/Microsoft.Compute/virtualMachines/web",
	}))
	if selectors, _, err := s.Prove(t.Context(), token); err != nil || len(selectors) == 0 {
		t.Fatalf("got the selectors %v and the error %v, want the token accepted", selectors, err)
	}
	return s, state, token
}

func TestChangeAppliesToTheNextToken(t *testing.T) {
	issuer, otherKeys := idptest.New(t), idptest.New(t).JWKS()
	rejected := identity.ErrUnauthenticated
	for name, c := range map[string]struct {
		change          func(*oneProvider)
		workload, agent error
	}{
		"nothing that matters":    {func(*oneProvider) {}, nil, nil},
		"the provider is deleted": {func(o *oneProvider) { o.deleted = true }, rejected, rejected},
		"its keys are replaced":   {func(o *oneProvider) { o.provider.JWKS = otherKeys }, rejected, rejected},
		// An agent's ban is checked later, when the agent is admitted.
		"the instance is banned": {func(o *oneProvider) { o.banned = true }, identity.RefusedBanned, nil},
	} {
		s, state, token := acceptedToken(t, issuer)
		c.change(state)
		state.provider.Revision++
		if _, _, err := s.Prove(t.Context(), token); !errors.Is(err, c.workload) {
			t.Errorf("%s: a workload got the error %v, want %v", name, err, c.workload)
		}
		if _, _, err := s.VerifyInstance(t.Context(), token); !errors.Is(err, c.agent) {
			t.Errorf("%s: an agent got the error %v, want %v", name, err, c.agent)
		}
	}
}

func TestTokensThatProveNoInstance(t *testing.T) {
	issuer := idptest.New(t)
	s, _, _ := acceptedToken(t, issuer)
	for name, c := range map[string]struct {
		token string
		want  error
	}{
		"a pod's token":    {issuer.Token(map[string]any{"kubernetes.io": "pod"}), identity.RefusedToken},
		"an expired token": {issuer.Token(map[string]any{"exp": 1}), identity.ErrWrongTime},
	} {
		if _, _, err := s.VerifyInstance(t.Context(), []byte(c.token)); !errors.Is(err, c.want) {
			t.Errorf("%s: got the error %v, want %v", name, err, c.want)
		}
	}
}

func TestNothingCarriesOverToANewRegistration(t *testing.T) {
	s, state, token := acceptedToken(t, idptest.New(t))
	state.provider.Since = 2 // with the same revision, as if this happened just after the verification
	if _, _, err := s.VerifyInstance(t.Context(), token); !errors.Is(err, identity.RefusedToken) {
		t.Errorf("a token that the old registration verified: got the error %v, want a rejection", err)
	}
}

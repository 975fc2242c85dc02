package secrets

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/attestor/vaultlogin"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

// policyState is at revision 2.
type policyState struct {
	*storetest.State
	policies secret.Policies
	revoked  *revocation.Set
}

func (s *policyState) Revocations() *revocation.Set { return s.revoked }

func (s *policyState) DecideSecret(ids []string, name string, c secret.Capability) secret.Decision {
	d := s.policies.Decide(ids, name, c)
	d.Revision = 2
	return d
}

type stoppedClock struct {
	Clock
	now time.Time
}

func (c stoppedClock) Latest() time.Time { return c.now }

func TestWhoIsAuthorized(t *testing.T) {
	const td = "spiffe://example.org"
	const web, blocked, agent = td + "/web", td + "/blocked", td + "/countersign/agent/join/a"
	m := servertest.NewMember(t)
	state, can, end := &policyState{State: m.State}, []secret.Capability{secret.Read, secret.List}, m.Now.Add(time.Hour)
	state.policies.Put(&secret.Policy{Prefix: "shop/", ID: td + "/*", Can: can})
	state.policies.Put(&secret.Policy{Prefix: "shop/card", ID: blocked, Can: can, Deny: true})
	state.revoked = state.revoked.With(revocation.Record{ID: blocked, BlockUntil: end, ExpiresAt: end, Revision: 1})
	var unready error
	s := New(Config{
		Self: m.Self, State: state, Clock: stoppedClock{now: m.Now}, Ready: func() error { return unready },
	})
	with := func(ids ...string) Principal { return Principal{IDs: ids} }
	became := func(id string, err error) Principal {
		return Principal{IDs: []string{web}, revision: 1, Still: func() ([]string, error) { return []string{id}, err }}
	}
	expired := Principal{IDs: []string{web}, Until: m.Now}
	denied, banned := identity.ErrDenied, identity.RefusedBanned
	for what, c := range map[string]struct {
		who   Principal
		name  string
		want  error
		words string
	}{
		"a policy allows it":                 {with(web), "shop/key", nil, ""},
		"no policy":                          {with(web), "pay/key", denied, "no policy"},
		"reading a directory":                {with(web), "shop/", identity.ErrInvalid, ""},
		"an expired identity":                {expired, "shop/key", denied, "expired"},
		"an agent, by a wildcard":            {with(agent), "shop/key", denied, "no policy"},
		"a blocked ID":                       {with(blocked), "shop/key", denied, "revocation blocks"},
		"another ID beside the blocked one":  {with(blocked, web), "shop/key", nil, ""},
		"a blocked ID's denial still counts": {with(blocked, web), "shop/card", denied, "no policy"},
		"its ID has changed meanwhile":       {became(blocked, nil), "shop/key", denied, ""},
		"its agent was banned meanwhile":     {became(web, banned), "shop/key", banned, ""},
	} {
		_, err := s.Authorize(c.who, c.name, secret.Read)
		if !errors.Is(err, c.want) || !strings.Contains(fmt.Sprint(err), c.words) {
			t.Errorf("%s: got the error %v, want %v with %q", what, err, c.want, c.words)
		}
	}
	for _, unready = range []error{nil, identity.ErrUnavailable} {
		if _, err := s.Authorize(with(web), "shop/", secret.List); !errors.Is(err, unready) {
			t.Errorf("listing a directory: got the error %v, want the member's readiness, %v", err, unready)
		}
	}
}

func TestRestrictedTokens(t *testing.T) {
	const web = "spiffe://example.org/web"
	m := servertest.NewMember(t)
	state, read := &policyState{State: m.State}, []secret.Capability{secret.Read}
	names := []string{"shop/open", "shop/guarded", "database/open", "database/guarded"}
	for _, name := range names {
		state.policies.Put(&secret.Policy{Prefix: name, ID: web, Can: read, Guarded: strings.Contains(name, "guarded")})
	}
	s := New(Config{Self: m.Self, State: state, Clock: stoppedClock{now: m.Now}, Ready: func() error { return nil }})

	denied := identity.ErrDenied
	for restriction, want := range map[vaultlogin.Restriction][]error{
		vaultlogin.Unrestricted:    {nil, nil, nil, nil},
		vaultlogin.FurtherAudience: {nil, denied, nil, denied},
		vaultlogin.AccountToken:    {nil, denied, denied, denied},
	} {
		p := Principal{IDs: []string{web}, restriction: restriction}
		for i, name := range names {
			if _, err := s.Authorize(p, name, secret.Read); !errors.Is(err, want[i]) {
				t.Errorf("with restriction %d, reading %s gives %v, want %v", restriction, name, err, want[i])
			}

			database, hasLeases := strings.CutPrefix(name, secret.DatabasePrefix)
			if err := s.CheckLeaseAccess(p, database); hasLeases && !errors.Is(err, want[i]) {
				t.Errorf("with restriction %d, a lease of %s gives %v, want %v", restriction, name, err, want[i])
			}
		}
	}
}

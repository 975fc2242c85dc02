package runproxy

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/intention"
)

// wireSet has one rule for each action, from the whole trust domain to db.
func wireSet(actions ...string) *meshv1.RuleSet {
	s := &meshv1.RuleSet{SpiffeId: dbID, Revision: 1, ValidUntil: api.TimeToWire(time.Now().Add(time.Hour))}
	for _, a := range actions {
		s.Rules = append(s.Rules, &meshv1.Intention{Id: a, From: "spiffe://example.org/*", To: dbID, Action: a})
	}
	return s
}

func TestAssembly(t *testing.T) {
	id := spiffeid.RequireFromString(dbID)
	a := assembly{id: id}
	if must(a.add(&meshv1.RuleSet{More: true, Rules: wireSet("allow").Rules})) != nil {
		t.Fatal("a part was applied")
	}
	unchanged := &meshv1.RuleSet{SpiffeId: dbID, Unchanged: true, Revision: 9}
	whole, again := must(a.add(wireSet("deny"))), must(a.add(unchanged))
	if whole.rules.Len() != 2 || again.rules != whole.rules || again.revision != 9 {
		t.Errorf("%+v, then %+v", whole, again)
	}
	if n := must(a.add(wireSet())).rules.Len(); n != 0 {
		t.Errorf("an empty set has %d rules", n)
	}
	for _, bad := range []*meshv1.RuleSet{unchanged, {SpiffeId: webID}, wireSet("allow", "quarantine")} {
		if _, err := (&assembly{id: id}).add(bad); err == nil {
			t.Errorf("accepted: %v", bad)
		}
	}
	a.bytes = maxSetBytes
	if _, err := a.add(&meshv1.RuleSet{More: true}); err == nil {
		t.Error("parts have no limit")
	}
}

type fakePlane struct {
	plane
	revoked []string
}

func (p *fakePlane) SetRules(spiffeid.ID, *intention.Set, time.Time) {}
func (p *fakePlane) SetRevoked(ids []string)                         { p.revoked = ids }

func newKeeper() (*ruleKeeper, *fakePlane) {
	p := &fakePlane{}
	c := &client{plane: p, log: quiet}
	c.state.Store(&state{})
	return &ruleKeeper{client: c}, p
}

func TestRulesNeverStepBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k, _ := newKeeper()
		offer := func(revision, sequence uint64, lasts time.Duration) {
			k.offer(&ruleSet{&intention.Set{}, revision, sequence, time.Now().Add(lasts), nil})
		}
		holds := func(after time.Duration, want uint64, why string) {
			t.Helper()
			time.Sleep(after)
			synctest.Wait()
			if got := k.client.state.Load().revision; got != want {
				t.Errorf("%s: revision %d, want %d", why, got, want)
			}
		}
		offer(50, 3, time.Hour)
		offer(40, 3, 9*time.Hour)
		holds(0, 50, "a member that lags")
		offer(60, 3, 2*time.Hour)
		holds(time.Hour, 60, "a newer set drops the older one that waits")
		k.withdraw(fault{reason: faultNoRules})
		offer(40, 3, time.Hour)
		holds(0, 60, "a withdrawal keeps the revision")
		offer(30, 3+identity.RecoveredBy, time.Hour)
		holds(0, 30, "a recovered cluster")
		offer(70, 3, time.Hour)
		holds(0, 30, "a member from before the recovery")
		offer(5, 1, 2*time.Hour)
		holds(time.Hour-1, 30, "a rebuilt cluster, while the held set lasts")
		holds(1, 5, "a rebuilt cluster, at its end")
		time.Sleep(time.Hour)
		offer(2, 1, time.Hour)
		holds(0, 2, "a rebuilt cluster, after its end")
	})
}

func TestRevoked(t *testing.T) {
	k, p := newKeeper()
	for _, step := range []struct {
		revision, sequence uint64
		tainted, revoked   []string
	}{
		{2, 2, []string{"a", "b"}, nil},
		{1, 1, nil, nil}, // from before the taint
		{3, 3, []string{"b"}, []string{"a"}},
		{4, 3, []string{"b"}, []string{"a"}},
		{1, identity.RecoveredBy, nil, nil},
	} {
		k.offer(&ruleSet{&intention.Set{}, step.revision, step.sequence, time.Now().Add(time.Hour), step.tainted})
		if !slices.Equal(p.revoked, step.revoked) {
			t.Errorf("%+v: revoked %v", step, p.revoked)
		}
	}
}

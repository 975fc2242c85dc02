package feed

import (
	"crypto/x509"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/delta"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/mesh/intention"
)

const dbID, webID = "spiffe://example.org/db", "spiffe://example.org/web"

var quiet = slog.New(slog.DiscardHandler)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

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
	if whole.rules.Len() != 2 || again.rules != whole.rules || again.Revision != 9 {
		t.Errorf("%+v, then %+v", whole, again)
	}
	if n := must(a.add(wireSet())).rules.Len(); n != 0 {
		t.Errorf("an empty set has %d rules", n)
	}
	changed, later := wireSet("allow", "deny"), wireSet("allow")
	if must(a.add(changed)).digest != whole.digest {
		t.Error("the same rules have another digest")
	}
	if changed.Rules[0].Revision++; must(a.add(changed)).digest == whole.digest {
		t.Error("a changed rule has the same digest")
	}
	later.Rules[0].ProtoReflect().SetUnknown([]byte{15 << 3, 1})
	for _, bad := range []*meshv1.RuleSet{unchanged, later, {SpiffeId: webID}, wireSet("allow", "quarantine")} {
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
	Plane
	revoked []string
	sets    int // calls of SetRules
	set     *revocation.Set
}

func (p *fakePlane) SetRules(spiffeid.ID, *intention.Set, time.Time) { p.sets++ }
func (p *fakePlane) SetRevocations(set *revocation.Set)              { p.set = set }
func (p *fakePlane) SetRevoked(ids []string)                         { p.revoked = ids }

func newKeeper() (*ruleKeeper, *fakePlane) {
	p := &fakePlane{}
	c := &Client{plane: p, log: quiet}
	c.state.Store(&State{roots: rootsOf("first")})
	return &ruleKeeper{client: c}, p
}

// rootsOf returns a bundle with one root. The roots "first" and "extended first" have the same key.
func rootsOf(name string) *x509bundle.Bundle {
	return x509bundle.FromX509Authorities(spiffeid.TrustDomain{}, []*x509.Certificate{
		{Raw: []byte(name), RawSubjectPublicKeyInfo: []byte(strings.TrimPrefix(name, "extended "))},
	})
}

// setAt returns a set that has run out, which must not make room for an older one.
func setAt(revision, sequence uint64, digest byte) ruleSet {
	return ruleSet{
		Position: api.Position{Revision: revision, Sequence: sequence}, rules: &intention.Set{},
		digest: [32]byte{digest}, until: time.Unix(1, 0),
	}
}

func TestANewPositionAloneReloadsNoRules(t *testing.T) {
	k, plane := newKeeper()
	set := setAt(50, 3, 'a')
	for _, step := range []struct {
		what   string
		change func()
		sets   int
	}{
		{"the first set", func() {}, 1},
		{"a new epoch", func() { set.Revision, set.Sequence = 51, 3+identity.RecoveredBy }, 1},
		{"a renewal", func() { set.until = set.until.Add(time.Hour) }, 2},
		{"other rules", func() { set.rules = &intention.Set{} }, 3},
		{"the same after a withdrawal", func() { k.withdraw(Fault{Reason: FaultNoRules}) }, 5},
	} {
		step.change()
		k.offer(set)
		if got := k.client.state.Load().Revision; plane.sets != step.sets || got != set.Revision {
			t.Errorf("%s: %d calls of SetRules and revision %d, want %d and %d", step.what, plane.sets, got, step.sets,
				set.Revision)
		}
	}
}

func TestRulesNeverStepBack(t *testing.T) {
	k, _ := newKeeper()
	for _, step := range []struct {
		what, roots        string
		set                ruleSet
		sameStream, counts bool
	}{
		{"the first set", "first", setAt(50, 3, 'a'), false, true},
		{"a member that lags", "first", setAt(40, 3, 'b'), false, false},
		{"a member that lags, under an extended root", "extended first", setAt(40, 3, 'b'), false, false},
		{"the same rules, read earlier", "first", setAt(30, 3, 'a'), false, true},
		{"other rules after those", "first", setAt(40, 3, 'b'), true, false},
		{"a recovered cluster", "first", setAt(30, 3+identity.RecoveredBy, 'c'), false, true},
		{"a member from before the recovery", "first", setAt(70, 3, 'd'), false, false},
		{"a new cluster", "second", setAt(5, 1, 'e'), false, true},
		{"a new cluster that the agent sees first", "second", setAt(3, 1, 'f'), true, true},
		{"its member that lags", "second", setAt(2, 1, 'g'), false, false},
	} {
		k.client.update(func(s *State) { s.roots = rootsOf(step.roots) })
		k.withdraw(Fault{Reason: FaultNoRules})
		k.inStep = k.inStep && step.sameStream
		if got := k.offer(step.set); got != step.counts || got == k.client.state.Load().RulesEnds.IsZero() {
			t.Errorf("%s: counts: %v", step.what, got)
		}
	}
}

func TestRevokedOutlivesTheAgentsState(t *testing.T) {
	k, p := newKeeper()
	k.addRevoked(api.Revoked{IDs: []string{"a"}, Sequence: 2})
	if k.addRevoked(api.Revoked{Sequence: 2}); !slices.Equal(p.revoked, []string{"a"}) {
		t.Errorf("after an older answer: %v", p.revoked)
	}
	if k.addRevoked(api.Revoked{Sequence: identity.RecoveredBy}); !slices.Equal(p.revoked, []string{"a"}) {
		t.Errorf("after a recovery: %v", p.revoked)
	}
}

func TestRevocationsOutliveTheAgentsStateButNotTheCluster(t *testing.T) {
	k, plane := newKeeper()
	one := []*meshv1.Revocation{{Serial: []byte("a serial of 20 bytes"), ExpiresAt: api.TimeToWire(time.Now())}}
	for _, step := range []struct {
		what, roots string
		part        *meshv1.Revocations
		want        int
	}{
		{"the first", "first", &meshv1.Revocations{Whole: true, Records: one}, 1},
		{"an agent that lost it", "first", &meshv1.Revocations{Whole: true}, 1},
		{"the same under an extended root", "extended first", &meshv1.Revocations{Whole: true}, 1},
		{"a delta after a rotation", "second", &meshv1.Revocations{}, 1},
		{"a new cluster that the agent sees", "second", &meshv1.Revocations{Whole: true, Anew: true}, 0},
		{"its first", "second", &meshv1.Revocations{Records: one}, 1},
		{"a new cluster that the proxy sees", "third", &meshv1.Revocations{Whole: true}, 0},
	} {
		k.client.update(func(s *State) { s.roots = rootsOf(step.roots) })
		d, err := new(delta.Receiver).Add(step.part, time.Now())
		if err != nil {
			t.Fatal(err)
		}
		k.addRevocations(d)
		if plane.set.Len() != step.want {
			t.Errorf("%s: %d revocations, want %d", step.what, plane.set.Len(), step.want)
		}
	}
}

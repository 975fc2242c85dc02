package authority

import (
	"context"
	"crypto"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/cluster/clock"
	"countersign.io/countersign/server/identities/push"
	"countersign.io/countersign/server/servertest"
)

// rotor is the service with the real sources of its gates. The test takes the leader's steps, unless it calls start.
type rotor struct {
	*servertest.Member
	srv    *Service
	clock  *clock.Service
	ledger *livesvids.Ledger
	push   *push.Service
	census *presence.Service
	ahead  atomic.Int64 // see newWorld
}

// noEntries matches no workload.
type noEntries struct{ push.Issuer }

func (noEntries) Matching([]identity.Selector) ([]*identity.Entry, bool) { return nil, true }

func (r *rotor) build(edits ...func(*Config)) {
	r.T.Helper()
	policy, err := access.New(access.Config{Self: r.Self, State: r.State, Cluster: r.Cluster.View()})
	r.State.Must(err)
	r.ledger = livesvids.NewLedger(livesvids.Config{
		State: r.State, Until: map[string]time.Time{}, X509TTL: time.Hour, JWTTTL: 5 * time.Minute, Now: r.Self.Now,
	})
	r.clock = r.newClock()
	r.push = push.New(push.Config{
		Self: r.Self, State: r.State, Issuer: noEntries{}, Steady: r.clock.Steady, AgentChanged: func() {},
	})
	cfg := Config{
		Self: r.Self, State: r.State, CA: r.CA, RPC: r.RPC, Ready: r.Ready, Clock: r.clock,
		ReadBarrier: r.Cluster.ReadBarrier,
		Gates: NewGates(GatesConfig{
			Self: r.Self, State: r.State, Ledger: r.ledger,
			Holders:    &rollout.List{Agents: policy.ActiveAgents, Entries: r.State},
			ACME:       func(context.Context, string, time.Time) ([]livesvids.AccountUse, []string) { return nil, nil },
			SPIRELacks: func(*identity.Authority) string { return "" },
		}),
		Keys: &Keys{
			Self: r.Self, KeySettings: KeySettings{Open: servertest.FakeOpen}, Seal: servertest.FakeSeal,
			SealedBefore: func(*identity.Authority) bool { return false },
		},
	}
	for _, edit := range edits {
		edit(&cfg)
	}
	r.restartCensus(&cfg)
	r.srv, err = New(cfg)
	r.State.Must(err)
}

func (r *rotor) newClock() *clock.Service {
	return clock.New(clock.Config{
		Self: r.Self, State: servertest.CountedSweeps{State: r.State, N: &r.Sweeps}, Cluster: r.Cluster.View(),
		Source: clock.Source{Uptime: func() time.Duration { return r.Self.Now().Add(-r.Off).Sub(time.Unix(0, 0)) }},
	})
}

// restartCensus gives cfg a census that has opened no key yet.
func (r *rotor) restartCensus(cfg *Config) {
	var err error
	r.census, err = presence.New(presence.Config{
		Self: r.Self, State: r.State, Cluster: r.Cluster.View(), CA: cfg.CA, Clock: r.clock,
		Ledger: r.ledger, Push: r.push,
		Open: cfg.Keys.Open, Downstreams: func(id string) []livesvids.Party { return r.srv.Downstreams(id) },
	})
	r.State.Must(err)
	cfg.Gates.cfg.Census, cfg.Gates.cfg.Clock = r.census, r.clock
}

// anotherLeads forgets the events that this member has observed.
func (r *rotor) anotherLeads() {
	r.clock = r.newClock()
	r.srv.cfg.Clock = r.clock
	r.restartCensus(&r.srv.cfg)
}

// newRotor returns a leader that has its first authorities and whose clock stands still.
func newRotor(t testing.TB, edits ...func(*Config)) *rotor {
	t.Helper()
	r := &rotor{Member: servertest.NewMember(t)}
	r.build(edits...)
	r.srv.cfg.Rotating = Rotating{Enabled: true, Manual: true}
	r.State.Must(r.srv.EnsureAuthorities(t.Context()))
	r.srv.LoadAuthorities()
	return r
}

// newWorld returns a leader without authorities whose clock runs.
func newWorld(t testing.TB, edits ...func(*Config)) *rotor {
	t.Helper()
	r := &rotor{Member: servertest.NewMember(t)}
	r.Self.Now = func() time.Time { return time.Now().Add(time.Duration(r.ahead.Load())) }
	r.build(edits...)
	return r
}

func newUpperWorld(t *testing.T, edits ...func(*Config)) (*rotor, *servertest.Upstream) {
	t.Helper()
	r, u := newWorld(t, edits...), servertest.NewUpstream(t)
	r.srv.cfg.Upstream, u.Now = u, r.Self.Now
	return r, u
}

// start runs the upstream loop, if there is an upstream, until the test ends. It returns once the member can sign.
func (r *rotor) start(t *testing.T) {
	t.Helper()
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	wg.Go(func() {
		r.State.Watch(t.Context(), func([]identity.Change) {
			r.srv.LoadAuthorities()
			r.srv.WakeUpstream()
		})
	})
	if r.srv.cfg.Upstream != nil {
		wg.Go(func() { r.srv.RunUpstream(t.Context()) })
	}
	r.State.Must(r.srv.EnsureAuthorities(t.Context()))
	servertest.Eventually(t, "the member can sign", func() bool { return r.srv.CheckSigning() == nil })
}

// pass advances the clock of a newWorld and wakes the upstream loop. It first waits until the loop is idle: a step that
// read the time before the jump and the uptime after it would date its events wrongly. It needs a synctest bubble.
func (r *rotor) pass(d time.Duration) {
	synctest.Wait()
	r.ahead.Add(int64(d))
	r.srv.WakeUpstream()
}

// looked returns when the upstream loop has done all that is due. It needs a synctest bubble.
func (r *rotor) looked() {
	r.srv.WakeUpstream()
	synctest.Wait()
}

func (r *rotor) x509By(state identity.AuthorityState) *identity.Authority {
	a, _ := r.srv.findAuthority(x509Kind, "", state)
	return a
}

// fixedRotation is a state whose rotation the test sets.
type fixedRotation struct {
	State
	rotation *identity.Rotation
}

func (f fixedRotation) Rotations() []identity.Rotation { return []identity.Rotation{*f.rotation} }

// below creates a downstream entry.
func (r *rotor) below() {
	r.T.Helper()
	e := identity.Entry{
		ID: "below", SPIFFEID: "spiffe://example.org/below",
		Selectors: []identity.Selector{"k8s:cluster:c1", "k8s:ns:ca"}, Downstream: true,
	}
	if _, err := r.State.CreateEntry(r.T.Context(), r.Now, e); err != nil {
		r.T.Fatal(err)
	}
}

// connect opens an agent's stream here; it has said nothing yet.
func (r *rotor) connect(a identity.Agent) *push.Session {
	r.T.Helper()
	s, err := r.push.OpenSession(rpc.Caller{}, a.ID, "test")
	if err != nil {
		r.T.Fatal(err)
	}
	return s
}

// says makes an agent acknowledge the current bundle and report its uses.
func (r *rotor) says(s *push.Session, uses ...*nodev1.Ack_Use) {
	r.T.Helper()
	if err := r.push.HandleAck(s,
		&nodev1.Ack{BundleSequence: r.State.Bundle().Sequence, Tells: true, Uses: uses}); err != nil {
		r.T.Fatal(err)
	}
}

// lead steps the leader until the state stops changing, and returns the last error.
func (r *rotor) lead(kind identity.AuthorityKind) error {
	r.T.Helper()
	for range 20 {
		before := r.State.Revision()
		_, err := r.srv.leadRotation(r.T.Context(), kind)
		r.srv.LoadAuthorities()
		if err != nil || r.State.Revision() == before {
			return err
		}
	}
	r.T.Fatal("it does not come to rest")
	return nil
}

func (r *rotor) led(kind identity.AuthorityKind) {
	r.T.Helper()
	if err := r.lead(kind); err != nil {
		r.T.Fatal(err)
	}
}

func (r *rotor) rotation(kind identity.AuthorityKind) identity.Rotation {
	r.T.Helper()
	x, ok := r.srv.rotation(kind)
	if !ok {
		r.T.Fatal("no rotation")
	}
	return x
}

func (r *rotor) at(kind identity.AuthorityKind, phase identity.RotationPhase) {
	r.T.Helper()
	if x := r.rotation(kind); x.Phase != phase {
		r.T.Fatalf("it is at %s, not at %s: %+v", x.Phase, phase, x)
	}
}

// begin begins a rotation, as an operator does.
func (r *rotor) begin(kind identity.AuthorityKind, changes ...func(*identity.Rotation)) {
	r.T.Helper()
	x := identity.Rotation{
		Kind: kind, Phase: identity.RotationPrepare, Why: "by a test", StartedAt: r.Now, PhaseAt: r.Now,
		Old: r.Active(kind).ID,
	}
	for _, c := range changes {
		c(&x)
	}
	if _, err := r.srv.putRotation(r.T.Context(), x, 0); err != nil {
		r.T.Fatal(err)
	}
}

func (r *rotor) authorityNow(kind identity.AuthorityKind, id string) identity.Authority {
	r.T.Helper()
	a, ok := r.srv.findAuthority(kind, id, "")
	if !ok {
		r.T.Fatalf("no %s authority %s", kind, id)
	}
	return *a
}

// waitsFor checks whom a gate waits for, and that each reason says something: name=words.
func waitsFor(t *testing.T, g gate, want ...string) {
	t.Helper()
	var got []string
	for _, w := range g.waiting {
		got = append(got, w.name+"="+w.because)
	}
	bad := len(got) != len(want) || g.total != g.ready+len(g.waiting) || g.open() != (len(want) == 0)
	for _, x := range want {
		name, words, _ := strings.Cut(x, "=")
		found := false
		for _, w := range g.waiting {
			found = found || w.name == name && strings.Contains(w.because, words)
		}
		bad = bad || !found
	}
	if bad {
		t.Errorf("%d of %d are ready, and it waits for %q; want %q", g.ready, g.total, got, want)
	}
}

var errLost = errors.New("the connection to the leader is lost")

// keyAt is ca.key: a key that is elsewhere.
func (r *rotor) keyAt(key crypto.Signer,
	uri string) func(context.Context, identity.Algorithm) (crypto.Signer, string, error) {
	return func(context.Context, identity.Algorithm) (crypto.Signer, string, error) { return key, uri, nil }
}

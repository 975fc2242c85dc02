package membership

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/cluster/clock"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/seal"
	"countersign.io/countersign/store/storetest"
)

// sealMember is a member whose loops the test steps.
type sealMember struct {
	*Service
	*servertest.DataKeys
	id  string
	sim *sealSim
}

// sealProposer writes to the shared state unless the member has crashed.
type sealProposer struct {
	*storetest.State
	m *sealMember
}

func (p sealProposer) PutSealTerm(ctx context.Context, now time.Time, n uint32, id []byte) error {
	return p.m.Lasting(func() error { return p.m.sim.state.PutSealTerm(ctx, now, n, id) })
}

func (p sealProposer) AckSealTerm(ctx context.Context, n uint32, member string) error {
	return p.m.Lasting(func() error { return p.m.sim.state.AckSealTerm(ctx, n, member) })
}

func (p sealProposer) ActivateSealTerm(ctx context.Context, n uint32) error {
	return p.m.Lasting(func() error { return p.m.sim.state.ActivateSealTerm(ctx, n) })
}

func (p sealProposer) DropSealTerms(ctx context.Context, n ...uint32) error {
	return p.m.Lasting(func() error { return p.m.sim.state.DropSealTerms(ctx, n...) })
}

func (p sealProposer) Reseal(ctx context.Context, old identity.SealedValue, sealed []byte) error {
	return p.m.Lasting(func() error { return p.m.sim.state.Reseal(ctx, old, sealed) })
}

// sealSim is a cluster of three whose loops are stepped by hand.
type sealSim struct {
	t       testing.TB
	state   *storetest.State
	td      spiffeid.TrustDomain
	members []*sealMember
	now     time.Time
	orphan  map[string]*orphanWatch
	plain   map[string][]byte // what is sealed, by authority
}

func newSealSim(t testing.TB) *sealSim {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	s := &sealSim{
		t: t, td: td, state: storetest.New(t, td, store.Level),
		now: time.Unix(1e9, 0), orphan: map[string]*orphanWatch{},
		plain: map[string][]byte{},
	}
	first, err := seal.NewKeyring()
	if err != nil {
		t.Fatal(err)
	}
	for _, id := range []string{"m1", "m2", "m3"} {
		m := &sealMember{id: id, sim: s, DataKeys: &servertest.DataKeys{Disk: first.Plain(), Steps: -1}}
		s.start(m)
		s.members = append(s.members, m)
		s.state.Must(s.state.PutMember(t.Context(), identity.Member{ID: id, Address: id + ":1"}))
	}
	for i := range 3 {
		a := identity.Authority{
			ID: fmt.Sprint("a", i), Kind: identity.AuthorityX509, State: identity.AuthorityRetiring, Revision: 1,
		}
		s.plain[a.ID] = []byte("the key of " + a.ID)
		if a.SealedKey, err = first.Seal(s.plain[a.ID], identity.AuthorityAD(td, a.Kind, a.ID)); err != nil {
			t.Fatal(err)
		}
		s.state.Commit("create_authority", s.now, a)
	}
	s.settle()
	s.check(1)
	return s
}

// start starts or restarts a member from its disk.
func (s *sealSim) start(m *sealMember) {
	var err error
	if m.Ring, err = seal.ParseKeyring(m.Disk); err != nil {
		s.t.Fatal(err)
	}
	m.Dead, m.Steps = false, -1
	self := peers.Self{
		TrustDomain: s.td, MemberID: m.id, Now: func() time.Time { return s.now }, Log: slog.New(slog.DiscardHandler),
	}
	m.Service, err = New(Config{
		Self: self, State: sealProposer{s.state, m},
		Cluster: &peers.Cluster{ReadBarrier: func(context.Context) error { return nil }, Health: s.health},
		Clock: clock.New(clock.Config{
			Self: self, Source: clock.Source{Uptime: func() time.Duration { return s.now.Sub(time.Unix(0, 0)) }},
		}),
		Sealing: Sealing{
			Seal: func(plain, ad []byte) ([]byte, error) { return m.Ring.Seal(plain, ad) },
			Keys: m, Active: func() uint32 { return m.Ring.Active() }, TermOf: seal.TermOf,
			Open:   func(c, ad []byte) ([]byte, error) { return m.Ring.Open(c, ad) },
			Rewrap: func(context.Context) error { return nil }, Retain: m.Retain,
			Fetch: func(_ context.Context, from identity.Member) ([]byte, error) {
				for _, o := range s.members {
					if o.id == from.ID && !o.Dead && !m.Dead {
						return o.Ring.Plain(), nil
					}
				}
				return nil, identity.ErrUnavailable
			},
		},
	})
	if err != nil {
		s.t.Fatal(err)
	}
	s.orphan[m.id] = &orphanWatch{}
}

// health is what the members that live say of themselves.
func (s *sealSim) health(context.Context) (out []peers.MemberHealth, err error) {
	for _, m := range s.members {
		h := peers.MemberHealth{MemberStatus: peers.MemberStatus{ID: m.id}, Reachable: !m.Dead}
		if m.Dead {
			h.Problem = "it does not answer"
		} else if h.Info, err = (peers.MemberInfo{
			Level: store.Level, SealTerms: m.Ring.Terms(),
		}).Marshal(); err != nil {
			return nil, err
		}
		out = append(out, h)
	}
	return out, nil
}

// settle steps all live members for longer than orphanAfter. The first live member leads.
func (s *sealSim) settle() { s.run(40) }

// run steps every live member once a second.
func (s *sealSim) run(seconds int) {
	ctx := context.Background()
	for range seconds {
		led := false
		for _, m := range s.members {
			if m.Dead {
				continue
			}
			_, _ = m.syncTerms(ctx)
			if !led && !m.Dead {
				led = true
				_, _ = m.leadSealStep(ctx, s.orphan[m.id])
			}
		}
		s.now = s.now.Add(time.Second)
	}
}

// check requires one active term. Every live member must hold all keys, seal under that term, and open every value,
// which must be under it.
func (s *sealSim) check(min uint32) uint32 {
	s.t.Helper()
	var active identity.SealTerm
	for _, t := range s.state.SealTerms() {
		switch t.State {
		case identity.SealActive:
			if active.Number != 0 {
				s.t.Fatal("two active terms")
			}
			active = t
		case identity.SealPending:
			s.t.Errorf("term %d is still pending, held by %v", t.Number, t.Holders)
		}
	}
	if active.Number < min {
		s.t.Errorf("the active term is %d, want at least %d", active.Number, min)
	}
	for _, m := range s.members {
		if m.Dead {
			continue
		}
		if m.Ring.Active() != active.Number {
			s.t.Errorf("%s seals under %d, not %d", m.id, m.Ring.Active(), active.Number)
		}
		disk, err := seal.ParseKeyring(m.Disk)
		if err != nil {
			s.t.Fatal(err)
		}
		if m.Local != nil {
			if got, err := disk.Open(m.Local, nil); err != nil || string(got) != m.id {
				s.t.Errorf("%s cannot open its own secret: %v", m.id, err)
			}
		}
		for _, t := range s.state.SealTerms() {
			if id, ok := disk.KeyID(t.Number); !ok || !bytes.Equal(id, t.KeyID) {
				s.t.Errorf("%s does not keep the key of term %d", m.id, t.Number)
			}
		}
		for _, a := range s.state.Authorities() {
			if n, _ := seal.TermOf(a.SealedKey); n != active.Number {
				s.t.Errorf("%s is sealed under %d, not %d", a.ID, n, active.Number)
			}
			got, err := disk.Open(a.SealedKey, identity.AuthorityAD(s.td, a.Kind, a.ID))
			if err != nil || !bytes.Equal(got, s.plain[a.ID]) {
				s.t.Errorf("%s cannot open %s: %v", m.id, a.ID, err)
			}
		}
	}
	return active.Number
}

func TestSealRotates(t *testing.T) {
	s := newSealSim(t)
	for i, by := range []int{0, 2, 1} { // the leader, and others
		n, _, err := s.members[by].beginRotation(context.Background())
		if err != nil || n != uint32(i+2) {
			t.Fatalf("rotating at %s: %d, %v", s.members[by].id, n, err)
		}
		s.settle()
		s.check(n)
	}
	// A member that is down is waited for.
	s.members[2].Dead = true
	if _, _, err := s.members[0].beginRotation(context.Background()); err != nil {
		t.Fatal(err)
	}
	s.settle()
	p, err := s.members[0].rotationProgress(5)
	if err != nil || p.Phase != "distribute" || !slices.Equal(p.WaitingFor, []string{"m3"}) ||
		p.Done != 2 || p.Total != 3 {
		t.Errorf("progress %v, %v", p, err)
	}
	if n, detail, err := s.members[1].beginRotation(context.Background()); err != nil || n != 5 ||
		!strings.Contains(detail, "already") {
		t.Errorf("rotating at once at another: %d, %q, %v", n, detail, err)
	}
	s.start(s.members[2])
	s.settle()
	s.check(5)
	// A new member gets what it lacks from the others.
	fresh := &sealMember{
		id: "m4", sim: s, DataKeys: &servertest.DataKeys{Disk: s.members[0].Disk[:len(s.members[0].Disk)-2*36]},
	}
	s.members = append(s.members, fresh)
	s.start(fresh)
	s.state.Must(s.state.PutMember(t.Context(), identity.Member{ID: "m4", Address: "m4:1"}))
	s.settle()
	s.check(5)
}

// TestSealRotationCrashes crashes the rotating member, or another, before and after each durable write. The others must
// finish or drop the rotation, the member must catch up after its restart, and the next rotation must work.
func TestSealRotationCrashes(t *testing.T) {
	for by := range 3 {
		for victim := range 3 {
			for steps := 0; ; steps++ {
				s := newSealSim(t)
				v := s.members[victim]
				v.Steps = steps
				_, _, err := s.members[by].beginRotation(context.Background())
				if err != nil && !errors.Is(err, servertest.ErrCrash) {
					t.Fatal(err)
				}
				s.settle()
				died := v.Dead
				if died {
					s.start(v)
					s.settle()
				}
				v.Steps = -1
				before := s.check(1)
				if t.Failed() {
					t.Fatalf("m%d rotates, m%d dies at step %d", by+1, victim+1, steps)
				}
				n, _, err := s.members[2-by].beginRotation(context.Background())
				if err != nil || n <= before {
					t.Fatalf("m%d rotates, m%d dies at step %d: the next rotation: %d, %v",
						by+1, victim+1, steps, n, err)
				}
				s.settle()
				s.check(n)
				if t.Failed() {
					t.Fatalf("m%d rotates, m%d dies at step %d, then another rotation", by+1, victim+1, steps)
				}
				if !died {
					if steps < 4 {
						t.Fatalf("m%d has only %d steps to die at", victim+1, steps)
					}
					break
				}
			}
		}
	}
}

// The absent maker of a dropped key blocks nothing. When it returns, the cluster's newer key with that number replaces
// its own.
func TestSealOrphanIsDropped(t *testing.T) {
	s := newSealSim(t)
	maker := s.members[1]
	maker.Steps = 4 // saved, proposed, and dead
	if _, _, err := maker.beginRotation(context.Background()); err != nil && !errors.Is(err, servertest.ErrCrash) {
		t.Fatal(err)
	}
	maker.Dead = true
	if len(s.state.SealTerms()) != 2 {
		t.Fatalf("terms: %v", s.state.SealTerms())
	}
	s.settle()
	if _, err := s.members[0].rotationProgress(2); !errors.Is(err, identity.ErrUnavailable) ||
		!strings.Contains(err.Error(), "was discarded") {
		t.Errorf("the watcher is told %v", err)
	}
	s.check(1)
	n, _, err := s.members[0].beginRotation(context.Background())
	if err != nil || n != 2 {
		t.Fatalf("rotated to %d, %v", n, err)
	}
	s.start(maker)
	mine, _ := maker.KeyID(2)
	if bytes.Equal(mine, s.state.SealTerms()[1].KeyID) {
		t.Fatal("the maker's key is the cluster's: the test tests nothing")
	}
	s.settle()
	s.check(2)
}

func TestSealRotationRefuses(t *testing.T) {
	ctx := context.Background()
	s := newSealSim(t)
	// One that is refused leaves no key behind.
	before := s.members[0].Disk
	nine := &identity.SealTerm{Number: 9, KeyID: s.state.SealTerms()[0].KeyID, State: identity.SealRetired}
	s.state.Install(func(s *storetest.Snapshot) { s.SealTerms["0000000009"] = nine })
	if _, _, err := s.members[0].beginRotation(ctx); !errors.Is(err, identity.ErrUnavailable) ||
		!strings.Contains(err.Error(), "data encryption key 9") {
		t.Errorf("with a key that this member lacks: %v", err)
	}
	s.state.Must(s.state.DropSealTerms(ctx, 9))
	s.members[0].cfg.State = refusing{sealProposer{s.state, s.members[0]}}
	if _, _, err := s.members[0].beginRotation(ctx); !errors.Is(err, identity.ErrPrecondition) {
		t.Errorf("refused: %v", err)
	}
	if !bytes.Equal(s.members[0].Disk, before) {
		t.Error("a key that was refused is still on disk")
	}
	empty := newSealSim(t)
	empty.state.Install(func(s *storetest.Snapshot) { clear(s.SealTerms) })
	if _, _, err := empty.members[0].beginRotation(ctx); !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("before the first term: %v", err)
	}
}

type refusing struct{ sealProposer }

func (refusing) PutSealTerm(context.Context, time.Time, uint32, []byte) error {
	return fmt.Errorf("%w: another is pending", identity.ErrPrecondition)
}

func TestMissingPendingKeyIsLeftToTheCheckOnceThatReportsIt(t *testing.T) {
	s := newSealSim(t)
	m := s.members[0]
	for _, row := range []struct {
		age    time.Duration
		holder string
		want   bool
	}{{5 * time.Minute, "m2", false}, {time.Hour, "m2", true}, {time.Hour, m.id, false}} {
		term := identity.SealTerm{
			Number: 2, State: identity.SealPending, CreatedAt: s.now.Add(-row.age), Holders: []string{row.holder},
		}
		if got := m.reportedMissing(term); got != row.want {
			t.Errorf("%+v: reportedMissing = %t, want %t", row, got, row.want)
		}
	}
}

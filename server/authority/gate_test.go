package authority

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/identities/push"
	"countersign.io/countersign/server/servertest"
)

const (
	x509Kind = identity.AuthorityX509
	jwtKind  = identity.AuthorityJWT
)

// TestAckGate: an authority does not sign before all parties have it, and an unknown party counts as missing.
func TestAckGate(t *testing.T) {
	self := func(change func(*memberv1.ReportResponse_Self)) func(*rotor, *identity.Authority) {
		return func(r *rotor, a *identity.Authority) { r.Other("m2", change) }
	}
	id := func(name string) string { return "spiffe://example.org/countersign/agent/join/" + name }
	for _, c := range []struct {
		name string
		do   func(*rotor, *identity.Authority)
		want []string
	}{
		{"nobody else", func(*rotor, *identity.Authority) {}, nil},
		{"acknowledged", func(r *rotor, _ *identity.Authority) { r.says(r.connect(r.Node("a"))) }, nil},
		{"connected and silent", func(r *rotor, _ *identity.Authority) {
			r.connect(r.Node("a"))
		}, []string{id("a") + "=not acknowledged yet (has sequence 0"}},
		{"connected and behind", func(r *rotor, a *identity.Authority) {
			s := r.connect(r.Node("a"))
			if err := r.push.HandleAck(s, &nodev1.Ack{BundleSequence: a.Sequence - 1, Tells: true}); err != nil {
				r.T.Fatal(err)
			}
		}, []string{id("a") + "=not acknowledged yet"}},
		{"of an older version", func(r *rotor, a *identity.Authority) {
			r.push.HandleAck(r.connect(r.Node("a")), &nodev1.Ack{BundleSequence: a.Sequence})
		}, nil},
		{"ahead of what there is", func(r *rotor, a *identity.Authority) { // its bundle is one that the cluster lost
			r.push.HandleAck(r.connect(r.Node("a")), &nodev1.Ack{BundleSequence: a.Sequence + 100, Tells: true})
		}, []string{id("a") + "=not acknowledged yet (has sequence 0"}},
		{"one of two streams has it", func(r *rotor, _ *identity.Authority) {
			a := r.Node("a")
			r.says(r.connect(a))
			r.connect(a)
		}, nil},
		{"not connected", func(r *rotor, _ *identity.Authority) {
			r.Node("a")
		}, []string{id("a") + "=is not connected to any member"}},
		{"left with the bundle", func(r *rotor, _ *identity.Authority) {
			s := r.connect(r.Node("a"))
			r.says(s)
			r.push.RemoveSession(s)
		}, nil},
		{"left with the previous bundle", func(r *rotor, a *identity.Authority) {
			s := r.connect(r.Node("a"))
			r.State.Must(r.push.HandleAck(s, &nodev1.Ack{BundleSequence: a.Sequence - 1, Tells: true}))
			r.push.RemoveSession(s)
		}, []string{id("a") + "=not been connected to any member since"}},
		{"a cloud instance that left with the bundle", func(r *rotor, _ *identity.Authority) {
			s := r.connect(r.Instance("i-1"))
			r.says(s)
			r.push.RemoveSession(s)
		}, nil},
		{"a cloud instance that left without it", func(r *rotor, _ *identity.Authority) {
			r.push.RemoveSession(r.connect(r.Instance("i-1")))
		}, []string{"spiffe://example.org/countersign/agent/aws/i-1=not been connected"}},
		{"gone for a day", func(r *rotor, _ *identity.Authority) {
			s := r.connect(r.Node("a"))
			r.push.RemoveSession(s)
			r.Now = r.Now.Add(livesvids.GoneAfter + time.Second)
		}, nil},
		{"gone for a day, says a member that was not there", func(r *rotor, _ *identity.Authority) {
			r.Node("a")
			r.Now = r.Now.Add(livesvids.GoneAfter + time.Second)
			r.Other("m2", func(s *memberv1.ReportResponse_Self) {
				s.StartedAt = timestamppb.New(r.Now.Add(-time.Minute))
			})
		}, []string{id("a") + "=is not connected to any member"}},
		{"gone for a day, and a member cannot be asked", func(r *rotor, _ *identity.Authority) {
			r.Node("a")
			r.Now = r.Now.Add(livesvids.GoneAfter + time.Second)
			r.Other("m2", nil)
			delete(r.Others, "m2")
		}, []string{id("a") + "=is not connected to any member", "m2=cannot get the member's status"}},
		{"seen by another a moment ago", func(r *rotor, _ *identity.Authority) {
			a := r.Node("a")
			r.Now = r.Now.Add(livesvids.GoneAfter + time.Second)
			r.Other("m2", nil, &memberv1.ReportResponse_Party{
				Id: a.ID, SeenAt: timestamppb.New(r.Now.Add(-time.Minute)),
			})
		}, []string{id("a") + "=not been connected"}},
		{"connected to another", func(r *rotor, a *identity.Authority) {
			r.Other("m2", nil, &memberv1.ReportResponse_Party{
				Id: r.Node("a").ID, Connected: true, BundleSequence: a.Sequence, Tells: true,
			})
		}, nil},
		{"connected to another and behind", func(r *rotor, a *identity.Authority) {
			r.Other("m2", nil, &memberv1.ReportResponse_Party{
				Id: r.Node("a").ID, Connected: true, BundleSequence: a.Sequence - 1, Tells: true,
			})
		}, []string{id("a") + "=not acknowledged yet"}},
		{"banned", func(r *rotor, _ *identity.Authority) {
			if err := r.State.BanAgent(r.T.Context(), r.Node("a").ID); err != nil {
				r.T.Fatal(err)
			}
		}, nil},
		{"evicted", func(r *rotor, _ *identity.Authority) {
			if err := r.State.EvictAgent(r.T.Context(), r.Node("a").ID); err != nil {
				r.T.Fatal(err)
			}
		}, nil},
		{"a member has it", self(nil), nil},
		{
			"a member is behind", self(func(s *memberv1.ReportResponse_Self) { s.BundleSequence-- }),
			[]string{"m2=does not have the new bundle"},
		},
		{
			"a member has not the key",
			self(func(s *memberv1.ReportResponse_Self) { s.NoKey = "ca.key names another key" }),
			[]string{"m2=cannot use the new authority's key: ca.key names another key"},
		},
		{"this member has not the key", func(r *rotor, _ *identity.Authority) {
			r.restartCensus(&r.srv.cfg)
			r.State.EditAuthorities(func(a *identity.Authority) {
				if a.State == identity.AuthorityPrepared {
					a.SealedKey = []byte("sealed under a term that it has not")
				}
			})
		}, []string{"m1=cannot use the new authority's key: sealed for another place"}},
		{"a member cannot be asked", func(r *rotor, _ *identity.Authority) {
			r.Other("m2", nil)
			delete(r.Others, "m2")
		}, []string{"m2=cannot get the member's status: it does not answer"}},
		{"a member ends in the middle", func(r *rotor, _ *identity.Authority) {
			r.Other("m2", nil)
			r.Others["m2"] = func(*memberv1.ReportRequest) ([]*memberv1.ReportResponse, error) { return nil, nil }
		}, []string{"m2=cannot get the member's status"}},
		{"a member says nothing of itself", func(r *rotor, _ *identity.Authority) {
			r.Other("m2", nil)
			r.Others["m2"] = func(*memberv1.ReportRequest) ([]*memberv1.ReportResponse, error) {
				return []*memberv1.ReportResponse{{}}, nil
			}
		}, []string{"m2=report on CA key usage is malformed"}},
		{"a member that is not on the list yet", func(r *rotor, _ *identity.Authority) {
			members := r.Cluster.Members
			r.Cluster.Members = func() []peers.MemberStatus {
				return append(members(), peers.MemberStatus{ID: "m9", Address: "m9:1"})
			}
		}, []string{"m9=cannot get the member's status"}},
		{"published", func(r *rotor, _ *identity.Authority) {
			r.srv.cfg.Gates.cfg.PublishAhead = func(identity.AuthorityKind) time.Duration { return time.Minute }
		}, []string{"publishing=federated"}},
		{"published for long enough", func(r *rotor, _ *identity.Authority) {
			r.srv.cfg.Gates.cfg.PublishAhead = func(identity.AuthorityKind) time.Duration { return ackSettle }
		}, nil},
		{"nobody reads it", func(r *rotor, _ *identity.Authority) {
			r.srv.cfg.Gates.cfg.PublishAhead = func(identity.AuthorityKind) time.Duration { return 0 }
		}, nil},
		{"a cluster below that is away", func(r *rotor, _ *identity.Authority) {
			r.below()
		}, []string{"spiffe://example.org/below=not connected"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			for _, kind := range []identity.AuthorityKind{x509Kind, jwtKind} {
				r := newRotor(t)
				a, err := r.srv.prepareNew(t.Context(), kind, false)
				if err != nil {
					t.Fatal(err)
				}
				c.do(r, &a)
				r.srv.cfg.Gates.ackGate(t.Context(), &a)
				r.Now = r.Now.Add(ackSettle)
				waitsFor(t, r.srv.cfg.Gates.ackGate(t.Context(), &a), c.want...)
			}
		})
	}
}

// In a large fleet every census finds some agent between two members. Only one that stays away restarts the wait.
func TestAgentsThatMoveLetTheGateSettle(t *testing.T) {
	for _, stays := range []bool{false, true} {
		r := newRotor(t)
		a, err := r.srv.prepareNew(t.Context(), x509Kind, false)
		if err != nil {
			t.Fatal(err)
		}
		open := func() bool { g := r.srv.cfg.Gates.ackGate(t.Context(), &a); return g.open() }
		agents := []identity.Agent{r.Node("a"), r.Node("b")}
		sessions := []*push.Session{r.connect(agents[0]), r.connect(agents[1])}
		r.says(sessions[0])
		r.says(sessions[1])
		open()
		for i := range int(ackSettle / rotatePoll) {
			r.Now = r.Now.Add(rotatePoll)
			k := i % 2
			if stays {
				k = 0
			}
			r.push.RemoveSession(sessions[k])
			sessions[k] = r.connect(agents[k]) // its new stream has acknowledged nothing yet
			if open() {
				t.Fatal("the gate is open while an agent is missed")
			}
			r.push.RemoveSession(sessions[k])
			sessions[k] = r.connect(agents[k])
			r.says(sessions[k])
		}
		if open() == stays {
			t.Errorf("the same agent was missed each time: %v; the gate is open: %v", stays, stays)
		}
	}
}

// TestAckGateSettles: it counts from the last acknowledgement, by this member's own clock.
func TestAckGateSettles(t *testing.T) {
	r := newRotor(t)
	a, err := r.srv.prepareNew(t.Context(), x509Kind, false)
	if err != nil {
		t.Fatal(err)
	}
	s := r.connect(r.Node("late"))
	r.Now = r.Now.Add(time.Hour)
	if g := r.srv.cfg.Gates.ackGate(t.Context(), &a); g.open() || len(g.waiting) != 1 {
		t.Fatalf("%+v", g.waiting)
	}
	r.says(s)
	waitsFor(t, r.srv.cfg.Gates.ackGate(t.Context(), &a), "settling=")
	r.Now = r.Now.Add(ackSettle - time.Millisecond)
	waitsFor(t, r.srv.cfg.Gates.ackGate(t.Context(), &a), "settling=")
	r.push.RemoveSession(s) // it leaves with the bundle, so the time runs on
	waitsFor(t, r.srv.cfg.Gates.ackGate(t.Context(), &a), "settling=")
	r.push.RemoveSession(r.connect(r.Node("later"))) // this one leaves without it, so the time begins anew
	waitsFor(t, r.srv.cfg.Gates.ackGate(t.Context(), &a),
		"spiffe://example.org/countersign/agent/join/later=not been connected")
	r.Now = r.Now.Add(ackSettle)
	s = r.connect(identity.Agent{ID: "spiffe://example.org/countersign/agent/join/later"})
	r.says(s)
	waitsFor(t, r.srv.cfg.Gates.ackGate(t.Context(), &a), "settling=")
	r.Now = r.Now.Add(ackSettle)
	waitsFor(t, r.srv.cfg.Gates.ackGate(t.Context(), &a))
	r.Now = r.Now.Add(-time.Hour) // a clock that was set back
	if g := r.srv.cfg.Gates.ackGate(t.Context(), &a); g.open() {
		t.Error("what was acknowledged in the future counts")
	}
}

// An agent that is switched off misses a JWT key. It delays the next X.509 authority only if that has another root.
func TestRenewalSkipsAnOfflineAgent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, _ := newUpperWorld(t)
		w.withHolders()
		w.start(t)
		off := w.Node("off")
		s := w.connect(off)
		w.says(s)
		w.push.RemoveSession(s)
		waiters := func(a *identity.Authority) gate {
			return w.srv.cfg.Gates.ackGate(t.Context(), a).ignoring([]string{"settling"})
		}

		key, err := w.srv.prepareNew(t.Context(), jwtKind, false)
		w.State.Must(err)
		waitsFor(t, waiters(&key), off.ID+"=not been connected")

		renewal := w.Active(x509Kind)
		renewal.State, renewal.Sequence = identity.AuthorityPrepared, key.Sequence
		waitsFor(t, waiters(&renewal))

		moved := renewal
		moved.Roots = [][]byte{servertest.RootUntil(t, time.Now().Add(time.Hour))}
		waitsFor(t, waiters(&moved), off.ID+"=not been connected")

		synctest.Wait()
		w.Other("m2", func(s *memberv1.ReportResponse_Self) { s.BundleSequence-- })
		waitsFor(t, waiters(&renewal), "m2=does not have the new bundle")
	})
}

func used(id string, svids uint32, until time.Time) *nodev1.Ack_Use {
	u := &nodev1.Ack_Use{Authority: id, Svids: svids}
	if !until.IsZero() {
		u.Until = timestamppb.New(until)
	}
	return u
}

// TestUseGate: an authority is not revoked while it is in use. Each case starts right after activation, lists the
// waiters, and gives the time at which the gate opens (0: never by itself).
func TestUseGate(t *testing.T) {
	id := func(name string) string { return "spiffe://example.org/countersign/agent/join/" + name }
	const bound, end = 2 * time.Hour, 25 * time.Hour // with max_staleness and x509_ttl of an hour
	type row struct {
		name  string
		do    func(r *rotor, old identity.Authority)
		want  []string
		until time.Duration
	}
	for _, c := range []row{
		{"nobody else", func(*rotor, identity.Authority) {}, nil, 0},
		{"uses nothing", func(r *rotor, _ identity.Authority) { r.says(r.connect(r.Node("a"))) }, nil, 0},
		{"uses another", func(r *rotor, old identity.Authority) {
			r.says(r.connect(r.Node("a")), used("another", 7, r.Now.Add(time.Hour)))
		}, nil, 0},
		{"holds some", func(r *rotor, old identity.Authority) {
			r.says(r.connect(r.Node("a")), used(old.ID, 3, time.Time{}))
		}, []string{id("a") + "=still has 3 SVIDs"}, end},
		{"others may hold some", func(r *rotor, old identity.Authority) {
			r.says(r.connect(r.Node("a")), used(old.ID, 0, r.Now.Add(40*time.Minute)))
		}, []string{id("a") + "=and disconnected"}, 40 * time.Minute},
		{"others held some", func(r *rotor, old identity.Authority) {
			r.says(r.connect(r.Node("a")), used(old.ID, 0, r.Now))
		}, nil, 0},
		{"longer than there is", func(r *rotor, old identity.Authority) {
			r.says(r.connect(r.Node("a")), used(old.ID, 0, r.Now.Add(1000*time.Hour)))
		}, []string{id("a") + "=and disconnected"}, end},
		{"does not know", func(r *rotor, old identity.Authority) {
			r.push.HandleAck(r.connect(r.Node("a")), &nodev1.Ack{
				BundleSequence: r.State.Bundle().Sequence, Tells: true,
				Since: timestamppb.New(r.Now.Add(-20 * time.Minute)),
			})
		}, []string{id("a") + "=and disconnected"}, 40 * time.Minute},
		{"attested again 20 minutes ago", func(r *rotor, old identity.Authority) {
			a := r.Node("a")
			a.FirstAt, a.AttestedAt = r.Now.Add(-10*time.Hour), r.Now.Add(-20*time.Minute)
			if _, err := r.State.PutAgent(r.T.Context(), a); err != nil {
				r.T.Fatal(err)
			}
			r.says(r.connect(a))
		}, []string{id("a") + "=and disconnected"}, 40 * time.Minute},
		{"attested again long ago", func(r *rotor, old identity.Authority) {
			a := r.Node("a")
			a.FirstAt, a.AttestedAt = r.Now.Add(-10*time.Hour), r.Now.Add(-2*time.Hour)
			if _, err := r.State.PutAgent(r.T.Context(), a); err != nil {
				r.T.Fatal(err)
			}
			r.says(r.connect(a))
		}, nil, 0},
		{"a member was removed", func(r *rotor, old identity.Authority) {
			if err := r.ledger.MarkUnknown(r.Now); err != nil {
				r.T.Fatal(err)
			}
		}, []string{"m1=no record of its earlier SVIDs"}, 24 * time.Hour},
		{"of an older version", func(r *rotor, old identity.Authority) {
			r.push.HandleAck(r.connect(r.Node("a")), &nodev1.Ack{BundleSequence: r.State.Bundle().Sequence})
		}, []string{id("a") + "=has not reported"}, bound},
		{"connected and silent", func(r *rotor, _ identity.Authority) {
			r.connect(r.Node("a"))
		}, []string{id("a") + "=has not reported"}, bound},
		{"the newer of two streams is silent", func(r *rotor, _ identity.Authority) {
			a := r.Node("a")
			r.says(r.connect(a))
			r.connect(a)
		}, []string{id("a") + "=has not reported"}, bound},
		{"not connected", func(r *rotor, _ identity.Authority) {
			r.Node("a")
		}, []string{id("a") + "=is not connected to any member"}, bound},
		{"gone a moment ago", func(r *rotor, _ identity.Authority) {
			s := r.connect(r.Node("a"))
			r.says(s)
			r.push.RemoveSession(s)
		}, []string{id("a") + "=not been connected"}, bound},
		{"not connected, and an entry gives longer lives", func(r *rotor, _ identity.Authority) {
			r.Node("a")
			r.ledger.Apply([]identity.Change{{NewEntry: &identity.Entry{ID: "e", X509TTL: 9 * time.Hour}}})
			r.ledger.Apply([]identity.Change{{OldEntry: &identity.Entry{ID: "e", X509TTL: 9 * time.Hour}}})
		}, []string{id("a") + "=is not connected to any member"}, 10 * time.Hour},
		{"not connected, and another member has seen longer lives", func(r *rotor, _ identity.Authority) {
			r.Node("a")
			r.Other("m2", func(s *memberv1.ReportResponse_Self) { s.LongestMs = (5 * time.Hour).Milliseconds() })
		}, []string{id("a") + "=is not connected to any member"}, 6 * time.Hour},
		{"connected to two, and one does not know the worse", func(r *rotor, old identity.Authority) {
			a := r.Node("a")
			r.says(r.connect(a))
			r.Other("m2", nil, &memberv1.ReportResponse_Party{
				Id: a.ID, Connected: true, BundleSequence: r.State.Bundle().Sequence, Tells: true, Svids: 2,
			})
		}, []string{id("a") + "=still has 2"}, end},
		{"connected to two, and only this one knows the worse", func(r *rotor, old identity.Authority) {
			a := r.Node("a")
			r.says(r.connect(a), used(old.ID, 2, time.Time{}))
			r.Other("m2", nil, &memberv1.ReportResponse_Party{
				Id: a.ID, Connected: true, BundleSequence: r.State.Bundle().Sequence + 1, Tells: true,
			})
		}, []string{id("a") + "=still has 2"}, end},
		{"moved to another", func(r *rotor, old identity.Authority) {
			a := r.Node("a")
			s := r.connect(a)
			r.says(s, used(old.ID, 9, time.Time{}))
			r.push.RemoveSession(s)
			r.Other("m2", nil, &memberv1.ReportResponse_Party{
				Id: a.ID, Connected: true, BundleSequence: r.State.Bundle().Sequence, Tells: true,
			})
		}, nil, 0},
		{"banned", func(r *rotor, old identity.Authority) {
			a := r.Node("a")
			s := r.connect(a)
			r.says(s, used(old.ID, 3, time.Time{}))
			if err := r.State.BanAgent(r.T.Context(), a.ID); err != nil {
				r.T.Fatal(err)
			}
			r.push.RemoveSession(s)
		}, nil, 0},
		{"evicted", func(r *rotor, old identity.Authority) {
			a := r.Node("a")
			s := r.connect(a)
			r.says(s, used(old.ID, 3, time.Time{}))
			if err := r.State.EvictAgent(r.T.Context(), a.ID); err != nil {
				r.T.Fatal(err)
			}
			r.push.RemoveSession(s)
		}, []string{id("a") + "=evicted"}, bound},
		{"a member signs under it", func(r *rotor, old identity.Authority) {
			r.Other("m2", func(s *memberv1.ReportResponse_Self) { s.SignsUnder = old.ID })
		}, []string{"m2=still signs with the old"}, 0},
		{"a member cannot be asked", func(r *rotor, _ identity.Authority) {
			r.Other("m2", nil)
			delete(r.Others, "m2")
		}, []string{"m2=cannot get the member's status"}, 0},
		{"another member minted for a day", func(r *rotor, _ identity.Authority) {
			until := timestamppb.New(r.Now.Add(23 * time.Hour))
			r.Other("m2", func(s *memberv1.ReportResponse_Self) { s.Until = until })
		}, []string{"m2=no agent tracks"}, 23 * time.Hour},
		{"this member minted for a day", func(r *rotor, old identity.Authority) {
			if err := r.ledger.RecordIssued(old.ID, r.Now.Add(20*time.Hour), r.Now); err != nil {
				r.T.Fatal(err)
			}
		}, []string{"m1=no agent tracks"}, 20*time.Hour + livesvids.MaxAhead},
		{"a member does not know what it signed", func(r *rotor, _ identity.Authority) {
			since := timestamppb.New(r.Now.Add(-10 * time.Hour))
			r.Other("m2", func(s *memberv1.ReportResponse_Self) { s.KnowsSince = since })
		}, []string{"m2=after a restore"}, 14 * time.Hour},
		{"a member began to know after it was cut off", func(r *rotor, _ identity.Authority) {
			r.Other("m2", func(s *memberv1.ReportResponse_Self) {
				s.KnowsSince = timestamppb.New(r.Now.Add(9 * time.Hour))
			})
		}, []string{"m2=no record of its earlier SVIDs"}, end},
		{"an answer is on its way", func(r *rotor, old identity.Authority) {
			r.says(r.connect(r.Node("a")))
			r.ledger.RecordSent(old.ID, r.Now)
		}, []string{"m1=no agent tracks"}, livesvids.AnswerTime},
		{"a cluster below that is away", func(r *rotor, _ identity.Authority) {
			r.below()
		}, []string{"spiffe://example.org/below=not connected"}, 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := newRotor(t)
			old := r.toRevokeQuietly()
			retired := r.Now
			c.do(r, old)
			waitsFor(t, r.srv.cfg.Gates.useGate(t.Context(), &old), c.want...)
			if c.want == nil || c.until == 0 {
				return
			}
			r.Now = retired.Add(c.until - time.Second)
			if g := r.srv.cfg.Gates.useGate(t.Context(), &old); g.open() {
				t.Errorf("open before %v", c.until)
			}
			r.Now = retired.Add(c.until + time.Second)
			if g := r.srv.cfg.Gates.useGate(t.Context(), &old); !g.open() || g.svids > 0 {
				t.Errorf("after %v: %d SVIDs, %+v", c.until, g.svids, g.waiting)
			}
		})
	}
}

// toRevokeQuietly has a new authority sign without a rotation, so that nothing goes on by itself.
func (r *rotor) toRevokeQuietly() identity.Authority {
	r.T.Helper()
	old := r.Active(x509Kind)
	a, err := r.srv.prepareNew(r.T.Context(), x509Kind, false)
	if err != nil {
		r.T.Fatal(err)
	}
	if err := r.State.ActivateAuthority(r.T.Context(), r.Now, x509Kind, a.ID, false); err != nil {
		r.T.Fatal(err)
	}
	r.srv.LoadAuthorities()
	return r.authorityNow(x509Kind, old.ID)
}

// TestUseGateJWT: tokens are counted by members alone.
func TestUseGateJWT(t *testing.T) {
	r := newRotor(t)
	r.below()
	r.connect(r.Node("a"))
	old := r.Active(jwtKind)
	if err := r.ledger.RecordIssued(old.ID, r.Now.Add(5*time.Minute), r.Now); err != nil {
		t.Fatal(err)
	}
	a, err := r.srv.prepareNew(t.Context(), jwtKind, false)
	if err != nil {
		t.Fatal(err)
	}
	if err := r.State.ActivateAuthority(t.Context(), r.Now, jwtKind, a.ID, false); err != nil {
		t.Fatal(err)
	}
	old = r.authorityNow(jwtKind, old.ID)
	waitsFor(t, r.srv.cfg.Gates.useGate(t.Context(), &old), "m1=still signs with the old", "m1=no agent tracks")
	r.srv.LoadAuthorities()
	waitsFor(t, r.srv.cfg.Gates.useGate(t.Context(), &old), "m1=no agent tracks")
	r.Now = r.Now.Add(10*time.Minute + time.Second)
	waitsFor(t, r.srv.cfg.Gates.useGate(t.Context(), &old))
}

// TestGateNames: the list of waiters is bounded and sorted, and omits ignored parties.
func TestGateNames(t *testing.T) {
	var g gate
	for i := range maxNamed + 7 {
		g.wait(time.Time{}, fmt.Sprintf("agent-%03d", maxNamed+7-i), "it is away")
	}
	g.pass()
	names := g.names()
	if len(names) != maxNamed+1 || names[maxNamed] != "and 7 more" {
		t.Errorf("%d names, the last %q", len(names), names[len(names)-1])
	}
	wire := g.toWire()
	if len(wire.Waiting) != maxNamed || wire.More != 7 || wire.Waiting[0].Name != "agent-001" || wire.Open ||
		wire.Ready != 1 || wire.Total != maxNamed+8 {
		t.Errorf("%d waiting, %d more, %d of %d", len(wire.Waiting), wire.More, wire.Ready, wire.Total)
	}
	left := g.ignoring([]string{"agent-001", "agent-002", "nobody"})
	if len(left.waiting) != maxNamed+5 || left.ready != 3 || left.total != g.total || len(g.waiting) != maxNamed+7 {
		t.Errorf("%d waiting, %d of %d; before %d", len(left.waiting), left.ready, left.total, len(g.waiting))
	}
	if left := g.ignoring(nil); len(left.waiting) != len(g.waiting) || left.open() {
		t.Error("nobody ignored, and somebody gone")
	}
}

// A longer settling time holds back both steps of a rotation, but not the end of a tainted authority.
func TestSettleIsASetting(t *testing.T) {
	for _, taint := range []bool{false, true} {
		r := newRotor(t)
		r.srv.cfg.Gates.cfg.Settle = time.Minute
		s, old := r.connect(r.Node("a")), r.Active(x509Kind)
		after := func(d time.Duration, phase identity.RotationPhase) {
			t.Helper()
			r.Now = r.Now.Add(d)
			r.led(x509Kind)
			r.at(x509Kind, phase)
		}
		r.begin(x509Kind)
		r.led(x509Kind)
		r.says(s, used(old.ID, 1, time.Time{}))
		after(0, identity.RotationActivate)
		after(time.Minute-time.Second, identity.RotationActivate)
		after(time.Second, identity.RotationRevoke)
		after(0, identity.RotationRevoke)
		if taint {
			if err := r.State.TaintAuthority(t.Context(), r.Now, x509Kind, old.ID, time.Second, false); err != nil {
				t.Fatal(err)
			}
		}
		r.says(s)
		if taint {
			after(0, identity.RotationDone)
			continue
		}
		after(time.Minute-time.Second, identity.RotationRevoke)
		after(time.Second, identity.RotationDone)
	}
}

// A JWT key signs only after it has been in the bucket for long enough. Only a compromise ends that wait.
func TestRotationWaitsForTheUpload(t *testing.T) {
	for _, compromised := range []bool{false, true} {
		r := newRotor(t)
		age, fault := time.Duration(0), fmt.Errorf("it is down")
		r.srv.cfg.Gates.cfg.PublishAhead = func(identity.AuthorityKind) time.Duration { return time.Minute }
		r.srv.cfg.Gates.cfg.Uploaded = func(string) (time.Duration, error) { return age, fault }
		after := func(d time.Duration, waits bool) {
			t.Helper()
			r.Now = r.Now.Add(d)
			r.led(jwtKind)
			if got := r.rotation(jwtKind).Phase; (got == identity.RotationActivate) != waits {
				t.Fatalf("it is at %s: want waiting = %v", got, waits)
			}
		}
		r.begin(jwtKind, func(x *identity.Rotation) { x.AckDeadline, x.Compromised = time.Minute, compromised })
		after(0, true)
		fresh := r.authorityNow(jwtKind, r.rotation(jwtKind).New)
		// Ignoring the bucket must leave the wait for other readers.
		waitsFor(t, r.srv.cfg.Gates.ackGate(t.Context(), &fresh).ignoring([]string{"oidc.publish", "settling"}),
			"publishing=")
		if compromised {
			after(2*time.Minute, false)
			continue
		}
		after(2*time.Minute, true)
		waitsFor(t, r.srv.cfg.Gates.ackGate(t.Context(), &fresh), "oidc.publish=it is down")
		age, fault = time.Minute-time.Second, nil
		waitsFor(t, r.srv.cfg.Gates.ackGate(t.Context(), &fresh), "publishing=")
		after(0, true)
		age = time.Minute
		after(0, false)
	}
}

// ackGate is ackGateOf outside of a rotation.
func (s *Gates) ackGate(ctx context.Context, a *identity.Authority) gate {
	return s.ackGateOf(ctx, a, &identity.Rotation{})
}

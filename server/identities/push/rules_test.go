package push

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

// wantSet requires a complete set of n rules.
func wantSet(t *testing.T, m *nodev1.Rules, n int) *nodev1.Rules {
	t.Helper()
	var set meshv1.RuleSet
	if m == nil || m.Refused != "" || m.Unchanged || proto.Unmarshal(m.Part, &set) != nil || len(set.Rules) != n {
		t.Fatalf("want %d rules, got %v", n, m)
	}
	if n > 0 && set.Rules[0].Note+set.Rules[0].ManagedBy != "" {
		t.Errorf("workloads get %v", set.Rules[0])
	}
	return m
}

func wantRefused(t *testing.T, m interface{ GetRefused() string }, why string) {
	t.Helper()
	if !strings.Contains(m.GetRefused(), why) {
		t.Fatalf("want the refusal %q, got %v", why, m)
	}
}

func TestSubscriptionNeedsProof(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		ended := proofBy(r.member, db, "a")
		time.Sleep(time.Hour)
		p, good := r.connect("a"), proofBy(r.member, db, "a")
		foreign := proofBy(servertest.NewMember(t).WithAuthorities(), db, "a")
		const reserved = "spiffe://example.org/countersign/agent/join_token/a"
		for _, c := range []struct {
			id, why string
			proof   *nodev1.Proof
		}{
			{web, "different ID (" + db, good},
			{db, "is not signed", proofBy(r.member, db, "another agent")},
			{db, "is not signed", &nodev1.Proof{Leaf: good.Leaf, Issuer: good.Issuer}},
			{db, "expired at", ended},
			{db, "does not know or no longer trusts", foreign},
			{db, "by a member", &nodev1.Proof{Leaf: foreign.Leaf, Issuer: good.Issuer, Signature: foreign.Signature}},
			{reserved, "does not belong to a workload", proofBy(r.member, reserved, "a")},
			{db, "cannot parse", &nodev1.Proof{}},
			{db, "bytes", &nodev1.Proof{Leaf: make([]byte, maxProofBytes+1)}},
		} {
			wantRefused(t, p.subscribe(c.id, nil, c.proof), c.why)
		}
		wantRefused(t, p.subscribe(db, nil, good, good, good, good), "4 proofs")
		if n := len(r.member.Audit.Find(audit.SyncAgent, audit.Refused)); n != 10 || len(r.rules.byID) != 0 {
			t.Errorf("%d refusals on record, %d destinations", n, len(r.rules.byID))
		}
		wantSet(t, p.subscribe(db, nil, foreign, good), 0)
		wantRefused(t, r.connect("b").subscribe(db, nil, good), "is not signed")

		r.member.State.EditAuthorities(func(a *identity.Authority) { a.State = identity.AuthorityRevoked })
		r.add(db)
		wantRefused(t, p.next().GetRules(), "does not know or no longer trusts")
		wantRefused(t, p.subscribe(db, nil, good), "does not know or no longer trusts")
	})
}

func TestRulesReachOnlyThoseConcerned(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		a, stuck, other, plain := r.connect("a"), r.connect("stuck"), r.connect("other"), r.connect("plain")
		a.subscribe(db, nil)
		stuck.subscribe(db, nil)
		other.subscribe(web, nil)
		r.readings = 0
		for n := range 20 {
			r.add(db)
			wantSet(t, a.next().GetRules(), n+1)
		}
		if other.next() != nil || plain.next() != nil || r.readings != 20 || r.rules.holders["plain"] != nil {
			t.Errorf("others were touched, or %d readings are not shared", r.readings)
		}
		wantSet(t, stuck.next().GetRules(), 1)
		wantSet(t, stuck.next().GetRules(), 20)
		r.add("spiffe://example.org/shop/*")
		before := wantSet(t, other.next().GetRules(), 1)
		r.change(identity.Change{OldIntention: r.list[20]})
		if after := wantSet(t, other.next().GetRules(), 0); after.Revision <= before.Revision {
			t.Errorf("a deletion leads from revision %d to %d", before.Revision, after.Revision)
		}
		r.change(identity.Change{Reset: true}, &identity.Intention{To: web})
		wantSet(t, other.nextRules(), 1)
	})
}

// nextRules reads the two messages that follow a change of the bundle, and returns the one with rules.
func (p *peer) nextRules() *nodev1.Rules {
	a, b := p.next(), p.next()
	if a.GetRules() != nil {
		return a.GetRules()
	}
	return b.GetRules()
}

func TestRenewalConfirmsAndLagRefuses(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.add(db)
		p := r.connect("a")
		has := wantSet(t, p.subscribe(db, nil), 1)
		time.Sleep(30 * time.Minute)
		p.hangUp()
		p = r.connect("a")
		if m := p.subscribe(db, has); !m.Unchanged || m.Part != nil || time.Until(m.ValidUntil.AsTime()) != time.Hour {
			t.Fatalf("the renewal: %v", m)
		}
		has.Digest, has.Revision = nil, has.Revision+1
		wantRefused(t, p.subscribe(db, has), "intentions are older")
		r.add(web)
		wantSet(t, p.subscribe(db, has), 1)

		has.Revision = 1000
		wantRefused(t, p.subscribe(db, has), "intentions are older")
		r.member.State.Install(func(s *storetest.Snapshot) { s.Sequence += identity.RecoveredBy })
		r.Apply([]identity.Change{{Bundle: true}})
		wantSet(t, p.nextRules(), 1)

		time.Sleep(time.Hour)
		r.add(db)
		wantRefused(t, p.next().GetRules(), "expired at")
	})
}

func TestLargeSetStarvesNothing(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		const n = 100_000
		r.list = slices.Repeat([]*identity.Intention{{To: db}}, n)
		p := r.connect("a")
		p.subscribe(web, nil)
		first := p.subscribe(db, nil)
		r.add(web)
		r.Apply([]identity.Change{{Members: true}})
		all, others := first.Part, 0
		for i, m := 0, p.next(); m != nil; i, m = i+1, p.next() {
			if part := m.GetRules(); part.GetSpiffeId() != db {
				if others++; i > 3 {
					t.Errorf("after %d parts comes %v", i, m)
				}
			} else if part.Offset != uint64(len(all)) || len(part.Part) > 2*partBytes {
				t.Fatalf("%d bytes at %d", len(part.Part), part.Offset)
			} else {
				all = append(all, part.Part...)
			}
		}
		if got := strings.Count(string(all), db); got != n || others != 2 || first.Size != uint64(len(all)) {
			t.Errorf("%d rules in %d of %d bytes, and %d other messages", got, len(all), first.Size, others)
		}
		r.add(db)
		r.change(identity.Change{OldIntention: r.list[0]})
		wantSet(t, (<-p.out).GetRules(), 0) // the burst has merged
	})
}

func TestRuleDelivery(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		want := func(to identity.Pattern, want ...livesvids.Delivery) {
			t.Helper()
			if got := r.RuleDelivery(to, r.Revision()); !slices.Equal(got, want) {
				t.Errorf("%s: %v, want %v", to, got, want)
			}
		}
		p := r.connect("a")
		p.subscribe(db, nil)
		p.subscribe(web, nil)
		p.ack(db, 1000)
		want(db, livesvids.Delivery{Agent: "a", Has: true, Connected: true})
		want("spiffe://example.org/*", livesvids.Delivery{Agent: "a", Connected: true})
		want("spiffe://example.org/bank/*")
		p.hangUp()
		want(db, livesvids.Delivery{Agent: "a", Has: true})
		r.add(db)
		want(db, livesvids.Delivery{Agent: "a"})
		time.Sleep(time.Hour)
		want(db)
		r.connect("b").subscribe(db, nil, &nodev1.Proof{})
		if x := &r.rules; len(x.byID)+len(x.byPattern) != 0 || x.holders["a"] != nil {
			t.Errorf("left over: %v %v %v", x.byID, x.byPattern, x.holders)
		}
	})
}

func TestSubscriptionsAreBounded(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		p := r.connect("pod:c/n/u")
		for i := range rpc.MaxIdentities {
			wantSet(t, p.subscribe(fmt.Sprint(db, i), nil), 0)
		}
		p = r.connect(p.name)
		wantRefused(t, p.subscribe(db, nil), "already subscribes")
		for range rpc.MaxIdentities {
			p.subscribe(db, nil, &nodev1.Proof{})
		}
		wantRefused(t, p.subscribe(db, nil), "too many proofs")
	})
}

func TestOnlyTaintedAndRevokedAuthoritiesAreStated(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		p := r.connect("a")
		for _, c := range []struct {
			state   identity.AuthorityState
			tainted time.Time
			want    int // the JWT key never counts
		}{
			{identity.AuthorityTainted, time.Now(), 0},
			{identity.AuthorityRevoked, time.Time{}, 0},
			{identity.AuthorityRevoked, time.Now(), 1},
		} {
			r.member.State.EditAuthorities(func(a *identity.Authority) { a.State, a.TaintedAt = c.state, c.tainted })
			r.change(identity.Change{Bundle: true})
			if b := p.next().GetState().GetBundles(); b == nil || len(b.Revoked) != c.want {
				t.Errorf("%+v: %v", c, b)
			}
		}
	})
}

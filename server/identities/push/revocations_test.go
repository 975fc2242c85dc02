package push

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

func (r *rig) Revocations() *revocation.Set {
	r.lock.Lock()
	defer r.lock.Unlock()
	return r.revoked
}

// revoke returns the record's revision.
func (r *rig) revoke(record revocation.Record) uint64 {
	r.lock.Lock()
	end := time.Now().Add(time.Hour)
	record.Revision, record.Before, record.ExpiresAt = revocation.Mark(r.revision+1), end, end
	r.revoked = r.revoked.With(record)
	r.lock.Unlock()
	r.change(identity.Change{Revocation: record.Key()}, r.list...)
	return uint64(record.Revision)
}

func (p *peer) ackRevocations(m *nodev1.RevocationsAck) {
	p.in <- &nodev1.SyncRequest{Message: &nodev1.SyncRequest_RevocationsAck{RevocationsAck: m}}
	synctest.Wait()
}

func TestRevocationsReachTheAgents(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.revoke(revocation.Record{ID: db})
		p := r.open("agent", &nodev1.Hello{})
		if got := p.next().GetRevocations(); len(got.GetRecords()) != 1 || !got.Whole {
			t.Fatalf("at first: %v", got)
		}
		p.ackRevocations(&nodev1.RevocationsAck{Revision: 1 << 40}) // it cannot confirm the future
		revision := r.revoke(revocation.Record{ID: web})
		got := p.next()
		if len(got.GetRevocations().GetRecords()) != 1 || got.Revision != revision {
			t.Fatalf("the delta: %v", got)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if got := r.Enforcement(ctx, revision); len(got) != 1 || got[0].Has {
			t.Errorf("before the acknowledgement: %+v", got)
		}
		time.AfterFunc(time.Second, func() {
			p.in <- &nodev1.SyncRequest{Message: &nodev1.SyncRequest_RevocationsAck{
				RevocationsAck: &nodev1.RevocationsAck{Revision: revision, Proxies: 2, OldProxies: []string{db}},
			}}
		})
		if got := r.Enforcement(t.Context(), revision)[0]; !got.Has || got.Proxies != 2 || len(got.OldProxies) != 1 {
			t.Errorf("after it: %+v", got)
		}
		r.revoke(revocation.Record{ID: web})
		time.AfterFunc(time.Second, func() { p.session.end(errGone) })
		if got := r.Enforcement(t.Context(), revision+1); len(got) != 0 {
			t.Errorf("an agent that left meanwhile is listed: %+v", got)
		}
		bad := &nodev1.RevocationsAck{OldProxies: []string{"\x1b[2J"}}
		if err := r.handleRevocationsAck(p.session, bad); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("a proxy's name that is no SPIFFE ID: %v", err)
		}
	})
}

type idsByUser struct{}

func (idsByUser) ExpectedIDs(sel []identity.Selector) ([]string, time.Time, bool) {
	return []string{"spiffe://example.org/shop/" + sel[0].Value()}, time.Time{}, true
}

// serve has the agent report a workload of that user, which holds the entries.
func (p *peer) serve(handle uint64, user string, holds ...held) {
	sel := []identity.Selector{identity.Selector("unix:user:" + user)}
	p.rig.member.State.Must(p.rig.setWatch(p.session, handle, sel, holds))
}

func (p *peer) wantChanged(when string, want ...uint64) {
	p.rig.t.Helper()
	var got []uint64
	for m := p.next(); m != nil; m = p.next() {
		got = append(got, m.GetChanged().GetHandles()...)
	}
	if !slices.Equal(got, want) {
		p.rig.t.Errorf("%s: workloads %v were told, want %v", when, got, want)
	}
}

type servesAll struct{ Access }

func (servesAll) CheckServed(string) error { return nil }

func TestWorkloadsAreToldWhenABlockEnds(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		var blocked atomic.Bool
		r.matching = func([]identity.Selector) ([]*identity.Entry, bool) {
			if blocked.Load() {
				return nil, true
			}
			return []*identity.Entry{{ID: "e"}}, true
		}
		p := r.connect("agent")
		for _, how := range []string{"expired", "deleted", "lifted"} {
			block := revocation.Record{ID: web, BlockUntil: time.Now().Add(time.Minute)}
			blocked.Store(true)
			r.revoke(block)
			p.serve(1, "web")
			time.Sleep(time.Minute - time.Second)
			p.wantChanged("during the block")
			switch blocked.Store(false); how {
			case "deleted":
				block.Deleted = true
				r.revoke(block)
			case "lifted":
				block.BlockUntil = time.Unix(1, 0)
				r.revoke(block)
			default:
				time.Sleep(time.Second)
			}
			p.wantChanged("after the block", 1)
		}
	})
}

func TestARevokedSVIDProvesNothing(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.cfg.Access, r.revocations.ids = servesAll{}, idsByUser{}
		thief, owner := r.connect("thief"), r.connect("owner")
		owner.session.proven = []identity.Selector{"unix:user:db"}
		proofs := thief.proofs(db)
		if got := thief.subscribe(db, nil, proofs...); got.Refused != "" {
			t.Fatal(got)
		}
		r.revoke(revocation.Record{ID: db})
		for _, p := range []*peer{thief, owner} {
			if m := p.next(); len(m.GetRevocations().GetRecords()) != 1 {
				t.Fatalf("%s got %v, want the revocation", p.name, m)
			}
		}
		r.add(db)
		for _, got := range []*nodev1.Rules{thief.next().GetRules(), thief.subscribe(db, nil, proofs...)} {
			if !strings.Contains(got.GetRefused(), "revoked") {
				t.Errorf("the thief got %v", got)
			}
		}
		if got := owner.subscribe(db, nil); got.Refused != "" {
			t.Errorf("the pod that has the ID got %v", got)
		}
	})
}

func TestIntentionsConcernOnlyBlockedWorkloads(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		var compared atomic.Int64
		r.revocations.ids = idsByUser{}
		r.matching = func([]identity.Selector) ([]*identity.Entry, bool) {
			compared.Add(1)
			return nil, true
		}
		p := r.open("agent", &nodev1.Hello{})
		p.serve(1, "web")
		p.serve(2, "db")
		r.revoke(revocation.Record{ID: web, BlockUntil: time.Now().Add(time.Minute)})
		change := []identity.Change{{NewIntention: &identity.Intention{}}}
		r.followIntentions(change)
		p.serve(3, "web")
		p.serve(4, "db")
		compared.Store(0)
		r.followIntentions(change)
		if got := compared.Load(); got != 2 {
			t.Errorf("%d workloads were compared, want the two with the blocked ID", got)
		}
	})
}

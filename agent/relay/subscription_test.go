package relay

import (
	"slices"
	"strings"
	"testing"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

func TestOnlyCompleteNewerSetsCount(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.wantRules(none)
		if ack := r.push(r.set(5, "a", "b")...).GetRulesAck(); ack.GetRevision() != 5 {
			t.Errorf("ack %v", ack)
		}
		parts, other := r.set(6, "x", "y", "z"), r.set(6, "x")
		other[0].Unchanged = true
		for name, bad := range map[string][]*nodev1.Rules{
			"older": r.set(4, "x"), "a gap": {parts[0], parts[2]}, "no beginning": parts[1:],
			"confirms another": other, "refused": {{SpiffeId: db, Refused: "not yet"}},
		} {
			if m := r.push(bad...); m != nil || r.Stats().Unconfirmed != 1 {
				t.Errorf("%s: %v, %+v", name, m, r.Stats())
			}
			r.wantRules("ab")
			if time.Sleep(answerTime); r.sent().GetSubscribe().GetRevision() != 5 {
				t.Errorf("%s: no new subscription", name)
			}
			r.push(r.set(5, "ab")...)
		}
		r.push(parts[:2]...)
		r.wantRules("ab")
		r.connect()
		r.push(parts[2])
		r.wantRules("ab")

		recovered := r.set(2, "")
		recovered[0].BundleSequence += identity.RecoveredBy
		r.push(recovered...)
		r.wantRules("")
		r.push(r.set(9, "from a lost member")...)
		r.wantRules("")
		r.BeginHistory()
		r.push(r.set(1, "a new cluster")...)
		r.wantRules("a new cluster")
	})
}

func TestOnlyAMemberExtendsRules(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.wantRules(none)
		r.push(r.set(5, "a")...)
		if time.Sleep(30 * time.Minute); r.sent() != nil {
			t.Error("the agent polls")
		}
		r.svid = newSVID(db)
		if set := r.wantRules("a"); !slices.Equal(r.sent().GetSubscribe().GetDigest(), set.Digest) {
			t.Error("the renewal does not subscribe with the digest")
		}
		time.Sleep(30 * time.Minute)
		r.wantRules(none)
		same := r.set(4, "a")[0]
		same.Unchanged, same.Part = true, nil
		r.push(same)
		if set := r.wantRules("a"); set.Revision != 5 || !set.ValidUntil.Equal(r.svid.NotAfter) {
			t.Errorf("%+v", set)
		}
		time.Sleep(30 * time.Minute)
		if r.wantFiles(0); r.Stats() != (Stats{}) {
			t.Errorf("after the SVID's end: %+v", r.Stats())
		}
	})
}

func TestOneProofForEachAuthority(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.wantRules(none)
		r.sent()
		for i, authority := range []string{"aa", "bb"} {
			r.svid = newSVID(db)
			r.svid.Authority, r.svid.NotAfter = authority, wall().Add(time.Minute)
			if r.wantRules(none); len(r.sent().GetSubscribe().GetProofs()) != 2*i {
				t.Errorf("a shorter SVID under %s: want %d proofs", authority, 2*i)
			}
		}
	})
}

func TestAgentWithoutProxiesSendsNothing(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		if r.wantFiles(0); r.sent() != nil {
			t.Error("an agent without proxies sends something")
		}
	})
}

func TestSmallSetMayBecomeLargeWithoutRoom(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		small, more := strings.Repeat("a", largeSet-1024), strings.Repeat("b", 2048)
		r.largeBytes.Store(maxLargeBytes)
		r.wantRules(none)
		for range 2 { // neither a new set nor a withdrawn one has the grace
			r.push(r.set(3, small, more)...)
			r.wantRules("")
		}
		r.push(r.set(4, small)...)
		r.push(r.set(5, small, more)...)
		r.wantRules(small + more)
		r.push(r.set(6, small, more, small, "x")...) // the grace does not add up
		if r.wantRules(""); r.largeBytes.Load() != maxLargeBytes {
			t.Errorf("%d bytes are booked", r.largeBytes.Load())
		}
	})
}

func TestRestoredSetKeepsItsRoom(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		large := strings.Repeat("a", 3*largeSet)
		r.wantRules(none)
		r.push(r.set(4, large)...)
		r.kill()
		r.Relay, r.member = New(Config{Dir: r.dir, Log: r.log}), nil
		r.largeBytes.Store(maxLargeBytes) // other destinations were restored first
		r.Restore(true)
		r.connect()
		r.push(r.set(5, large, "deny")...)
		r.wantRules(large + "deny")
		if r.push(r.set(6, "small")...); r.largeBytes.Load() != maxLargeBytes {
			t.Errorf("%d bytes are booked", r.largeBytes.Load())
		}
	})
}

func TestSetWithoutRoomEndsThePreviousOne(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		large := strings.Repeat("a", largeSet+1)
		r.wantRules(none)
		r.push(r.set(4, large)...)
		r.largeBytes.Store(maxLargeBytes) // other destinations take the rest
		r.push(r.set(5, large, "deny")...)
		r.wantRules(large + "deny")

		if m := r.push(r.set(6, large, large)...); m != nil || r.Stats().Unconfirmed != 1 {
			t.Errorf("a set without room: %v, %+v", m, r.Stats())
		}
		r.wantRules("")
		if time.Sleep(answerTime); r.sent().GetSubscribe() == nil {
			t.Error("the agent does not ask again")
		}
		r.restart()
		r.connect()
		if r.push(r.set(5, "older")...); !r.wantRules("").ValidUntil.IsZero() {
			t.Error("the withdrawn set is valid")
		}
		if r.push(r.set(6, large, large)...).GetRulesAck().GetRevision() != 6 {
			t.Error("the set does not arrive once there is room")
		}
		r.wantRules(large + large)
	})
}

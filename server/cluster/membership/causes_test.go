package membership

import (
	"testing"
	"time"

	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
)

func TestCausesOfMemberFindings(t *testing.T) {
	up, stale := peers.MemberHealth{Reachable: true}, peers.MemberHealth{Reachable: true, LastContact: time.Hour}
	var s Service
	s.cfg.MaxStaleness = 6 * time.Second
	silentFor := func(d time.Duration) peers.MemberHealth { return peers.MemberHealth{Reachable: true, LastContact: d} }

	for name, c := range map[string]struct {
		health peers.MemberHealth
		info   peers.MemberInfo
		want   finding.Cause
	}{
		"down":               {want: finding.OriginOf(finding.MemberDown("b"))},
		"not issuing":        {health: up, want: finding.EffectOf(finding.NotIssuing("b"))},
		"stale":              {health: stale, want: finding.EffectOf(finding.NoLeader)},
		"just stale":         {health: silentFor(7 * time.Second), want: finding.EffectOf(finding.NoLeader)},
		"not yet stale":      {health: silentFor(6 * time.Second), want: finding.EffectOf(finding.NotIssuing("b"))},
		"not voting":         {health: peers.MemberHealth{Reachable: true, Problem: "it is not a member"}},
		"stale and disputed": {health: stale, info: peers.MemberInfo{Disputed: "x"}},
	} {
		c.health.ID, c.health.Voter, c.health.Info = "b", name != "not voting", []byte("{}")
		x := checks.Report{Healths: []peers.MemberHealth{c.health}, Infos: map[string]peers.MemberInfo{"b": c.info}}
		s.ExamineMembers(t.Context(), &x)
		if len(x.Findings) != 2 {
			t.Fatalf("%s: found %v, want one finding for the member and one for the cluster", name, x.Findings)
		}

		if got := x.Findings[0].Cause; got.GetKind() != c.want.Kind || got.GetKey() != c.want.Key {
			t.Errorf("%s: got the cause %v, want %v", name, got, c.want)
		}
		if got := x.Findings[1].Cause; got.GetKind() != finding.Origin || got.GetKey() != finding.NoLeader {
			t.Errorf("%s: got the cause %v for the cluster, want the origin of %q", name, got, finding.NoLeader)
		}
	}
}

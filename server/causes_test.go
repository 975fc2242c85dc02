package server

import (
	"errors"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/checks/cause"
	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/peers"
)

func TestCausesOfMemberFindings(t *testing.T) {
	var s Server
	s.cfg.MaxStaleness = time.Minute
	for name, c := range map[string]struct {
		health        peers.MemberHealth
		info          peers.MemberInfo
		kind, problem string
	}{
		"down":        {kind: cause.Origin, problem: cause.MemberDown("b")},
		"not issuing": {peers.MemberHealth{Reachable: true}, peers.MemberInfo{}, cause.Effect, cause.NotIssuing("b")},
		"stale": {
			health: peers.MemberHealth{Reachable: true, LastContact: time.Hour},
			kind:   cause.Effect, problem: cause.NoLeader,
		},
		"lagging": {health: peers.MemberHealth{Reachable: true}, info: peers.MemberInfo{Issuing: true}},
		"stale and disputed": {
			health: peers.MemberHealth{Reachable: true, LastContact: time.Hour}, info: peers.MemberInfo{Disputed: "x"},
		},
	} {
		c.health.ID, c.health.Voter = "b", true
		x := checkup.Report{Healths: []peers.MemberHealth{c.health}, Infos: map[string]peers.MemberInfo{"b": c.info}}
		x.Add(checkup.Error, "member b", "unhealthy", "")
		x.Add(checkup.Error, "cluster", "no leader", "")
		s.linkMemberFindings(&x)
		if got := x.Findings[0].Cause; got.GetKind() != c.kind || got.GetKey() != c.problem {
			t.Errorf("%s: got the subject %v, want %q of %q", name, got, c.kind, c.problem)
		}
		if got := x.Findings[1].Cause; got.GetKind() != cause.Origin || got.GetKey() != cause.NoLeader {
			t.Errorf("%s: got the subject %v for the cluster, want the origin of %q", name, got, cause.NoLeader)
		}
	}
}

func TestCausesOfRefusals(t *testing.T) {
	var s Server
	if _, key := s.causeOfRefusal(identity.RefusedStale); key != cause.NoLeader {
		t.Errorf("got the cause %q for a stale member, want %q", key, cause.NoLeader)
	}
	s.cfg.Cluster.Diverged = func() error { return errors.New("diverged") }
	for _, err := range []error{identity.RefusedStale, identity.RefusedCannotSign} {
		if kind, key := s.causeOfRefusal(err); kind != cause.Origin {
			t.Errorf("%v: got an effect of %q, want a separate problem", err, key)
		}
	}
}

package push

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/state"
)

type fleetState struct {
	state.Reader
	agents, members int
}

func (f fleetState) AgentCount() int            { return f.agents }
func (f fleetState) Members() []identity.Member { return make([]identity.Member, f.members) }

// emptyMember has only what decides where agents go.
func emptyMember(agents, members int) *Service {
	s := &Service{hub: hubWithoutState(nil, time.Now)}
	s.cfg.State, s.cfg.InQuorum = fleetState{agents: agents, members: members}, func() bool { return true }
	return s
}

func mustOpen(t *testing.T, s *Service, agent string) {
	t.Helper()
	if _, err := s.addSession(newSession(agent, "test")); err != nil {
		t.Fatalf("opening the session of %s: %v", agent, err)
	}
}

func TestARollingRestartLeavesNoMemberWithMostAgents(t *testing.T) {
	const agents, limit = 5000, 2625
	members := []*Service{emptyMember(agents, 3), emptyMember(agents, 3), emptyMember(agents, 3)}
	random := rand.New(rand.NewPCG(1, 2))
	connect := func(agent string, among []*Service) {
		for _, i := range random.Perm(len(among)) {
			if among[i].redirectIfCrowded(agent) == nil {
				mustOpen(t, among[i], agent)
				return
			}
		}
		t.Fatalf("every member redirected %s", agent)
	}
	for i := range agents {
		connect(fmt.Sprint("agent-", i), members)
	}
	for i, stopped := range members {
		others := slices.Delete(slices.Clone(members), i, i+1)
		for agent := range stopped.byAgent {
			connect(agent, others)
		}
		for _, m := range others {
			if got := len(m.sessions); got > limit {
				t.Errorf("after restart %d a member has %d agents, want at most %d", i+1, got, limit)
			}
		}
		members[i] = emptyMember(agents, 3)
	}
}

func TestWhomAMemberRedirects(t *testing.T) {
	for name, c := range map[string]struct {
		agents, members, connected int
		agent                      string
		noQuorum, want             bool
	}{
		"over half of the fleet":   {2000, 3, 1050, "new", false, true},
		"just below that":          {2000, 3, 1049, "new", false, false},
		"over a third, among five": {3000, 5, 1050, "new", false, true},
		"an agent that it serves":  {2000, 3, 1050, "agent-0", false, false},
		"without a quorum":         {2000, 3, 1999, "new", true, false},
		"the only member":          {2000, 1, 1999, "new", false, false},
		"a small fleet":            {500, 3, 499, "new", false, false},
	} {
		s := emptyMember(c.agents, c.members)
		s.cfg.InQuorum = func() bool { return !c.noQuorum }
		for i := range c.connected {
			mustOpen(t, s, fmt.Sprint("agent-", i))
		}
		if err := s.redirectIfCrowded(c.agent); errors.Is(err, identity.ErrUnavailable) != c.want {
			t.Errorf("%s: got %v, want a redirection: %v", name, err, c.want)
		}
		if err := s.redirectIfCrowded(c.agent); err != nil {
			t.Errorf("%s: the second attempt got %v, want it served", name, err)
		}
		s.steady = func() time.Time { return time.Now().Add(2 * redirectsKept) }
		if err := s.redirectIfCrowded(c.agent); (err != nil) != c.want {
			t.Errorf("%s: a later attempt got %v, want a redirection: %v", name, err, c.want)
		}
	}
}

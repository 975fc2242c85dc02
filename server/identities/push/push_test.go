package push

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

// storeIssuer matches entries by their selectors alone.
type storeIssuer struct {
	Issuer
	state *storetest.State
}

func (storeIssuer) ExpectedIDs([]identity.Selector) ([]string, time.Time, bool) {
	return nil, time.Time{}, false
}

func (storeIssuer) Grantable([]identity.Selector, []string) ([]*identity.Entry, bool) {
	return nil, false
}

func (i storeIssuer) Matching(sel []identity.Selector) ([]*identity.Entry, bool) {
	return i.state.Match(sel), true
}

func newService(t *testing.T) (*servertest.Member, *Service) {
	m := servertest.NewMember(t)
	return m, New(Config{
		Pods: new(fakePods),
		Self: m.Self, State: m.State, Issuer: storeIssuer{state: m.State}, Steady: m.Self.Now, AgentChanged: func() {},
	})
}

// An agent that does not read costs one handle for each affected workload, and leaves nothing behind.
func TestNotificationsMerge(t *testing.T) {
	m, s := newService(t)
	agent := m.Node("stuck")
	sess, err := s.OpenSession(rpc.Caller{}, agent.ID, "test")
	m.State.Must(err)
	m.State.Must(s.HandleWatch(sess, &nodev1.Watch{Set: []*nodev1.Watch_Workload{
		{Handle: 1, Selectors: []string{"k8s:ns:a"}}, {Handle: 2, Selectors: []string{"k8s:ns:b"}},
	}}))
	e, err := m.State.CreateEntry(t.Context(), m.Now, identity.Entry{
		ID: "e", SPIFFEID: "spiffe://example.org/a", Selectors: []identity.Selector{"k8s:ns:a"},
		FederatesWith: []string{"other.org"},
	})
	m.State.Must(err)
	for range 100 {
		s.Apply([]identity.Change{{NewEntry: &e}})
	}
	if mail := sess.takeMail(); !slices.Equal(handles(mail.changed), []uint64{1}) || len(mail.ended) != 0 ||
		len(s.federating) != 1 {
		t.Errorf("mail %+v, federating %v", mail, s.federating)
	}
	m.State.Must(s.HandleWatch(sess, &nodev1.Watch{Unset: []uint64{1}}))
	if len(s.federating) != 0 {
		t.Errorf("still federating: %v", s.federating)
	}
	s.Apply([]identity.Change{{Agent: &agent, AgentGone: true}})
	if n := len(s.postings) + len(s.sessions); n != 0 || !errors.Is(sess.endError(), identity.ErrDenied) {
		t.Errorf("%d items are left, and the stream ends with %v", n, sess.endError())
	}
}

func TestPodSessionsAreBounded(t *testing.T) {
	m, s := newService(t)
	follow := func(uid int) error {
		sel := []identity.Selector{identity.Selector(fmt.Sprint("k8s:pod-uid:", uid))}
		sess := newSession(access.PodID(sel), "test")
		sess.proven = sel
		return servertest.ErrOf(s.addSession(sess))
	}
	for range MaxSessions + 1 {
		m.State.Must(follow(0))
	}
	if s.pods != MaxSessions {
		t.Errorf("%d streams of one pod", s.pods)
	}
	for uid := MaxSessions; uid < maxPodSessions; uid++ {
		m.State.Must(follow(uid))
	}
	if err := follow(1); !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("one too many: %v", err)
	}
}

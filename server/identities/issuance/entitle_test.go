package issuance

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

// busyState applies a command during every read of the entries.
type busyState struct {
	*storetest.State
	reads   uint64
	entryAt func(read uint64) uint64 // the revision of the only entry; 0: there is none
}

func (s *busyState) Revision() uint64                          { return s.reads }
func (s *busyState) FactsMatter([]identity.Selector) bool      { return false }
func (s *busyState) Downstream(string) (*identity.Entry, bool) { return nil, false }

func (s *busyState) Match([]identity.Selector) []*identity.Entry {
	s.reads++
	if at := s.entryAt(s.reads); at > 0 {
		return []*identity.Entry{{ID: "e", Revision: at, SPIFFEID: "spiffe://example.org/web"}}
	}
	return nil
}

func TestEntitledWhileTheRevisionMoves(t *testing.T) {
	m, sel := servertest.NewMember(t).WithAuthorities(), []identity.Selector{"unix:uid:7"}
	for name, c := range map[string]struct {
		entryAt func(uint64) uint64
		reads   uint64
		want    error
	}{
		"other records change": {func(uint64) uint64 { return 1 }, 2, nil},
		"there is no entry":    {func(uint64) uint64 { return 0 }, 2, identity.ErrDenied},
		"its entry settles":    {func(n uint64) uint64 { return min(n, 3) }, 4, nil},
		"its entry goes":       {func(n uint64) uint64 { return 1 / n }, 3, identity.ErrDenied},
		"it never settles":     {func(n uint64) uint64 { return n }, maxReads, identity.ErrUnavailable},
	} {
		state := &busyState{State: m.State, entryAt: c.entryAt}
		s := New(Config{Self: m.Self, State: state, CA: m.CA, RPC: m.RPC, Access: allowAll{m.State}})
		grants, _, err := s.Entitled(sel, time.Now())
		if !errors.Is(err, c.want) || state.reads != c.reads || (len(grants) == 1) != (err == nil) {
			t.Errorf("%s: %d grants and %v after %d reads", name, len(grants), err, state.reads)
		}
		// Database logins end if it is decided that their holder has no ID.
		if _, _, decided := s.ExpectedIDs(sel); decided == errors.Is(c.want, identity.ErrUnavailable) {
			t.Errorf("%s: decided is %v", name, decided)
		}
	}
}

// crowdedState has that many entries for every pod. The first may keep the default ID.
type crowdedState struct {
	busyState
	entries int
	keep    string
}

func (s *crowdedState) KubeCluster(string) (*identity.KubeCluster, bool) {
	return &identity.KubeCluster{DefaultID: "/default"}, true
}

func (s *crowdedState) Match([]identity.Selector) (all []*identity.Entry) {
	for i := range s.entries {
		all = append(all, &identity.Entry{
			ID: fmt.Sprint(i), SPIFFEID: fmt.Sprint("spiffe://example.org/", i),
			Selectors: []identity.Selector{"k8s:cluster:main"},
		})
	}
	all[0].KeepDefault = s.keep
	return all
}

func TestOneEntryTooManyTakesNoIdentity(t *testing.T) {
	m := servertest.NewMember(t).WithAuthorities()
	for keep, fit := range map[string]int{"": 64, identity.DefaultFirst: 63, identity.DefaultLast: 63} {
		state := &crowdedState{busyState: busyState{State: m.State}, entries: fit, keep: keep}
		s := New(Config{Self: m.Self, State: state, CA: m.CA, RPC: m.RPC, Access: allowAll{m.State}})
		before, err := s.Rehearse([]identity.Selector{"k8s:cluster:main"})
		if len(before) != rpc.MaxIdentities || err != nil {
			t.Fatalf("default %q: %d identities at the limit: %v", keep, len(before), err)
		}
		state.entries++
		after, err := s.Rehearse([]identity.Selector{"k8s:cluster:main"})
		if fmt.Sprint(after) != fmt.Sprint(before) || !errors.Is(err, identity.ErrPrecondition) {
			t.Errorf("default %q: beyond the limit it has %q: %v", keep, after, err)
		}
		var surplus interface{ FirstSurplus() string }
		if !errors.As(err, &surplus) || surplus.FirstSurplus() != fmt.Sprint(fit) {
			t.Errorf("default %q: %v does not name entry %d", keep, err, fit)
		}
	}
}

package issuance

import (
	"errors"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

// stateWithDefault is a real store, in which every Kubernetes cluster has the default ID /default.
type stateWithDefault struct {
	*storetest.State
	entriesAfter time.Time
}

func (s stateWithDefault) KubeCluster(name string) (*identity.KubeCluster, bool) {
	return &identity.KubeCluster{Name: name, DefaultID: "/default", EntriesAfter: s.entriesAfter}, true
}

// labelledPods gives every pod the label app=web.
type labelledPods struct{ Pods }

func (labelledPods) KnownFacts(_, _, _ string) ([]identity.Selector, bool) {
	return []identity.Selector{"k8s:pod-label:app:web"}, true
}

func TestWithdrawnEntryStillTakesTheDefaultID(t *testing.T) {
	pod := []identity.Selector{"k8s:cluster:main", "k8s:ns:shop", "k8s:pod-uid:1", "unix:uid:7"}
	for name, c := range map[string]struct {
		selectors, keep string
		excluded        bool
		wantDefault     bool
	}{
		"its namespace":          {selectors: "k8s:ns:shop"},
		"its label":              {selectors: "k8s:cluster:main k8s:pod-label:app:web"},
		"the pod itself":         {selectors: "k8s:pod-uid:1"},
		"another label":          {selectors: "k8s:cluster:main k8s:pod-label:app:api", wantDefault: true},
		"another namespace":      {selectors: "k8s:ns:lab", wantDefault: true},
		"an entry for processes": {selectors: "unix:uid:7", wantDefault: true},
		"an excluded entry":      {selectors: "k8s:ns:shop", excluded: true, wantDefault: true},
		"one that kept it":       {selectors: "k8s:ns:shop", keep: identity.DefaultLast, wantDefault: true},
	} {
		t.Run(name, func(t *testing.T) {
			m := servertest.NewMember(t).WithAuthorities()
			selectors, err := identity.ParseSelectors(append(strings.Fields(c.selectors), string(identity.Withdrawn)))
			m.State.Must(err)
			_, err = m.State.CreateEntry(t.Context(), m.Now,
				identity.Entry{ID: "e", SPIFFEID: idPrefix + "web", Selectors: selectors, KeepDefault: c.keep})
			m.State.Must(err)
			state := stateWithDefault{State: m.State}
			if c.excluded {
				state.entriesAfter = m.Now
			}
			s := New(Config{
				Self: m.Self, State: state, CA: m.CA, Access: allowAll{m.State},
				Pods: labelledPods{},
			})

			want := ""
			if c.wantDefault {
				want = idPrefix + "default"
			}
			if got := strings.Join(s.ServedIDs(pod), " "); got != want {
				t.Errorf("the pod has the IDs %q, want %q", got, want)
			}
			all, _ := s.KnownFacts(pod)
			if _, _, err := s.Entitled(all, m.Now); errors.Is(err, identity.RefusedNoEntry) == c.wantDefault {
				t.Errorf("the error is %v, want one only without the default ID", err)
			}
		})
	}
}

func TestWithdrawnEntryTakesNoOtherEntry(t *testing.T) {
	m := servertest.NewMember(t).WithAuthorities()
	for id, selectors := range map[string][]identity.Selector{
		"former": {"k8s:ns:shop", identity.Withdrawn}, "other": {"k8s:ns:shop"},
	} {
		e := identity.Entry{ID: id, SPIFFEID: idPrefix + id, Selectors: selectors}
		_, err := m.State.CreateEntry(t.Context(), m.Now, e)
		m.State.Must(err)
	}
	s := New(Config{
		Self: m.Self, State: stateWithDefault{State: m.State}, CA: m.CA, Access: allowAll{m.State},
		Pods: labelledPods{},
	})

	pod, _ := s.KnownFacts([]identity.Selector{"k8s:cluster:main", "k8s:ns:shop", "k8s:pod-uid:1"})
	if _, _, err := s.Entitled(pod, m.Now); err != nil {
		t.Errorf("a pod with another entry gets the error %v, want that entry's ID", err)
	}
}

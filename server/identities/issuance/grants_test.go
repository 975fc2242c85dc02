package issuance

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

const idPrefix = "spiffe://example.org/"

// matchingState has the cluster main and the downstream ID site. Its entries match every workload.
type matchingState struct {
	*storetest.State
	entries  []*identity.Entry
	revoked  *revocation.Set
	rule     identity.Intention
	cutShort string // "from" or "to": the search for intentions that finds too many
}

func (s *matchingState) Match([]identity.Selector) []*identity.Entry { return slices.Clone(s.entries) }
func (s *matchingState) Revocations() *revocation.Set                { return s.revoked }

func (s *matchingState) KubeCluster(name string) (*identity.KubeCluster, bool) {
	return &identity.KubeCluster{Name: name}, name == "main"
}

func (s *matchingState) Downstream(id string) (*identity.Entry, bool) {
	return &identity.Entry{ID: "site"}, id == idPrefix+"site"
}

func (s *matchingState) IntentionsOverlapping(from, _ identity.Pattern, _ int) ([]*identity.Intention, bool) {
	search := "from"
	if from == "*" {
		search = "to"
	}
	return []*identity.Intention{&s.rule}, search != s.cutShort
}

func TestMatchingEntryThatGivesNothing(t *testing.T) {
	const web, site, pod, process = idPrefix + "web", idPrefix + "site", "k8s:cluster:main", "unix:uid:7"
	m, denied := servertest.NewMember(t), identity.ErrDenied
	forProcesses := identity.Entry{SPIFFEID: web, Selectors: []identity.Selector{process}}
	for name, c := range map[string]struct {
		entry    identity.Entry
		workload identity.Selector
		want     error
	}{
		"a pod":                       {identity.Entry{SPIFFEID: web}, pod, nil},
		"a pod of a removed cluster":  {identity.Entry{SPIFFEID: web}, "k8s:cluster:gone", denied},
		"an unknown provider":         {identity.Entry{SPIFFEID: web}, "idp:name:ci", errProviderEnded},
		"an expired entry":            {identity.Entry{SPIFFEID: web, ExpiresAt: m.Now.Add(-time.Second)}, pod, denied},
		"a process":                   {forProcesses, process, nil},
		"a pod, by a process's entry": {forProcesses, pod, denied},
		"a downstream entry":          {identity.Entry{SPIFFEID: site, Downstream: true}, pod, nil},
		"another entry with its ID":   {identity.Entry{SPIFFEID: site}, pod, denied},
	} {
		state := &matchingState{State: m.State, entries: []*identity.Entry{&c.entry}}
		s := New(Config{Self: m.Self, State: state, Access: allowAll{m.State}, Providers: endedProviders{}})
		grants, _, err := s.Entitled([]identity.Selector{c.workload}, m.Now)
		if !errors.Is(err, c.want) || (len(grants) == 1) != (c.want == nil) {
			t.Errorf("%s: got %d identities and the error %v, want the error %v", name, len(grants), err, c.want)
		}
	}
}

// The workload has the IDs a, b and c. If a is blocked, the next one becomes its default.
func TestBlockAddsNoAccess(t *testing.T) {
	m := servertest.NewMember(t)
	rule := func(action identity.Action, from, to identity.Pattern) identity.Intention {
		return identity.Intention{Action: action, From: idPrefix + from, To: idPrefix + to}
	}
	shadow := rule(identity.Allow, "b", "db")
	shadow.Shadow = true
	for name, c := range map[string]struct {
		blocked, cutShort, want string
		rule                    identity.Intention
	}{
		"no intention":                 {blocked: "a", want: "b c"},
		"only b may call":              {blocked: "a", rule: rule(identity.Allow, "b", "db"), want: "c"},
		"only b may be called":         {blocked: "a", rule: rule(identity.Allow, "db", "b"), want: "c"},
		"only a is denied":             {blocked: "a", rule: rule(identity.Deny, "a", "db"), want: ""},
		"only b is denied":             {blocked: "a", rule: rule(identity.Deny, "b", "db"), want: "b c"},
		"all may call":                 {blocked: "a", rule: rule(identity.Allow, "*", "db"), want: "b c"},
		"only c may call":              {blocked: "a", rule: rule(identity.Allow, "c", "db"), want: "b c"},
		"a shadow intention":           {blocked: "a", rule: shadow, want: "b c"},
		"too many outgoing intentions": {blocked: "a", cutShort: "from", want: ""},
		"too many incoming intentions": {blocked: "a", cutShort: "to", want: ""},
		"the default is not blocked":   {blocked: "b", cutShort: "to", want: "a c"},
	} {
		state := &matchingState{State: m.State, rule: c.rule, cutShort: c.cutShort}
		for _, id := range []string{"a", "b", "c"} {
			state.entries = append(state.entries, &identity.Entry{ID: id, SPIFFEID: idPrefix + id})
		}
		end := m.Now.Add(time.Hour)
		block := revocation.Record{ID: idPrefix + c.blocked, BlockUntil: end, ExpiresAt: end, Revision: 1}
		state.revoked = state.revoked.With(block)
		s := New(Config{Self: m.Self, State: state, Access: allowAll{m.State}})
		grants, _, err := s.Entitled([]identity.Selector{"unix:uid:7"}, m.Now)
		var got []string
		for _, g := range grants {
			got = append(got, g.entry.ID)
		}
		if strings.Join(got, " ") != c.want || (err != nil) != (c.want == "") {
			t.Errorf("%s: got the IDs %q and the error %v, want the IDs %q", name, got, err, c.want)
		}
	}
}

var errProviderEnded = fmt.Errorf("%w: the provider was deleted", identity.ErrDenied)

// endedProviders takes every token for a pod's.
type endedProviders struct{}

func (endedProviders) Prove(context.Context, []byte) ([]identity.Selector, time.Time, error) {
	return nil, time.Time{}, nil
}

func (endedProviders) CheckWorkload([]identity.Selector) error { return errProviderEnded }

package simulation

import (
	"cmp"
	"encoding/json"
	"slices"
	"strings"
	"testing"
	"time"
)

// This is the model's part about the names and rights that come with a workload's identities, and about their order.

// grant is one identity of a workload. Two grants are equal if they give the same ID, names and rights.
type grant struct {
	id, hint, dnsName string
	federated         bool
	hidden
}

// hidden is the part of a grant that an SVID does not show.
type hidden struct {
	admin bool
	// lacksFirst says that the entry puts the default ID first, and that the pod has none. A member cannot tell whether
	// an edit to that effect would change the first SVID, so it is strict.
	lacksFirst bool
}

// podsFact has podRecords as its value.
const podsFact = "pods"

// podRecords are the registration of the Kubernetes cluster that has an API server, and the entries for its pods.
type podRecords struct {
	Registered   bool
	DefaultPath  string // a template, or empty
	AgentAccount bool   // one is allowed, which changes nothing for a pod
	Entries      []podEntry
}

// podEntry selects the pods of one service account, or all of them. The oldest entry comes first.
type podEntry struct {
	Account     string        `json:",omitempty"`
	Labelled    bool          `json:",omitempty"`
	Path        string        // a template
	Hint        string        `json:",omitempty"`
	DNSName     string        `json:",omitempty"`
	Federated   bool          `json:",omitempty"`
	KeepDefault string        `json:",omitempty"`
	TTL         time.Duration `json:",omitempty"`
}

// pod is named after its service account.
type pod struct {
	account  string
	labelled bool
}

const accountPath = "/{k8s:sa}"

func (r podRecords) String() string {
	if len(r.Entries) == 0 {
		r.Entries = nil
	}
	text, _ := json.Marshal(r)
	return string(text)
}

func (m *model) podRecords() (r podRecords) {
	_ = json.Unmarshal([]byte(m.latest(podsFact)), &r) // the empty value means that there are none
	return r
}

// grants returns a pod's identities in order. It has the default ID if no entry matches, or if one keeps the default.
func (r podRecords) grants(p pod) (all []grant) {
	if !r.Registered {
		return nil
	}
	render := func(path string) string {
		return "spiffe://" + homeDomain + strings.ReplaceAll(path, accountPath, "/"+p.account)
	}

	matching := slices.DeleteFunc(slices.Clone(r.Entries), func(e podEntry) bool {
		return cmp.Or(e.Account, p.account) != p.account || (e.Labelled && !p.labelled)
	})
	given := slices.ContainsFunc(matching, func(e podEntry) bool { return e.Path == r.DefaultPath })
	noDefault := r.DefaultPath == "" || given

	kept, first := false, false
	for _, e := range matching {
		unseen := hidden{lacksFirst: noDefault && e.KeepDefault == "first"}
		all = append(all, grant{render(e.Path), e.Hint, e.DNSName, e.Federated, unseen})
		kept, first = kept || e.KeepDefault != "", first || e.KeepDefault == "first"
	}

	switch byDefault := (grant{id: render(r.DefaultPath)}); {
	case noDefault, len(all) > 0 && !kept:
		return all
	case first:
		return slices.Insert(all, 0, byDefault)
	default:
		return append(all, byDefault)
	}
}

// processGrants returns the identities of a process, in the order of ids. That of its SVIDs is unknown.
func (m *model) processGrants(s subject) (all []grant) {
	for _, id := range ids {
		value := m.latest(entryFact(s.name, id))
		if value == powerful || (value != "" && !m.isAdmin(m.latestIs, id, period{})) {
			all = append(all, grant{id: id, federated: value == federated, hidden: hidden{admin: value == powerful}})
		}
	}
	return all
}

// latest returns the value of a fact if every write that is under way succeeds.
func (m *model) latest(fact string) string {
	for _, s := range slices.Backward(m.spans[fact]) {
		if s.to.IsZero() {
			return s.value
		}
	}
	return ""
}

// latestIs is a modality.
func (m *model) latestIs(fact string, _ period, anyOf ...string) bool {
	return slices.Contains(anyOf, m.latest(fact))
}

func idsOf(grants []grant) (all []string) {
	for _, g := range grants {
		all = append(all, g.id)
	}
	return all
}

// stillGives reports whether a workload that was given one list of identities would get the same from another: each of
// them, the same first one, and the same one for each hint.
func stillGives(held, now []grant) bool {
	if len(held) == 0 || len(now) == 0 || held[0] != now[0] {
		return false
	}
	selected := func(from []grant, hint string) grant {
		return from[slices.IndexFunc(from, func(g grant) bool { return g.hint == hint })]
	}
	return !slices.ContainsFunc(held, func(g grant) bool {
		return !slices.Contains(now, g) || (g.hint != "" && selected(held, g.hint) != selected(now, g.hint))
	})
}

// keepsTheRest reports whether a workload has only lost identities, and none becomes the first or takes over a hint.
// With a gain as well, an entry may have been edited, and that is strict.
func keepsTheRest(held, now []grant) bool {
	if slices.ContainsFunc(now, func(g grant) bool { return !slices.Contains(held, g) }) || len(now) >= len(held) {
		return false
	}

	var mustStay []grant
	for i, g := range held {
		sameHint := func(earlier grant) bool { return earlier.hint == g.hint }
		hasHeir := g.hint != "" && !slices.ContainsFunc(held[:i], sameHint) && slices.ContainsFunc(now, sameHint)
		chosen := i == 0 || hasHeir
		if chosen || slices.Contains(now, g) {
			mustStay = append(mustStay, g)
		}
	}
	return stillGives(mustStay, now)
}

// mayBeDenied reports whether a secret policy may have denied anything to the ID during p.
func (m *model) mayBeDenied(id string, p period) bool {
	return slices.ContainsFunc(m.named("policy "), func(fact string) bool {
		return matches(strings.Fields(fact)[2], id) && m.may(fact, p, deny)
	})
}

func TestModelOfGrants(t *testing.T) {
	web := pod{account: "web"}
	with := func(entries ...podEntry) podRecords {
		return podRecords{Registered: true, DefaultPath: accountPath, Entries: entries}
	}
	api, db := podEntry{Path: "/api"}, podEntry{Path: "/db", Hint: "h"}

	for name, c := range map[string]struct {
		before, after podRecords
		want          bool
	}{
		"another lifetime":             {with(api), with(podEntry{Path: "/api", TTL: time.Hour}), true},
		"an added identity":            {with(api), with(api, db), true},
		"another entry gives the same": {with(api), with(podEntry{Account: "web", Path: "/api"}), true},
		"an entry gives the default":   {with(), with(podEntry{Path: "/web"}), true},
		"the default stays first":      {with(), with(podEntry{Path: "/db", KeepDefault: "first"}), true},
		"an entry for other pods":      {with(), with(podEntry{Labelled: true, Path: "/db"}), true},
		"the default is added last":    {with(api), with(podEntry{Path: "/api", KeepDefault: "last"}), true},
		"the default is added first":   {with(api), with(podEntry{Path: "/api", KeepDefault: "first"}), false},
		"the default is replaced":      {with(), with(api), false},
		"the default comes last":       {with(), with(podEntry{Path: "/db", KeepDefault: "last"}), false},
		"a lost identity":              {with(api, db), with(api), false},
		"another name":                 {with(api), with(podEntry{Path: "/api", DNSName: "api.test"}), false},
		"a hint selects another ID":    {with(api, db), with(api, podEntry{Path: "/web", Hint: "h"}, db), false},
		"the cluster is deleted":       {with(api), podRecords{Entries: []podEntry{api}}, false},
	} {
		if got := stillGives(c.before.grants(web), c.after.grants(web)); got != c.want {
			t.Errorf("%s: the pod would get what it holds: %t, want %t", name, got, c.want)
		}
	}
}

func TestModelOfLosses(t *testing.T) {
	a, b, c := grant{id: "a"}, grant{id: "b"}, grant{id: "c"}
	hinted, sameHint := grant{id: "d", hint: "h"}, grant{id: "e", hint: "h"}
	for name, x := range map[string]struct {
		held, now []grant
		want      bool
	}{
		"the second":               {[]grant{a, b, c}, []grant{a, c}, true},
		"the first":                {[]grant{a, b}, []grant{b}, false},
		"all":                      {[]grant{a, b}, nil, false},
		"an edit":                  {[]grant{a, b}, []grant{a, c}, false},
		"an edit into a copy":      {[]grant{a, b}, []grant{a, a}, false},
		"the one that a hint has":  {[]grant{a, hinted, sameHint}, []grant{a, sameHint}, false},
		"the only one of its hint": {[]grant{a, hinted}, []grant{a}, true},
		"a later one of that hint": {[]grant{a, hinted, sameHint}, []grant{a, hinted}, true},
	} {
		if got := keepsTheRest(x.held, x.now); got != x.want {
			t.Errorf("%s: the workload keeps the rest: %t, want %t", name, got, x.want)
		}
	}
}

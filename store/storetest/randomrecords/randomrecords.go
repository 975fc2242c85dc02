// Package randomrecords makes valid records from so few names that they often overlap. Property tests use them to
// compare an index with a search through all records.
package randomrecords

import (
	"math/rand/v2"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// Home is the ID of the records' trust domain.
const Home = "spiffe://example.org"

// Source gives the same records for the same seed.
type Source struct{ *rand.Rand }

// New returns the source for a seed.
func New(seed uint64) Source {
	return Source{rand.New(rand.NewPCG(seed, 0))} //nolint:gosec // a test must be repeatable
}

// Pick returns one of the texts.
func (s Source) Pick(from ...string) string { return from[s.IntN(len(from))] }

func (s Source) path(further ...string) string {
	var b strings.Builder
	for range 1 + s.IntN(3) {
		b.WriteString("/" + s.Pick(append([]string{"a", "b", "a-b", "a_b", "north"}, further...)...))
	}
	return b.String()
}

// ID returns a SPIFFE ID.
func (s Source) ID() string { return Home + s.path() }

// Pattern returns an ID, a prefix, or now and then the whole trust domain.
func (s Source) Pattern() identity.Pattern {
	if s.IntN(20) == 0 {
		return Home + "/*"
	}
	return identity.Pattern(s.ID() + s.Pick("", "/*"))
}

// Path returns the path of an ID or a template.
func (s Source) Path() string {
	if s.IntN(2) == 0 {
		return s.path()
	}
	return s.path("{k8s:ns}", "{k8s:cluster}", "a-{k8s:sa}", "{k8s:ns}_{k8s:sa}")
}

// Selectors returns sorted selectors for pods, perhaps of the Kubernetes cluster main or north.
func (s Source) Selectors() (sel []identity.Selector) {
	for len(sel) == 0 {
		for _, text := range []string{
			"k8s:cluster:" + s.Pick("main", "north"), "k8s:ns:" + s.Pick("a", "b"), "k8s:sa:" + s.Pick("a", "b"),
		} {
			if s.IntN(2) == 0 {
				sel = append(sel, identity.Selector(text))
			}
		}
	}
	return sel
}

// Entry returns an entry with the ID.
func (s Source) Entry(id string) *identity.Entry {
	return &identity.Entry{ID: id, SPIFFEID: Home + s.Path(), Selectors: s.Selectors()}
}

// Intention returns an allow with the ID.
func (s Source) Intention(id string) *identity.Intention {
	return &identity.Intention{ID: id, Action: identity.Allow, From: s.Pattern(), To: s.Pattern()}
}

// Prefix returns the name of a secret, or a folder.
func (s Source) Prefix() string { return s.path()[1:] + s.Pick("", "/") }

// Policy returns a secret policy, which may be guarded and may be a deny.
func (s Source) Policy() *secret.Policy {
	return &secret.Policy{
		Prefix: s.Prefix(), ID: s.Pattern(), Can: []secret.Capability{secret.Read},
		Guarded: s.IntN(2) == 0, Deny: s.IntN(4) == 0,
	}
}

// Account returns an ACME account without a key.
func (s Source) Account(name string) *identity.ACMEAccount {
	return &identity.ACMEAccount{Name: name, SPIFFEID: s.ID()}
}

// Scope returns a scope, which may have no selectors.
func (s Source) Scope(name string) *identity.Scope {
	ids := []identity.Pattern{
		identity.Pattern(Home + "/" + s.Pick("a", "b", "north") + "/*"), identity.Pattern(s.ID() + s.Pick("", "/*")),
	}
	slices.Sort(ids)
	team := &identity.Scope{Name: name, IDs: slices.Compact(ids), Secrets: []string{s.Prefix()}}
	if s.IntN(8) != 0 {
		team.Selectors = s.Selectors()
	}
	return team
}

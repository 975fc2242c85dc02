package simulation

import (
	"maps"
	"slices"
	"strings"
	"time"
)

// The model says who may have what. It imports nothing of the product.
//
// It is a set of facts, each with a history of values. While a write is under way, or if its answer was lost, a fact
// has several possible values. So there are two questions about a period: whether something may have been allowed at
// some moment of it, and whether it must have been allowed throughout.

// facts maps the names of facts to their values. The empty value means that the record does not exist.
type facts map[string]string

func entryFact(holder, id string) string       { return "entry " + holder + " " + id }
func ruleFact(from, to, action string) string  { return "intention " + from + " " + to + " " + action }
func policyFact(prefix, pattern string) string { return "policy " + prefix + " " + pattern }
func secretFact(name string) string            { return "secret " + name }
func nodeFact(name string) string              { return "node " + name }
func clientFact(id string) string              { return "ACME client " + id }

const (
	accountFact    = "ACME account"
	loginFact      = "login provider"
	bindingFact    = "role binding"
	providerFact   = "provider"
	kubeFact       = "kube cluster"
	federationFact = "federation"
	scopeFact      = "scope" // its value lists the scope's IDs

	present = "present"
	// The values of an entry, besides present.
	powerful  = "admin"
	federated = "federated"
	// Those of a node. An evicted agent may return at any time.
	banned  = "banned"
	evicted = "evicted"
	// Those of a policy, and the actions of intentions.
	allow = "allow"
	deny  = "deny"
)

// subject is a workload, and the fact that its proof of identity rests on.
type subject struct{ name, proof string }

// period includes both its ends. A zero end is open.
type period struct{ from, to time.Time }

func (p period) overlaps(q period) bool {
	return (p.to.IsZero() || !p.to.Before(q.from)) && (q.to.IsZero() || !q.to.Before(p.from))
}

// span is a period in which a fact may have had a value.
type span struct {
	period
	value string
}

type model struct {
	spans       map[string][]*span
	names       []string                   // of spans, sorted
	withdrawals map[string][]period        // acknowledged writes that end the credentials which rest on the fact
	revocations map[string]revocationTerms // by the value of a fact
}

func newModel() *model {
	return &model{
		spans: map[string][]*span{}, withdrawals: map[string][]period{}, revocations: map[string]revocationTerms{},
	}
}

func (m *model) history(fact string) []*span {
	if m.spans[fact] == nil {
		m.spans[fact] = []*span{{}}
		m.names = slices.Sorted(maps.Keys(m.spans))
	}
	return m.spans[fact]
}

// values returns those that a fact may have had during p.
func (m *model) values(fact string, p period) (all []string) {
	for _, s := range m.history(fact) {
		if s.overlaps(p) && !slices.Contains(all, s.value) {
			all = append(all, s.value)
		}
	}
	return all
}

func (m *model) may(fact string, p period, anyOf ...string) bool {
	return slices.ContainsFunc(m.values(fact, p), func(v string) bool { return slices.Contains(anyOf, v) })
}

func (m *model) must(fact string, p period, anyOf ...string) bool {
	return !slices.ContainsFunc(m.values(fact, p), func(v string) bool { return !slices.Contains(anyOf, v) })
}

// inDoubt reports whether a write of the fact may yet take effect.
func (m *model) inDoubt(fact string) bool {
	return len(slices.DeleteFunc(slices.Clone(m.history(fact)), func(s *span) bool { return !s.to.IsZero() })) > 1
}

// write is a change that has been sent. It stays possible until it is acknowledged or refused.
type write struct {
	*model
	began time.Time
	added map[string]*span
}

func (m *model) begin(changes facts, now time.Time) write {
	w := write{m, now, map[string]*span{}}
	for fact, value := range changes {
		w.added[fact] = &span{period{from: now}, value}
		m.spans[fact] = append(m.history(fact), w.added[fact])
	}
	return w
}

func (w write) acknowledge(now time.Time) {
	for fact, added := range w.added {
		w.endAllBut(fact, added, now)
		if added.value == "" || added.value == banned || added.value == evicted {
			w.withdrawals[fact] = append(w.withdrawals[fact], period{w.began, now})
		}
	}
}

func (w write) refuse() {
	for fact, added := range w.added {
		w.spans[fact] = slices.DeleteFunc(w.spans[fact], func(s *span) bool { return s == added })
	}
}

func (m *model) endAllBut(fact string, kept *span, now time.Time) {
	for _, s := range m.history(fact) {
		if s != kept && s.to.IsZero() {
			s.to = now
		}
	}
}

// learn ends the doubt about a fact.
func (m *model) learn(fact, value string, now time.Time) {
	if m.inDoubt(fact) || !m.must(fact, period{from: now.Add(1)}, value) {
		m.endAllBut(fact, nil, now)
		m.spans[fact] = append(m.spans[fact], &span{period{from: now}, value})
	}
}

// rewind puts every fact back to a value that it had during p, as a restore does. That undoes withdrawals too.
// Facts of the kind kept stay as they are, unless that is empty.
func (m *model) rewind(p period, now time.Time, kept string) {
	clear(m.withdrawals)
	for fact := range m.spans {
		if kept != "" && strings.HasPrefix(fact, kept) {
			continue
		}
		earlier := m.values(fact, p)
		m.endAllBut(fact, nil, now)
		for _, value := range earlier {
			m.spans[fact] = append(m.spans[fact], &span{period{from: now}, value})
		}
	}
}

// withdrawn reports whether access that rests on the fact was taken away within p, even if it was given back.
func (m *model) withdrawn(fact string, p period) bool {
	return slices.ContainsFunc(m.withdrawals[fact], func(w period) bool {
		return w.from.After(p.from) && w.to.Before(p.to)
	})
}

// changed reports whether a fact of a kind may have been written during p.
func (m *model) changed(kind string, p period) bool {
	return slices.ContainsFunc(m.named(kind), func(fact string) bool {
		return slices.ContainsFunc(m.spans[fact], func(s *span) bool { return s.from.After(p.from) })
	})
}

// named returns the facts whose names have a prefix.
func (m *model) named(prefix string) []string {
	first, _ := slices.BinarySearch(m.names, prefix)
	end, _ := slices.BinarySearch(m.names, prefix+"\xff")
	return m.names[first:end]
}

// An entry gives its ID while the workload's proof stands. An admin's ID is given only by an admin's entry.
func (m *model) mayHave(s subject, id string, p period) bool {
	entry := entryFact(s.name, id)
	gives := m.may(entry, p, powerful) || m.may(entry, p, present, federated) && !m.isAdmin(m.must, id, p)
	return gives && m.may(s.proof, p, present, evicted)
}

func (m *model) mustHave(s subject, id string, p period) bool {
	return m.mustBeGiven(s, id, p) && !m.mayDisturb(id, p) && !m.mayDisturb(anAgent, p) && !m.mayWithhold(s, id, p)
}

// mustBeGiven is mustHave without revocations.
func (m *model) mustBeGiven(s subject, id string, p period) bool {
	entry := entryFact(s.name, id)
	gives := m.must(entry, p, powerful) || m.must(entry, p, present, federated) && !m.isAdmin(m.may, id, p)
	return gives && m.must(s.proof, p, present)
}

// identities returns the IDs for which mayHave or mustHave holds.
func (m *model) identities(s subject, p period, has func(subject, string, period) bool) (ids []string) {
	prefix := entryFact(s.name, "")
	for _, fact := range m.named(prefix) {
		if id := strings.TrimPrefix(fact, prefix); has(s, id, p) {
			ids = append(ids, id)
		}
	}
	return ids
}

func (m *model) isAdmin(is modality, id string, p period) bool {
	return slices.ContainsFunc(m.named("entry "), func(fact string) bool {
		return strings.HasSuffix(fact, " "+id) && is(fact, p, powerful)
	})
}

// matches takes an ID, or a pattern that ends in /*.
func matches(pattern, id string) bool {
	prefix, wild := strings.CutSuffix(pattern, "*")
	return pattern == id || wild && strings.HasPrefix(id, prefix)
}

// modality is model.may or model.must.
type modality func(fact string, p period, anyOf ...string) bool

// hasPolicy reports whether a policy with the effect covers the secret and one of the IDs.
func (m *model) hasPolicy(is modality, effect, secret string, ids []string, p period) bool {
	return slices.ContainsFunc(m.named("policy "), func(fact string) bool {
		words := strings.Fields(fact)
		covers := words[1] == secret || strings.HasSuffix(words[1], "/") && strings.HasPrefix(secret, words[1])
		return covers && is(fact, p, effect) &&
			slices.ContainsFunc(ids, func(id string) bool { return matches(words[2], id) })
	})
}

// A workload reads a secret if a policy allows one of its identities, and no policy denies any of them.
func (m *model) mayRead(s subject, secret string, p period) bool {
	return m.hasPolicy(m.may, allow, secret, m.identities(s, p, m.mayHave), p) &&
		!m.hasPolicy(m.must, deny, secret, m.identities(s, p, m.mustBeGiven), p)
}

// mayReadAs is for a caller that shows one SVID.
func (m *model) mayReadAs(id, secret string, p period) bool {
	return m.hasPolicy(m.may, allow, secret, []string{id}, p) && !m.hasPolicy(m.must, deny, secret, []string{id}, p)
}

func (m *model) mustRead(s subject, secret string, p period) bool {
	return m.hasPolicy(m.must, allow, secret, m.identities(s, p, m.mustHave), p) &&
		!m.hasPolicy(m.may, deny, secret, m.identities(s, p, m.mayHave), p) && !m.may(secretFact(secret), p, "")
}

func (m *model) hasRule(is modality, action, from, to string, p period) bool {
	return slices.ContainsFunc(m.named("intention "), func(fact string) bool {
		words := strings.Fields(fact)
		return matches(words[1], from) && matches(words[2], to) && words[3] == action && is(fact, p, present)
	})
}

// A connection needs an intention that allows it, and none that denies it.
func (m *model) mayConnect(from, to string, p period) bool {
	return m.hasRule(m.may, allow, from, to, p) && !m.hasRule(m.must, deny, from, to, p)
}

func (m *model) mustConnect(from, to string, p period) bool {
	return m.hasRule(m.must, allow, from, to, p) && !m.hasRule(m.may, deny, from, to, p)
}

func (m *model) scopeMayHave(id string, p period) bool {
	return slices.ContainsFunc(m.values(scopeFact, p), func(ids string) bool {
		return slices.Contains(strings.Fields(ids), id)
	})
}

func (m *model) scopeMustHave(id string, p period) bool {
	return !slices.ContainsFunc(m.values(scopeFact, p), func(ids string) bool {
		return !slices.Contains(strings.Fields(ids), id)
	})
}

// scopeMayWrite reports whether a write stays within a scope that has these workloads and one secret. Its admin may
// give the scope's IDs to the scope's workloads, and decide who may use its services and its secret. It may take its
// IDs from anybody, and those that it once had from its own workloads.
func (m *model) scopeMayWrite(workloads []string, secret, fact, value string, p period) bool {
	switch words := strings.Fields(fact); words[0] {
	case "entry":
		if value == "" {
			return m.scopeMayHave(words[2], p) ||
				(slices.Contains(workloads, words[1]) && m.scopeMayHave(words[2], period{}))
		}
		return slices.Contains(workloads, words[1]) && m.scopeMayHave(words[2], p) && value != powerful
	case "revocation":
		return m.scopeMayHave(words[1], p)
	case "intention":
		return m.scopeMayHave(words[2], p)
	case "policy", "secret":
		return words[1] == secret && !m.must(scopeFact, p, "")
	}
	return false
}

package scope

import (
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// A reader sees what decides about its scope, whoever may change that, and what others have granted to its IDs.

// HasID reports whether a scope has the ID, or all IDs of the pattern.
func (set Set) HasID(id string) bool {
	return slices.ContainsFunc(set, func(s *identity.Scope) bool { return hasID(s, id) })
}

// HasSecret reports whether a scope has the secret, or all secrets of the folder.
func (set Set) HasSecret(name string) bool {
	return slices.ContainsFunc(set, func(s *identity.Scope) bool { return hasSecret(s, name) })
}

// HasWorkload reports whether a workload with the selectors is of a scope.
func (set Set) HasWorkload(sel []identity.Selector) bool {
	return slices.ContainsFunc(set, func(s *identity.Scope) bool { return hasWorkloads(s, sel) })
}

// HasAgent reports whether an agent has all selectors of an alternative, so that all its workloads are of a scope. It
// takes the selectors of the agent, or of one of its workloads.
func (set Set) HasAgent(sel []identity.Selector) bool {
	return set.HasWorkload(slices.DeleteFunc(slices.Clone(sel), func(x identity.Selector) bool {
		return !strings.HasPrefix(string(x), "agent:")
	}))
}

// FindAgent returns the registered agent with an ID.
type FindAgent func(id string) (*identity.Agent, bool)

// SeesAgent is HasAgent for an agent's ID. An agent that is no longer registered is of no scope.
func (set Set) SeesAgent(find FindAgent, id string) bool {
	a, ok := find(id)
	return ok && set.HasAgent(a.Selectors)
}

// HasName reports whether one of the scopes has the name.
func (set Set) HasName(name string) bool {
	return slices.ContainsFunc(set, func(s *identity.Scope) bool { return s.Name == name })
}

func (set Set) anyID(f func(identity.Pattern) bool) bool {
	return slices.ContainsFunc(set, func(s *identity.Scope) bool { return slices.ContainsFunc(s.IDs, f) })
}

// SeesEntry reports whether an entry can give an ID of a scope, or selects only its workloads.
func (set Set) SeesEntry(template string, sel []identity.Selector) bool {
	if set.HasWorkload(sel) {
		return true
	}
	if !strings.Contains(template, "{") {
		return set.HasID(template)
	}
	return set.anyID(func(p identity.Pattern) bool { return identity.MayGive(template, sel, p) })
}

// SeesRule reports whether an intention is about calls to a scope, or only about calls from one.
func (set Set) SeesRule(from, to string) bool {
	return set.HasID(to) || set.HasID(from) ||
		set.anyID(func(p identity.Pattern) bool { return identity.Pattern(to).Matches(string(p)) })
}

// SeesPolicy reports whether a policy covers a secret of a scope, or names only IDs of one.
func (set Set) SeesPolicy(prefix, id string) bool {
	return set.HasSecret(prefix) || set.HasID(id) || slices.ContainsFunc(set, func(s *identity.Scope) bool {
		return slices.ContainsFunc(s.Secrets, func(own string) bool { return secret.Covers(prefix, own) })
	})
}

// SeesCluster reports whether pods of the kube cluster can be of a scope.
func (set Set) SeesCluster(name string) bool {
	return slices.ContainsFunc(set, func(s *identity.Scope) bool {
		return slices.ContainsFunc(s.Alternatives(), func(sel []identity.Selector) bool { return !excludes(sel, name) })
	})
}

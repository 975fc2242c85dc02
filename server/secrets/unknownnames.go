package secrets

import (
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// A deny binds an ID, and a process gets some of its IDs by the name of its user or group. While the machine's
// directory is down, the process lacks those IDs but keeps its others, and could read what it is otherwise denied. So
// the denies of every ID that it might have count too. The allows of those IDs do not. The same holds for a process
// with identity.OmittedGroups.

// maxCompared bounds the policies that are compared with one entry. With more, the entry counts as denied.
const maxCompared = 10_000

// CheckUnknownNames refuses a process with these selectors if a name that is unknown may give it an ID that is denied.
func (s *Service) CheckUnknownNames(sel []identity.Selector, name string, c secret.Capability) error {
	return s.checkPossibleEntries(sel, s.possibleEntries(sel), name, c)
}

// possibleEntries returns the entries that may give a process further IDs, if one of its names is unknown.
func (s *Service) possibleEntries(sel []identity.Selector) []*identity.Entry {
	if !slices.ContainsFunc(sel, identity.Selector.IsUnknown) {
		return nil
	}
	return slices.DeleteFunc(s.cfg.State.MatchUnknownNames(sel), func(e *identity.Entry) bool {
		return e.Expired(s.cfg.Now())
	})
}

// checkPossibleEntries refuses if one of the entries may give the process an ID that a policy denies.
func (s *Service) checkPossibleEntries(sel []identity.Selector, entries []*identity.Entry, name string,
	c secret.Capability) error {
	for _, e := range entries {
		known := slices.DeleteFunc(slices.Concat(e.Selectors, sel), identity.Selector.IsUnknown)
		denies := func(policy *secret.Policy) bool {
			return policy.Deny && slices.Contains(policy.Can, c) && secret.Covers(policy.Prefix, name) &&
				identity.MayGive(e.SPIFFEID, known, policy.ID)
		}

		policies, complete := s.cfg.State.SecretPoliciesOverlapping(name, patternOf(e, known), maxCompared)
		if !complete || slices.ContainsFunc(policies, denies) {
			unknown, advice := "the name of its user or group is unknown", "Check the machine's connection to its "+
				"directory, or add the user and its groups to /etc/passwd and /etc/group"
			if slices.Contains(sel, identity.OmittedGroups) {
				unknown, advice = "its agent cannot report all its groups", "The agent's log has the cause"
			}
			return fmt.Errorf("%w: the process may not %s %s, because %s, and entry %s may give it a SPIFFE ID that "+
				"is denied. %s", identity.RefusedNoPolicy, c, name, unknown, e.ID, advice)
		}
	}
	return nil
}

// patternOf returns a pattern that matches every ID that an entry can give a process with these selectors.
func patternOf(e *identity.Entry, known []identity.Selector) identity.Pattern {
	glob, _ := identity.GlobOf(e.SPIFFEID, known) // a stored entry's template is valid
	if fixed, _, isOpen := strings.Cut(glob, "*"); isOpen {
		return identity.Pattern(fixed[:strings.LastIndex(fixed, "/")+1] + "*")
	}
	return identity.Pattern(glob)
}

// mayDenyByName reports whether an entry, which may be nil, can decide the secrets of a process that it does not match.
// That process's SVIDs stay the same when the entry changes, so nothing else would make its agent ask again.
func (s *Service) mayDenyByName(e *identity.Entry) bool {
	if e == nil || !e.NeedsWhatMayBeUnknown() {
		return false
	}
	policies, complete := s.cfg.State.SecretPoliciesOverlapping(secret.Root, patternOf(e, e.Selectors), maxCompared)
	return !complete || slices.ContainsFunc(policies, func(p *secret.Policy) bool { return p.Deny })
}

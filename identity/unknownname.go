package identity

import (
	"slices"
	"strings"
)

// UnknownName is the value that an agent gives a selector for a user's or a group's name, as in unix:group:?, if the
// machine's name service has no name for the number or does not answer. The name service cannot tell a number without a
// name from a directory that is down, so the process may have any name. No ID can contain this value.
const UnknownName = "?"

// OmittedGroups is the selector of a process whose supplementary groups the agent cannot all report. The process may
// have any further group, by name or by number. The mark has the form of a name, because an earlier member rejects a
// group ID that is not a number.
const OmittedGroups Selector = SelectorExtraGroup + ":(omitted)"

// MayBeUnknown reports whether a process can lack the selector only because its agent could not find or report it.
func (s Selector) MayBeUnknown() bool {
	name := s.Name()
	return name == "unix:user" || name == "unix:group" || name == SelectorExtraGroup || name == SelectorExtraGID
}

// IsUnknown reports whether the selector is a mark for what the agent could not find or report.
func (s Selector) IsUnknown() bool {
	isUnknownName := strings.HasSuffix(string(s), UnknownName) && s.MayBeUnknown() && s.Value() == UnknownName
	return isUnknownName || s == OmittedGroups
}

// MayStandFor reports whether a process with this selector may have the other one.
func (s Selector) MayStandFor(other Selector) bool {
	if s == OmittedGroups && other.Name() == SelectorExtraGID {
		return true
	}
	return s == other || (s.IsUnknown() && s.Name() == other.Name())
}

// NeedsWhatMayBeUnknown reports whether the entry has a selector that may be unknown, or has one in its ID.
func (e *Entry) NeedsWhatMayBeUnknown() bool {
	return slices.ContainsFunc(e.Selectors, Selector.MayBeUnknown) ||
		strings.Contains(e.SPIFFEID, "{unix:user}") || strings.Contains(e.SPIFFEID, "{unix:group}")
}

package identity

import (
	"slices"
	"strings"
)

// UnknownName is the value that an agent gives a selector for a user's or a group's name, as in unix:group:?, if the
// machine's name service has no name for the number or does not answer. The name service cannot tell a number without a
// name from a directory that is down, so the process may have any name. No ID can contain this value.
const UnknownName = "?"

// IsAccountName reports whether the selector has the name of a user or a group.
func (s Selector) IsAccountName() bool {
	name := s.Name()
	return name == "unix:user" || name == "unix:group" || name == SelectorExtraGroup
}

// IsUnknownName reports whether the selector stands for a name that the agent could not find.
func (s Selector) IsUnknownName() bool {
	return strings.HasSuffix(string(s), UnknownName) && s.IsAccountName() && s.Value() == UnknownName
}

// NeedsAccountName reports whether the entry selects on the name of a user or a group, or has one in its ID.
func (e *Entry) NeedsAccountName() bool {
	return slices.ContainsFunc(e.Selectors, Selector.IsAccountName) ||
		strings.Contains(e.SPIFFEID, "{unix:user}") || strings.Contains(e.SPIFFEID, "{unix:group}")
}

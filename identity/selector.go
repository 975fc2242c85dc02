package identity

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"
)

// Selector is one attested property, "type:name:value", such as "k8s:ns:prod" or "unix:uid:1000".
type Selector string

// Withdrawn is a selector that no workload has, because the API server chooses the UIDs of pods. The controller adds it
// to an entry that must give nothing, but must remain on record.
const Withdrawn Selector = "k8s:pod-uid:withdrawn"

// selectorProven reports whether a selector name is known, and whether it is proven by a verified token, the API server
// or the node's attestation. The other selectors are only asserted by an agent.
func selectorProven(name string) (proven, known bool) {
	switch name {
	case "k8s:cluster", "k8s:ns", "k8s:sa", "k8s:pod-name", "k8s:pod-uid", "k8s:node-name",
		"agent:id", "agent:kind", "agent:kube-cluster", "agent:kube-node", "agent:x509-cn",
		SelectorProvider, SelectorClaim,
		SelectorPodLabel, SelectorPodLabelKey, SelectorNSLabel, SelectorNSLabelKey, SelectorPodOwner:
		return true, true
	case "unix:uid", "unix:gid", "unix:user", "unix:group", "unix:path", "unix:sha256", "systemd:unit":
		return false, true
	case SelectorContainerName, SelectorContainerImage:
		return true, true
	case SelectorDockerLabel, SelectorDockerImage, SelectorDockerDigest, SelectorExtraGID, SelectorExtraGroup:
		return false, true
	}
	known = slices.Contains(machineSelectors, name)
	return known, known
}

// SelectorNames are the known "type:name" pairs, for error messages and completion.
func SelectorNames() []string {
	return slices.Sorted(slices.Values(append(commonSelectorNames(), machineSelectors...)))
}

func commonSelectorNames() []string {
	return []string{"agent:id", "agent:kind", "agent:kube-cluster", "agent:kube-node", "agent:x509-cn",
		SelectorDockerDigest, SelectorDockerImage, SelectorDockerLabel,
		SelectorClaim, SelectorProvider,
		"k8s:cluster", SelectorContainerImage, SelectorContainerName,
		"k8s:node-name", "k8s:ns", SelectorNSLabel, SelectorNSLabelKey, SelectorPodLabel, SelectorPodLabelKey,
		"k8s:pod-name", SelectorPodOwner, "k8s:pod-uid", "k8s:sa",
		"systemd:unit", "unix:gid", "unix:group", "unix:path", "unix:sha256", SelectorExtraGID, SelectorExtraGroup,
		"unix:uid", "unix:user"}
}

// ParseSelector checks one selector. An unknown name is refused, because a misspelt selector would make an
// entry that never matches.
func ParseSelector(s string) (Selector, error) {
	if len(s) > MaxSelectorBytes {
		return "", fmt.Errorf("%w: the selector is too long (%d bytes, the limit is %d)",
			ErrInvalid, len(s), MaxSelectorBytes)
	}
	name, value, ok := Selector(s).cut()
	if !ok {
		return "", fmt.Errorf("%w: selector %q must have the form type:name:value, such as k8s:ns:default",
			ErrInvalid, s)
	}
	if _, known := selectorProven(name); !known {
		return "", fmt.Errorf("%w: selector %q has the unknown kind %q. %s", ErrInvalid, s, name, selectorChoices(name))
	}
	if value == "" {
		return "", fmt.Errorf("%w: selector %q has no value", ErrInvalid, s)
	}
	if !utf8.ValidString(value) || strings.ContainsFunc(value, func(r rune) bool { return r < 0x20 || r == 0x7f }) {
		return "", fmt.Errorf("%w: selector %q: the value has control characters or is not UTF-8", ErrInvalid, s)
	}
	if err := cmp.Or(checkFact(name, value), checkProviderSelector(name, value),
		checkContainerOrGroup(name, value)); err != nil {
		return "", fmt.Errorf("selector %q: %w", s, err)
	}
	if err := checkMachineSelector(name, value); err != nil {
		return "", fmt.Errorf("selector %q: %w", s, err)
	}
	return Selector(s), nil
}

func (s Selector) cut() (name, value string, ok bool) {
	i := strings.IndexByte(string(s), ':')
	if i < 0 {
		return "", "", false
	}
	j := strings.IndexByte(string(s[i+1:]), ':')
	if j < 0 {
		return "", "", false
	}
	return string(s[:i+1+j]), string(s[i+j+2:]), true
}

// Name is the "type:name" part, Value the rest.
func (s Selector) Name() string  { n, _, _ := s.cut(); return n }
func (s Selector) Value() string { _, v, _ := s.cut(); return v }

// Proven reports whether a selector of this name is verified, and not only asserted by an agent.
func (s Selector) Proven() bool { p, _ := selectorProven(s.Name()); return p }

// ParseSelectors checks, sorts and removes duplicates.
func ParseSelectors(in []string) ([]Selector, error) {
	if len(in) > MaxSelectors {
		return nil, fmt.Errorf("%w: too many selectors (%d, the limit is %d)", ErrInvalid, len(in), MaxSelectors)
	}
	out := make([]Selector, 0, len(in))
	for _, s := range in {
		sel, err := ParseSelector(s)
		if err != nil {
			return nil, err
		}
		out = append(out, sel)
	}
	return SortSelectors(out), nil
}

// SortSelectors sorts in place and drops duplicates.
func SortSelectors(s []Selector) []Selector {
	slices.Sort(s)
	return slices.Compact(s)
}

// Subset reports whether every selector of a is in b. Both must be sorted.
func Subset(a, b []Selector) bool {
	if len(a) > len(b) {
		return false
	}
	j := 0
	for _, s := range a {
		for j < len(b) && b[j] < s {
			j++
		}
		if j == len(b) || b[j] != s {
			return false
		}
		j++
	}
	return true
}

// selectorChoices lists the kinds that have the type of an unknown kind, or the types if that is unknown too.
func selectorChoices(unknown string) string {
	wanted, _, _ := strings.Cut(unknown, ":")
	var kinds, types []string
	for _, name := range SelectorNames() {
		prefix, _, _ := strings.Cut(name, ":")
		types = append(types, prefix)
		if prefix == wanted {
			kinds = append(kinds, name)
		}
	}
	if len(kinds) == 0 {
		return "A selector must start with one of these types: " + strings.Join(slices.Compact(types), ", ")
	}
	return fmt.Sprintf("The supported %s kinds are %s", wanted, strings.Join(kinds, ", "))
}

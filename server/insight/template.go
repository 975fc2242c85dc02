package insight

import (
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

func isTemplate(id string) bool { return strings.IndexByte(id, '{') >= 0 }

// mayGive reports whether some workload with these selectors expands a valid template to the ID. A placeholder that the
// selectors do not fix stands for any part of a path segment, also where it occurs twice.
func mayGive(template string, sel []identity.Selector, id string) bool {
	for template != "" || id != "" {
		var pattern, segment string
		var more, further bool
		pattern, template, more = strings.Cut(template, "/")
		segment, id, further = strings.Cut(id, "/")
		if more != further || !segmentMatches(pattern, sel, segment) {
			return false
		}
	}
	return true
}

// segmentMatches takes each literal part as early as possible, so it never has to go back.
func segmentMatches(pattern string, sel []identity.Selector, segment string) bool {
	open := false // a placeholder precedes the literal, and has had its first character
	for literal := ""; ; {
		text, rest, placeholder := strings.Cut(pattern, "{")
		name, rest, _ := strings.Cut(rest, "}")
		literal, pattern = literal+text, rest
		if !placeholder {
			return segment == literal || open && strings.HasSuffix(segment, literal)
		}
		if i := slices.IndexFunc(sel, func(s identity.Selector) bool { return s.Name() == name }); i >= 0 {
			literal += sel[i].Value()
			continue
		}
		before, after, found := strings.Cut(segment, literal)
		if !found || before != "" && !open || after == "" {
			return false
		}
		segment, literal, open = after[1:], "", true
	}
}

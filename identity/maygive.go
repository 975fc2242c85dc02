package identity

import (
	"path"
	"slices"
	"strings"
)

// MayGive reports whether an entry can give an ID of the pattern. It takes a placeholder for any text within a segment,
// unless one of the selectors fixes its value.
func MayGive(template string, sel []Selector, p Pattern) bool {
	glob, ok := GlobOf(template, sel)
	if !ok {
		return false // no such entry is stored
	}
	base, below := strings.CutSuffix(string(p), "/*")
	globs, segments := strings.Split(glob, "/"), strings.Split(base, "/")
	if below && len(globs) <= len(segments) || !below && len(globs) != len(segments) {
		return false
	}
	for i, segment := range segments {
		if ok, err := path.Match(globs[i], segment); !ok && err == nil {
			return false
		}
	}
	return true
}

// GlobOf replaces each placeholder of a template with the value that a selector fixes, or else with a star. ok is false
// for a malformed template.
func GlobOf(template string, sel []Selector) (glob string, ok bool) {
	t, err := ParseTemplate(template)
	if err != nil {
		return "", false
	}
	for _, name := range t.Names() {
		value := "*"
		if i := slices.IndexFunc(sel, func(x Selector) bool { return x.Name() == name }); i >= 0 {
			value = sel[i].Value()
		}
		template = strings.ReplaceAll(template, "{"+name+"}", value)
	}
	return template, true
}

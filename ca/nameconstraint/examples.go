package nameconstraint

import (
	"regexp"
	"slices"
	"strings"
)

var placeholder = regexp.MustCompile(`\{[^{}]*\}`)

// Examples returns a template's value outside of all domains, and then its value inside each domain that it can reach.
func Examples(template string, domains []string) []string {
	const hole, filler = "\x00", "any"
	pattern := placeholder.ReplaceAllString(template, hole)
	if pattern == template {
		return []string{template}
	}

	values := []string{strings.ReplaceAll(pattern, hole, filler)}
	for _, domain := range domains {
		labels, wanted := strings.Split(pattern, "."), strings.Split(strings.TrimPrefix(domain, "."), ".")
		for i := len(labels) - 1; i >= 0 && len(wanted) > 0; i-- {
			last := len(wanted) - 1
			before, after, open := strings.Cut(labels[i], hole)
			after = after[strings.LastIndex(after, hole)+1:]
			switch {
			case open && i == 0 && after == "": // a placeholder can hold dots, as a host's name does
				labels[i] += "." + strings.Join(wanted, ".")
			case open && strings.HasPrefix(wanted[last], before) && strings.HasSuffix(wanted[last], after):
				labels[i] = wanted[last]
			}
			wanted = wanted[:last]
		}
		if value := strings.ReplaceAll(strings.Join(labels, "."), hole, filler); !slices.Contains(values, value) {
			values = append(values, value)
		}
	}
	return values
}

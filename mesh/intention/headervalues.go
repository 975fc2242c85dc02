package intention

import (
	"slices"

	"countersign.io/countersign/identity"
)

// A header's value may be a shared secret, whatever the header is called. So the audit log gets neither the value nor
// its digest, from which a short value could be guessed. That also holds for warnings, because a refusal quotes them.

// HideHeaderValues returns a copy of the matches with a placeholder for each value, and whether there was a value. The
// placeholder is not empty, because an empty value matches every value.
func HideHeaderValues(matches []identity.HTTPMatch) (_ []identity.HTTPMatch, hidden bool) {
	matches = slices.Clone(matches)
	for i := range matches {
		headers := slices.Clone(matches[i].Headers)
		for j := range headers {
			if headers[j].Value != "" {
				headers[j].Value, hidden = "[redacted]", true
			}
		}
		matches[i].Headers = headers
	}
	return matches, hidden
}

// ChangedHeaders returns the sorted names of the headers for which both rules have values, but not the same ones.
// HideHeaderValues hides that difference.
func ChangedHeaders(old, next *identity.Intention) (names []string) {
	before := headerValues(old)
	for name, values := range headerValues(next) {
		if before[name] != nil && !slices.Equal(before[name], values) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

func headerValues(r *identity.Intention) map[string][]string {
	values := map[string][]string{}
	for _, m := range r.HTTP {
		for _, h := range m.Headers {
			if h.Value != "" {
				values[h.Name] = append(values[h.Name], h.Value)
			}
		}
	}
	return values
}

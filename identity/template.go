package identity

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// Template is a SPIFFE ID or DNS name with placeholders {type:name}, filled from the workload's selectors:
// spiffe://example.org/ns/{k8s:ns}/sa/{k8s:sa}. A placeholder's value cannot add a path segment.
type Template struct {
	parts []part
}

type part struct{ literal, name string } // one of the two

// ParseTemplate splits a template and checks its placeholders' names.
func ParseTemplate(s string) (Template, error) {
	var t Template
	if len(s) > 2048 {
		return t, fmt.Errorf("%w: the template is too long (%d bytes, the limit is 2048)", ErrInvalid, len(s))
	}
	t.parts = make([]part, 0, 2*strings.Count(s, "{")+1)
	for rest := s; rest != ""; {
		open := strings.IndexByte(rest, '{')
		if open < 0 {
			open = len(rest)
		}
		if lit := rest[:open]; lit != "" {
			if strings.IndexByte(lit, '}') >= 0 {
				return Template{}, fmt.Errorf("%w: template %q has a } without a matching {", ErrInvalid, s)
			}
			t.parts = append(t.parts, part{literal: lit})
		}
		if open == len(rest) {
			break
		}
		end := strings.IndexByte(rest[open:], '}')
		if end < 0 {
			return Template{}, fmt.Errorf("%w: template %q has a { without a matching }", ErrInvalid, s)
		}
		name := rest[open+1 : open+end]
		if claim, ok := strings.CutPrefix(name+":", SelectorClaim+":"); ok {
			if err := checkClaimName(strings.TrimSuffix(claim, ":")); err != nil {
				return Template{}, fmt.Errorf("template %q has an invalid {%s:NAME} placeholder: %w",
					s, SelectorClaim, err)
			}
		} else if _, known := selectorProven(name); !known || noPlaceholder(name) {
			names := slices.DeleteFunc(SelectorNames(), noPlaceholder)
			return Template{}, fmt.Errorf("%w: template %q has the unknown placeholder {%s}. The supported "+
				"placeholders are %s",
				ErrInvalid, s, name, strings.Join(names, ", "))
		}
		t.parts = append(t.parts, part{name: name})
		rest = rest[open+end+1:]
	}
	return t, nil
}

// noPlaceholder reports whether a known selector cannot fill a template, because a workload may have several values of
// it or may choose its value.
func noPlaceholder(name string) bool {
	return slices.Contains(factNames(), name) || ofContainerOrGroup(name)
}

// Names are the placeholders in order.
func (t Template) Names() []string {
	var out []string
	for _, p := range t.parts {
		if p.name != "" {
			out = append(out, p.name)
		}
	}
	return out
}

// String is the template as written.
func (t Template) String() string {
	var b strings.Builder
	for _, p := range t.parts {
		b.WriteString(p.literal)
		if p.name != "" {
			b.WriteString("{" + p.name + "}")
		}
	}
	return b.String()
}

// Expand fills the placeholders. A placeholder whose selector is missing or ambiguous, or whose value is not
// one path segment ([a-zA-Z0-9.-_], SPIFFE-ID section 2.2), is an error.
func (t Template) Expand(sel []Selector) (string, error) {
	text, unfilled := t.Fill(sel, "")
	if unfilled == "" {
		return text, nil
	}

	value, n := valueIn(sel, unfilled)
	if n != 1 {
		return "", fmt.Errorf("%w: cannot fill in template %q, because the workload has %d values for {%s} "+
			"instead of exactly one", ErrInvalid, t, n, unfilled)
	}
	return "", fmt.Errorf("%w: cannot fill in template %q, because {%s} is %q, which is not valid in a SPIFFE ID: %v",
		ErrInvalid, t, unfilled, value, spiffeid.ValidatePathSegment(value))
}

// Fill is Expand for selectors that may be only some of a workload's. Where Expand would fail, it writes unknown, and
// it returns the name of the first such placeholder.
func (t Template) Fill(sel []Selector, unknown string) (text, unfilled string) {
	texts := make([]string, 0, 8)
	for _, p := range t.parts {
		if p.name == "" {
			texts = append(texts, p.literal)
		} else if value, n := valueIn(sel, p.name); n == 1 && spiffeid.ValidatePathSegment(value) == nil {
			texts = append(texts, value)
		} else {
			texts, unfilled = append(texts, unknown), cmp.Or(unfilled, p.name)
		}
	}
	return strings.Join(texts, ""), unfilled
}

// valueIn returns a placeholder's last value among the selectors, and how many values they have for it.
func valueIn(sel []Selector, placeholder string) (value string, n int) {
	for _, s := range sel {
		if name, v := s.placeholder(); name == placeholder {
			value, n = v, n+1
		}
	}
	return value, n
}

// ExpandID fills an ID template and checks the result: a valid SPIFFE ID of the trust domain with a path,
// outside the reserved part.
func (t Template) ExpandID(td spiffeid.TrustDomain, sel []Selector) (spiffeid.ID, error) {
	s, err := t.Expand(sel)
	if err != nil {
		return spiffeid.ID{}, err
	}
	return ParseWorkloadID(td, s)
}

// ParseWorkloadID accepts the SPIFFE IDs that a workload of the trust domain may have.
func ParseWorkloadID(td spiffeid.TrustDomain, s string) (spiffeid.ID, error) {
	if len(s) > 2048 { // SPIFFE-ID section 2.3
		return spiffeid.ID{}, fmt.Errorf("%w: the SPIFFE ID is too long (%d bytes, the limit is 2048)",
			ErrInvalid, len(s))
	}
	id, err := spiffeid.FromString(s)
	switch {
	case err != nil && !strings.Contains(s, "://"):
		return spiffeid.ID{}, fmt.Errorf("%w: SPIFFE ID %q: %v. Use the full ID, such as %s/web",
			ErrInvalid, s, err, td.IDString())
	case err != nil:
		return spiffeid.ID{}, fmt.Errorf("%w: SPIFFE ID %q: %v", ErrInvalid, s, err)
	case id.TrustDomain() != td:
		return spiffeid.ID{}, fmt.Errorf("%w: SPIFFE ID %q is not in trust domain %q", ErrInvalid, s, td.Name())
	case id.Path() == "":
		return spiffeid.ID{}, fmt.Errorf("%w: SPIFFE ID %q has no path. A workload's ID needs a path, such as /web "+
			"(X509-SVID section 3.1)",
			ErrInvalid, s)
	case id.Path() == "/"+ReservedPath || strings.HasPrefix(id.Path(), "/"+ReservedPath+"/"):
		return spiffeid.ID{}, fmt.Errorf("%w: SPIFFE ID %q is under /%s, which is reserved for Countersign itself. "+
			"Choose another path",
			ErrInvalid, s, ReservedPath)
	}
	return id, nil
}

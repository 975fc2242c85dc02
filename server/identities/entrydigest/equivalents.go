package entrydigest

import (
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

// A digest covers an entry's templates, but a workload holds what they render. For example, /ns/{k8s:ns}/sa/{k8s:sa}
// and /ns/shop/sa/web are the same ID for one pod. The entry behind a reported digest may be long gone, so a member
// works backwards, from the rendered ID to the templates that give it.

// maxTemplates bounds the templates that are tried for one ID. One that is missed only makes a change count as strict.
const maxTemplates = 32

// Equivalents returns the digests of entries that give a workload with these selectors the same ID, names and rights as
// e does. They have one of the given values of KeepDefault. Their DNS names and common name are those of e, either as
// written or as rendered.
func Equivalents(e *identity.Entry, sel []identity.Selector, keepDefaults []string) []Digest {
	templates := templatesOf(RenderID(e, sel), sel)
	if !slices.Contains(templates, e.SPIFFEID) {
		templates = append(templates, e.SPIFFEID)
	}

	variants := []identity.Entry{*e}
	rendered := *e
	rendered.CommonName, rendered.DNSNames = render(e.CommonName, sel), nil
	for _, name := range e.DNSNames {
		rendered.DNSNames = append(rendered.DNSNames, render(name, sel))
	}
	if rendered.CommonName != e.CommonName || !slices.Equal(rendered.DNSNames, e.DNSNames) {
		variants = append(variants, rendered)
	}

	var digests []Digest
	for _, variant := range variants {
		for _, template := range templates {
			for _, keep := range keepDefaults {
				variant.SPIFFEID, variant.KeepDefault = template, keep
				digests = append(digests, Of(&variant))
			}
		}
	}
	return digests
}

// RenderID returns the SPIFFE ID that an entry gives a workload with these selectors.
func RenderID(e *identity.Entry, sel []identity.Selector) string { return render(e.SPIFFEID, sel) }

// render returns the template itself if it cannot be filled in. That equals no rendered text.
func render(template string, sel []identity.Selector) string {
	parsed, err := identity.ParseTemplate(template)
	if err != nil {
		return template
	}
	text, err := parsed.Expand(sel)
	if err != nil {
		return template
	}
	return text
}

// templatesOf returns an ID, and the templates that have placeholders in place of whole words of its path.
func templatesOf(id string, sel []identity.Selector) []string {
	_, afterScheme, _ := strings.Cut(id, "://")
	_, path, _ := strings.Cut(afterScheme, "/")

	var templates []string
	// extend continues a template that covers the ID up to the index from.
	var extend func(template string, from int)
	extend = func(template string, from int) {
		templates = append(templates, template+id[from:])
		for at := max(from, len(id)-len(path)); at < len(id); at++ {
			if isAlphanumeric(id[at-1]) {
				continue
			}
			for _, s := range sel {
				// A value that fits into an ID has no colon, so all before the last one is the placeholder's name.
				colon := strings.LastIndexByte(string(s), ':')
				value := string(s[colon+1:])
				if colon > 0 && beginsWithWord(id[at:], value) && len(templates) < maxTemplates {
					extend(template+id[from:at]+"{"+string(s[:colon])+"}", at+len(value))
				}
			}
		}
	}
	extend("", 0)
	return templates
}

func beginsWithWord(text, word string) bool {
	rest, ok := strings.CutPrefix(text, word)
	return ok && word != "" && (rest == "" || !isAlphanumeric(rest[0]))
}

func isAlphanumeric(b byte) bool {
	return ('a' <= b && b <= 'z') || ('A' <= b && b <= 'Z') || ('0' <= b && b <= '9')
}

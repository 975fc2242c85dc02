// Package secrettemplate puts secrets into a text, such as a configuration file, for countersign-agent exec and the CSI
// volume. A template has placeholders and nothing else. docs/secrets/templates.md describes them.
package secrettemplate

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
	"unicode/utf8"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// The limits of a rendered text.
const (
	MaxFile     = 1 << 20   // no more of a withdrawn file is overwritten
	MaxVariable = 120 << 10 // Linux allows 128 KiB, including the name
)

// The limits of a template's text, and of a field's name.
const (
	MaxBytes        = 64 << 10
	MaxFieldBytes   = 1024
	maxPlaceholders = 64
)

const example = "${countersign:shop/db#password|json}"

// opening has the product's name, because shells, Spring and Kafka each give ${secret:...} a meaning of their own.
var opening = regexp.MustCompile(`\$\{[ \t]*countersign:`)

// Template is a parsed template.
type Template struct {
	Key          string // the name of its file or variable
	Placeholders []*Placeholder
	tail         string // the text after the last placeholder

	// Share bounds each encoded value. The placeholders share the room equally, so that whether a version fits does not
	// depend on other secrets. The agent can then judge it alone, and let the workload keep its last good version.
	Share int
}

// Placeholder stands for a secret, or for one of its fields.
type Placeholder struct {
	Template    *Template
	Name, Field string
	Encoding    string
	Key         string // of its value; it begins with a dot, unlike any key that a user can choose
	Line        int
	before      string // the text since the previous placeholder
}

// Parse reads the template of the file or variable that is named key. The limit is MaxFile or MaxVariable. The error
// wraps identity.ErrInvalid.
func Parse(key, text string, limit int) (*Template, error) {
	if len(text) > MaxBytes {
		return nil, fmt.Errorf("%w: the template is too large (%d bytes, the limit is %d)",
			identity.ErrInvalid, len(text), MaxBytes)
	}
	if before, _, found := strings.Cut(text, "\x00"); found {
		return nil, fmt.Errorf("%w: line %d: the template has a NUL byte. Save it as UTF-8 text, not as UTF-16",
			identity.ErrInvalid, 1+strings.Count(before, "\n"))
	}
	t, line := &Template{Key: key}, 1
	left := "" // the text up to the placeholder, with a letter in place of each earlier one
	for at := opening.FindStringIndex(text); at != nil; at = opening.FindStringIndex(text) {
		line += strings.Count(text[:at[0]], "\n")
		if len(t.Placeholders) == maxPlaceholders {
			return nil, fmt.Errorf("%w: line %d: the template has too many placeholders (the limit is %d)",
				identity.ErrInvalid, line, maxPlaceholders)
		}
		p, rest, err := parsePlaceholder(text[:at[0]], text[at[1]:])
		if err == nil {
			left += p.before
			err = checkPosition(key, p.Encoding, left, rest)
			left += "x"
		}
		if err != nil {
			return nil, fmt.Errorf("%w: line %d: %w", identity.ErrInvalid, line, err)
		}
		if (p.Encoding == JSON || p.Encoding == YAML) && hasExtension(key, rubyExtensions) {
			p.Encoding = rubyJSON
		}
		p.Template, p.Line, p.Key = t, line, fmt.Sprintf(".%s.%d", key, len(t.Placeholders))
		t.Placeholders = append(t.Placeholders, &p)
		limit -= len(p.before)
		text = rest
	}
	if len(t.Placeholders) == 0 {
		return nil, fmt.Errorf("%w: the template has no placeholder such as %s. Check that no shell or deployment "+
			"tool has replaced the placeholders", identity.ErrInvalid, example)
	}
	t.tail, t.Share = text, (limit-len(text))/len(t.Placeholders)
	return t, nil
}

// parsePlaceholder takes the texts on both sides of a placeholder's opening. Its errors quote neither, because a
// configuration file may still have a password in it.
func parsePlaceholder(before, after string) (p Placeholder, rest string, err error) {
	body, rest, closed := strings.Cut(after, "}")
	if !closed || strings.ContainsAny(body, "\r\n{") {
		return p, "", errors.New("the placeholder has no closing brace. Write it like " + example)
	}
	selector, encoding, _ := strings.Cut(body, "|")
	p.before, p.Encoding = before, strings.TrimSpace(encoding)
	if !isEncoding(p.Encoding) {
		return p, "", errors.New("the placeholder's encoding is missing or unknown. End it with one of |json, |yaml, " +
			"|xml, |properties, |shell, |url, |base64 or |raw, as in " + example)
	}
	var hasField bool
	p.Name, p.Field, hasField = strings.Cut(strings.TrimSpace(selector), "#")
	if secret.CheckName(p.Name) != nil || (hasField && !IsField(p.Field)) {
		return p, "", errors.New("the placeholder has an invalid secret name or field. Write NAME or NAME#FIELD, as " +
			"in " + example)
	}
	return p, rest, nil
}

// IsField reports whether a text may follow the "#" after a secret's name, in a placeholder or anywhere else.
func IsField(field string) bool {
	return field != "" && len(field) <= MaxFieldBytes && utf8.ValidString(field) &&
		!strings.ContainsFunc(field, func(r rune) bool { return !identity.IsPrintable(r) })
}

// Render takes values by the keys of the placeholders. It returns nothing unless every placeholder has a usable one.
func (t *Template) Render(values map[string][]byte) (out []byte, complete bool) {
	for _, p := range t.Placeholders {
		value, held := values[p.Key]
		encoded, err := Encode(value, p.Encoding, t.Share)
		if !held || err != nil {
			return nil, false
		}
		out = append(out, p.before...)
		out = append(out, encoded...)
	}
	return append(out, t.tail...), true
}

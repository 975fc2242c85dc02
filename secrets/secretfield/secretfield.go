// Package secretfield reads the top-level fields of a secret whose value is a JSON object. People store such values
// from files, so it accepts a byte-order mark and UTF-16. Its errors quote no part of a value.
package secretfield

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"unicode/utf8"

	"countersign.io/countersign/internal/parse/textfile"
)

// ErrNoObject means that a value does not even look like a JSON object.
var ErrNoObject = errors.New("the secret's value is not a JSON object")

// Object has the JSON of each field.
type Object map[string]json.RawMessage

// Parse reads a value. The result shares no memory with it.
func Parse(value []byte) (Object, error) {
	var fields Object
	// Plain JSON is not decoded, so that a nested object keeps its line endings.
	if json.Unmarshal(value, &fields) == nil && fields != nil {
		return fields, nil
	}
	text, err := textfile.Decode(withMark(value))
	if err != nil {
		return nil, fmt.Errorf("the secret's value cannot be read as JSON: %w", err)
	}
	// An object below a comment or a heading gets the syntax error, which names the line to correct.
	hasObject := bytes.HasPrefix(bytes.TrimSpace(text), []byte("{")) ||
		(bytes.Contains(text, []byte("\n{")) && !json.Valid(text))
	if !hasObject {
		return nil, ErrNoObject
	}
	if err := json.Unmarshal(text, &fields); err != nil {
		if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
			text = text[:max(syntax.Offset-1, 0)]
		}
		return nil, fmt.Errorf("the secret's value is not valid JSON at line %d. Look for a comment, an extra comma "+
			"or a wrong quote, and store the corrected value", 1+bytes.Count(text, []byte("\n")))
	}
	return fields, nil
}

// withMark adds the byte-order mark to UTF-16 that lacks one. A stored secret cannot be saved again like a file, and
// workloads rely on its fields. JSON begins with two ASCII characters, which show the byte order (RFC 4627, section 3).
func withMark(value []byte) []byte {
	ascii := func(c byte) bool { return c >= '\t' && c < utf8.RuneSelf }
	switch {
	case len(value) < 4:
	case ascii(value[0]) && value[1] == 0 && ascii(value[2]) && value[3] == 0:
		return slices.Concat([]byte("\xff\xfe"), value)
	case value[0] == 0 && ascii(value[1]) && value[2] == 0 && ascii(value[3]):
		return slices.Concat([]byte("\xfe\xff"), value)
	}
	return value
}

// Has reports whether a field exists and is not null.
func (o Object) Has(name string) bool { return o[name] != nil && string(o[name]) != "null" }

// Value returns the text of a string, and the JSON of any other field.
func (o Object) Value(name string) ([]byte, error) {
	raw := o[name]
	if !bytes.HasPrefix(raw, []byte(`"`)) {
		return raw, nil
	}
	var text string
	// Package json would silently replace the bytes of another encoding, and so change a password.
	if !utf8.Valid(raw) || json.Unmarshal(raw, &text) != nil {
		return nil, errors.New("the field is not UTF-8 text. Save the secret's file as UTF-8, and store it again")
	}
	return []byte(text), nil
}

func (o Object) canSelect(name string) bool {
	_, err := o.Value(name)
	return o.Has(name) && err == nil
}

// Lost returns the sorted names of the fields that can be selected in the previous value, but not in the next.
func Lost(previous, next []byte) (names []string) {
	// A value that cannot be parsed has no fields.
	before, _ := Parse(previous)
	after, _ := Parse(next)
	for name := range before {
		if before.canSelect(name) && !after.canSelect(name) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

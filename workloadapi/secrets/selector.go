package secrets

import (
	"encoding/json"
	"fmt"
	"net/url"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/secrets/secrettemplate"
	"countersign.io/countersign/secret"
)

// Selector names a secret's value, or a top-level field of a value that is a JSON object.
type Selector struct{ Name, Field string }

// ParseSelector reads NAME or NAME#FIELD.
func ParseSelector(s string) (Selector, error) {
	name, field, has := strings.Cut(s, "#")
	if err := secret.CheckName(name); err != nil {
		return Selector{}, err
	}
	if has && !secrettemplate.IsField(field) {
		return Selector{}, fmt.Errorf("%w: the field name after %s# must be 1 to %d bytes of printable text. "+
			"Percent-encode other characters", identity.ErrInvalid, name, secrettemplate.MaxFieldBytes)
	}
	return Selector{name, field}, nil
}

func (s Selector) String() string {
	if s.Field == "" {
		return s.Name
	}
	return s.Name + "#" + s.Field
}

// Pick returns the selected part of a value: a string's text, and the JSON of any other field. If no field has
// the name as written, it is percent-decoded, because "=" and "," end a selector in flags and volume attributes.
func (s Selector) Pick(value []byte) ([]byte, error) {
	if s.Field == "" {
		return value, nil
	}
	var fields map[string]json.RawMessage
	if json.Unmarshal(value, &fields) != nil || fields == nil { // the parser's error would quote the value
		return nil, fmt.Errorf("%w: cannot select %s, because the secret's value is not a JSON object. Remove #%s",
			identity.ErrNotFound, s, s.Field)
	}
	raw := fields[s.Field]
	if decoded, err := url.PathUnescape(s.Field); raw == nil && err == nil {
		raw = fields[decoded]
	}
	if raw == nil || string(raw) == "null" {
		return nil, fmt.Errorf("%w: cannot select %s, because the secret's value has no such field",
			identity.ErrNotFound, s)
	}
	var text string
	if json.Unmarshal(raw, &text) == nil {
		return []byte(text), nil
	}
	return raw, nil
}

package secrets

import (
	"encoding/json"
	"fmt"
	"regexp"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secret"
)

var isFieldForm = regexp.MustCompile(`^[A-Za-z0-9._-]+$`)

// Selector names a secret's value, or a top-level field of a value that is a JSON object.
type Selector struct{ Name, Field string }

// ParseSelector reads NAME or NAME#FIELD.
func ParseSelector(s string) (Selector, error) {
	name, field, has := strings.Cut(s, "#")
	if err := secret.CheckName(name); err != nil {
		return Selector{}, err
	}
	if has && (len(field) > 128 || !isFieldForm.MatchString(field)) {
		return Selector{}, fmt.Errorf("%w: the field after %s#: want 1 to 128 letters, digits, '.', '_' and '-'",
			identity.ErrInvalid, name)
	}
	return Selector{name, field}, nil
}

func (s Selector) String() string {
	if s.Field == "" {
		return s.Name
	}
	return s.Name + "#" + s.Field
}

// Pick returns the selected part of a value: a string's text, and the JSON of any other field.
func (s Selector) Pick(value []byte) ([]byte, error) {
	if s.Field == "" {
		return value, nil
	}
	var fields map[string]json.RawMessage
	if json.Unmarshal(value, &fields) != nil || fields == nil { // the parser's error would quote the value
		return nil, fmt.Errorf("%w: %s: the value is no JSON object: leave out #%s", identity.ErrNotFound, s, s.Field)
	}
	raw := fields[s.Field]
	if raw == nil || string(raw) == "null" {
		return nil, fmt.Errorf("%w: %s: the value has no such field", identity.ErrNotFound, s)
	}
	var text string
	if json.Unmarshal(raw, &text) == nil {
		return []byte(text), nil
	}
	return raw, nil
}

package secrets

import (
	"errors"
	"fmt"
	"net/url"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secretfield"
	"countersign.io/countersign/secrets/secrettemplate"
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
	fields, err := secretfield.Parse(value)
	if errors.Is(err, secretfield.ErrNoObject) {
		return nil, s.notSelected(fmt.Errorf("%w. Remove #%s", err, s.Field))
	} else if err != nil {
		return nil, s.notSelected(err)
	}
	name := s.Field
	if decoded, err := url.PathUnescape(name); fields[name] == nil && err == nil {
		name = decoded
	}
	if !fields.Has(name) {
		return nil, s.notSelected(errors.New("the secret's value has no such field"))
	}
	part, err := fields.Value(name)
	if err != nil {
		return nil, s.notSelected(err)
	}
	return part, nil
}

func (s Selector) notSelected(why error) error {
	return FieldError{fmt.Errorf("%w: cannot select %s, because %v", identity.ErrNotFound, s, why), s}
}

// FieldError says that a secret's value lacks the selected field. It wraps identity.ErrNotFound.
type FieldError struct {
	error
	Selector Selector
}

func (e FieldError) Unwrap() error { return e.error }

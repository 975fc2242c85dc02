package secrets

import (
	"fmt"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/secrettemplate"
)

// Our programs give a Set a template as an Item, whose Name is the template's kind and whose Field is its text. That
// adds nothing to the released API of this package.
//
// The Set holds each placeholder as an ordinary item, and renders when it is asked for its values. So a template has no
// state of its own, and follows the rules for single secrets. In a Folder each placeholder has a hidden file, from
// which the next agent can render again, because a member never sends a database password twice.

// add takes an item, or the placeholders of a template. A bad template stays an item with an invalid name, and so never
// gets a value.
func (s *Set) add(it Item) {
	t, err := secrettemplate.Parse(it.Name, it.Key, it.Field)
	if err != nil {
		s.items = append(s.items, it)
		return
	}
	s.templates = append(s.templates, t)
	for _, p := range t.Placeholders {
		s.items = append(s.items, Item{Selector{p.Name, p.Field}, p.Key})
	}
}

// keys lists the keys under which the Set can have a value.
func (s *Set) keys() (keys []string) {
	for _, t := range s.templates {
		keys = append(keys, t.Key)
	}
	for _, it := range s.items {
		keys = append(keys, it.Key)
	}
	return keys
}

// placeholderOf returns nil for a single secret.
func (s *Set) placeholderOf(it Item) (*secrettemplate.Template, *secrettemplate.Placeholder) {
	for _, t := range s.templates {
		for i, p := range t.Placeholders {
			if p.Key == it.Key {
				return t, &t.Placeholders[i]
			}
		}
	}
	return nil, nil
}

// use tells the agent what pick needs of a version, so that the Set can keep an earlier one.
func (s *Set) use(it Item) *secretv1.Use {
	use := &secretv1.Use{Name: it.Name, Field: it.Field}
	if t, p := s.placeholderOf(it); t != nil {
		use.Encoding, use.MaxBytes = p.Encoding, uint32(t.Share)
	}
	return use
}

// pick returns an item's part of a secret. For a placeholder it also checks that the template can use that part.
func (s *Set) pick(it Item, whole []byte) ([]byte, error) {
	value, err := it.Pick(whole)
	t, p := s.placeholderOf(it)
	if t == nil {
		return value, err
	}
	if err != nil {
		return nil, fmt.Errorf("template %s, line %d: %w", t.Key, p.Line, err)
	}
	if _, err := secrettemplate.Encode(value, p.Encoding, t.Share); err != nil {
		return nil, fmt.Errorf("%w: template %s, line %d: %w", identity.ErrInvalid, t.Key, p.Line, err)
	}
	return value, nil
}

package secrets

import (
	"fmt"
	"slices"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secrettemplate"
)

// The Set holds each placeholder as an ordinary item, and renders when it is asked for its values. So a template has no
// state of its own, and follows the rules for single secrets. In a Folder each placeholder has a hidden file, from
// which the next agent can render again, because a member never sends a database password twice.

// templates lists the templates that the items belong to.
func (s *Set) templates() (all []*secrettemplate.Template) {
	for _, it := range s.items {
		if p := it.Placeholder; p != nil && !slices.Contains(all, p.Template) {
			all = append(all, p.Template)
		}
	}
	return all
}

// keys lists the keys under which the Set can have a value.
func (s *Set) keys() (keys []string) {
	for _, t := range s.templates() {
		keys = append(keys, t.Key)
	}
	for _, it := range s.items {
		keys = append(keys, it.Key)
	}
	return keys
}

// use tells the agent what pickUsable needs of a version, so that the Set can keep an earlier one.
func (it Item) use() *secretv1.Use {
	use := &secretv1.Use{Name: it.Name, Field: it.Field}
	if p := it.Placeholder; p != nil {
		use.Encoding, use.MaxBytes = p.Encoding, uint32(p.Template.Share)
	}
	return use
}

// pickUsable returns the item's part of a secret. For a placeholder it also checks that the template can use that part.
func (it Item) pickUsable(whole []byte) ([]byte, error) {
	value, err := it.Pick(whole)
	p := it.Placeholder
	if p == nil {
		return value, err
	}
	if err != nil {
		return nil, fmt.Errorf("template %s, line %d: %w", p.Template.Key, p.Line, err)
	}
	if _, err := secrettemplate.Encode(value, p.Encoding, p.Template.Share); err != nil {
		return nil, fmt.Errorf("%w: template %s, line %d: %w", identity.ErrInvalid, p.Template.Key, p.Line, err)
	}
	return value, nil
}

package store

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// sealedField declares a field that holds a ciphertext or is empty. The ciphertext's additional data must be
// identity.SealedAD.
type sealedField[T any] struct {
	name  string // part of the additional data and of commands, so it never changes
	value func(*T) *[]byte
}

// SealedValues returns every ciphertext in the state, except the keys of secrets: see CountSecrets.
func (s *Store) SealedValues() []identity.SealedValue {
	s.mu.RLock()
	defer s.mu.RUnlock()
	var out []identity.SealedValue
	for _, r := range s.view.trusted().authorities { // they are not cached, and have their own additional data
		for _, v := range authorityTable.sealedValuesOf(r, s.td) {
			v.Name, v.AD = fmt.Sprintf("key of %s authority %s", r.Kind, r.ID), identity.AuthorityAD(s.td, r.Kind, r.ID)
			out = append(out, v)
		}
	}
	for _, tb := range tables {
		out = append(out, tb.sealedValues(s.view, s.td)...)
	}
	return out
}

// Reseal replaces one of SealedValues with another ciphertext of the same plaintext. It returns ErrNotFound if the
// record is gone, and ErrPrecondition if the value has changed or the new ciphertext's data key was dropped.
func (w *Writer) Reseal(ctx context.Context, old identity.SealedValue, ciphertext []byte) error {
	if old.Record == authorityTable.name { // the first release defined this command
		kind, id, _ := strings.Cut(old.Key, "/")
		return w.ResealAuthority(ctx, identity.AuthorityKind(kind), id, ciphertext, old.Revision)
	}
	typ := resealPrefix + old.Record
	if _, ok := handlerOf(typ); !ok {
		return fmt.Errorf("%w: cannot re-encrypt a record of kind %q, which has no encrypted fields. This is a bug "+
			"in the calling program",
			identity.ErrInvalid, old.Record)
	}
	sum := sha256.Sum256(old.Ciphertext)
	return w.do(ctx, typ, time.Time{}, resealFieldData{Key: old.Key, Field: old.Field, Old: sum[:], New: ciphertext})
}

type resealFieldData struct {
	Key   string `json:"key"`
	Field string `json:"field"`
	Old   []byte `json:"old_sha256"` // a hash, so that the log gains no ciphertext under a retired key
	New   []byte `json:"new"`
}

// applyReseal keeps the record's revision, because its contents stay the same.
func (tb *table[T]) applyReseal(a *applier, d *resealFieldData) (any, error) {
	i := slices.IndexFunc(tb.sealed, func(f sealedField[T]) bool { return f.name == d.Field })
	if i < 0 || len(d.New) == 0 {
		return nil, fmt.Errorf("%w: cannot re-encrypt the field %q of %s %s, because the internal request is invalid. "+
			"This is probably a bug in Countersign", identity.ErrInvalid, d.Field, tb.name, d.Key)
	}
	r, err := tb.get(a.state, d.Key)
	if err != nil {
		return nil, err
	}
	if r == nil {
		return nil, tb.notFound(d.Key)
	}
	value := tb.sealed[i].value(r)
	if sum := sha256.Sum256(*value); len(*value) == 0 || !bytes.Equal(sum[:], d.Old) {
		return nil, fmt.Errorf("%w: the %s of %s %s was changed by another request while it was being re-encrypted. "+
			"Try again", identity.ErrPrecondition, d.Field, tb.name, d.Key)
	}
	*value = d.New
	return nil, tb.save(a, r)
}

// sealedValues returns the ciphertexts of a cached table. The caller holds Store.mu.
func (tb *table[T]) sealedValues(v *view, td spiffeid.TrustDomain) (out []identity.SealedValue) {
	for _, row := range v.cached[tb.kind] {
		out = append(out, tb.sealedValuesOf(row.record.(*T), td)...)
	}
	return out
}

func (tb *table[T]) sealedValuesOf(r *T, td spiffeid.TrustDomain) (out []identity.SealedValue) {
	for _, f := range tb.sealed {
		if key, value := tb.key(r), *f.value(r); len(value) > 0 {
			out = append(out, identity.SealedValue{
				Record: tb.name, Key: key, Field: f.name, Revision: tb.revisionOf(r),
				Name:       fmt.Sprintf("%s of %s %s", f.name, tb.name, key),
				Ciphertext: value, AD: identity.SealedAD(td, tb.name, key, f.name),
			})
		}
	}
	return out
}

// checkNotSealedUnder refuses if a record needs the data key of one of the terms.
func (tb *table[T]) checkNotSealedUnder(t state, terms []uint32) error {
	if len(tb.sealed) == 0 {
		return nil
	}
	records, err := tb.all(t)
	if err != nil {
		return err
	}
	for _, r := range records {
		for _, f := range tb.sealed {
			if n, ok := identity.SealedUnder(*f.value(r)); ok && slices.Contains(terms, n) {
				return fmt.Errorf("%w: the %s of %s %s is still encrypted with data key %d, so that encryption key "+
					"cannot be deleted yet. To see what each key encrypts, run: `countersign seal status`",
					identity.ErrPrecondition, f.name, tb.name, tb.key(r), n)
			}
		}
	}
	return nil
}

package seal

import (
	"cmp"
	"crypto/hmac"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
)

// ErrTerm says that a data key is missing, or that the operation is not allowed on it.
var ErrTerm = errors.New("data key error")

// keyIDLabel is what KeyID authenticates: a key never signs it for any other purpose.
const keyIDLabel = "countersign/1|seal key id"

// keyIDBytes is the length of a KeyID. Two of 2^64 random keys would share one.
const keyIDBytes = 16

// TermOf returns the key number in a ciphertext's header, or false if the ciphertext is not in Seal's format.
func TermOf(ciphertext []byte) (uint32, bool) {
	if len(ciphertext) < sealedMinimum || ciphertext[0] != sealFormat {
		return 0, false
	}
	return binary.BigEndian.Uint32(ciphertext[1:sealedHeader]), true
}

// Terms are the numbers of all keys, ascending.
func (k *Keyring) Terms() []uint32 {
	k.mu.RLock()
	defer k.mu.RUnlock()
	out := make([]uint32, len(k.terms))
	for i, t := range k.terms {
		out[i] = t.number
	}
	return out
}

// Active is the number of the key that seals.
func (k *Keyring) Active() uint32 {
	k.mu.RLock()
	defer k.mu.RUnlock()
	return k.active
}

// Activate makes another key the one that seals. The error wraps ErrTerm.
func (k *Keyring) Activate(number uint32) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.find(number) == nil {
		return fmt.Errorf("cannot activate data encryption key %d, because this member does not have that key (%w). "+
			"Members fetch missing keys automatically",
			number, ErrTerm)
	}
	k.active = number
	return nil
}

// Generate adds a random key, numbered above all others. The key can open at once, but seals only after Activate.
func (k *Keyring) Generate() (number uint32, keyID []byte, err error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	last := k.terms[len(k.terms)-1].number
	if len(k.terms) >= maxTerms || last == ^uint32(0) {
		return 0, nil, fmt.Errorf("cannot generate a new key for encrypting stored data, because the keyring is full "+
			"(%d keys, highest number %d). To delete the retired keys, run: `countersign seal drop`",
			len(k.terms), last)
	}
	t, err := newTerm(last + 1)
	if err != nil {
		return 0, nil, fmt.Errorf("generating a data key: %w", err)
	}
	k.terms = append(k.terms, t)
	return t.number, t.id(), nil
}

// id identifies a key without revealing it: HMAC-SHA256 of a fixed label under the key, truncated.
func (t *term) id() []byte {
	h := hmac.New(sha256.New, t.key[:])
	h.Write([]byte(keyIDLabel))
	return h.Sum(nil)[:keyIDBytes]
}

// KeyID returns the fingerprint by which the cluster recognises a key: 16 bytes, the same on every member, from which
// the key cannot be found. False: the keyring does not have that key.
func (k *Keyring) KeyID(number uint32) ([]byte, bool) {
	k.mu.RLock()
	defer k.mu.RUnlock()
	t := k.find(number)
	if t == nil {
		return nil, false
	}
	return t.id(), true
}

// Merge adds the keys of other that k lacks, and changes nothing else. If two different keys have the same number, it
// fails and adds nothing. It returns the number of added keys.
func (k *Keyring) Merge(other *Keyring) (added int, err error) {
	if k == other {
		return 0, nil
	}
	var theirs []*term // copies: Drop clears the key in its own keyring
	other.mu.RLock()
	for _, t := range other.terms {
		c := *t
		theirs = append(theirs, &c)
	}
	other.mu.RUnlock()
	k.mu.Lock()
	defer k.mu.Unlock()
	var fresh []*term
	for _, t := range theirs {
		own := k.find(t.number)
		if own == nil {
			fresh = append(fresh, t)
		} else if subtle.ConstantTimeCompare(own.key[:], t.key[:]) != 1 {
			return 0, fmt.Errorf("cannot add the new data encryption keys, because this member already has a "+
				"different key with the number %d (%w). To see which members have each key, run: `countersign seal "+
				"status`",
				t.number, ErrTerm)
		}
	}
	if len(k.terms)+len(fresh) > maxTerms {
		return 0, fmt.Errorf("cannot add the new data encryption keys, because this member would have too many keys "+
			"(%d, the limit is %d). To delete the retired keys, run: `countersign seal drop`",
			len(k.terms)+len(fresh), maxTerms)
	}
	k.terms = append(k.terms, fresh...)
	slices.SortFunc(k.terms, func(a, b *term) int { return cmp.Compare(a.number, b.number) })
	return len(fresh), nil
}

// Drop deletes a key permanently, so that this keyring can no longer open data sealed under it. The active one cannot
// be dropped. The error wraps ErrTerm.
func (k *Keyring) Drop(number uint32) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	t := k.find(number)
	switch {
	case t == nil:
		return fmt.Errorf("there is nothing to delete, because this member does not have data encryption key %d: %w",
			number, ErrTerm)
	case number == k.active:
		return fmt.Errorf("cannot delete data encryption key %d, because it is the active key, which encrypts all "+
			"new data: %w", number, ErrTerm)
	}
	k.terms = slices.DeleteFunc(k.terms, func(o *term) bool { return o == t })
	clear(t.key[:])
	return nil
}

package datadir

import (
	"bytes"
	"context"
	"crypto"
	"crypto/x509"
	"fmt"
	"slices"
	"sync"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/store/seal"
)

// DataKeys are a member's data keys and the file that holds them wrapped. A key is saved before it is used.
type DataKeys struct {
	ring *seal.Keyring
	path string
	td   spiffeid.TrustDomain
	kek  seal.KEK
	// reseal, if set, reseals this member's other files under the active data key before keys are dropped. It must not
	// call this type's methods.
	reseal func(ctx context.Context) error

	mu sync.Mutex // held while the keyring changes
}

// KeyID implements server.SealKeys.
func (k *DataKeys) KeyID(number uint32) ([]byte, bool) { return k.ring.KeyID(number) }

// Activate implements server.SealKeys.
func (k *DataKeys) Activate(number uint32) error { return k.ring.Activate(number) }

// change edits a copy of the keyring and saves it. A crash or an error leaves the file unchanged or ahead of the
// keyring in memory. The next change or start brings them together.
func (k *DataKeys) change(ctx context.Context, edit func(*seal.Keyring) error) error {
	plain := k.ring.Plain()
	defer clear(plain)
	c, err := seal.ParseKeyring(plain)
	if err != nil {
		return err
	}
	if err := c.Activate(k.ring.Active()); err != nil {
		return err
	}
	if err := edit(c); err != nil {
		return err
	}
	return seal.SaveKeyring(ctx, k.path, k.kek, k.td, c)
}

// Generate implements server.SealKeys.
func (k *DataKeys) Generate(ctx context.Context) (number uint32, keyID []byte, err error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	var made *seal.Keyring
	err = k.change(ctx, func(c *seal.Keyring) error {
		made = c
		number, keyID, err = c.Generate()
		return err
	})
	if err == nil {
		_, err = k.ring.Merge(made)
	}
	if err != nil {
		return 0, nil, fmt.Errorf("creating a data key: %w", err)
	}
	return number, keyID, nil
}

// Take implements server.SealKeys.
func (k *DataKeys) Take(ctx context.Context, plain []byte, number uint32, keyID []byte) (bool, error) {
	other, err := seal.ParseKeyring(plain)
	if err != nil {
		return false, fmt.Errorf("reading another member's keyring: %w", err)
	}
	if id, ok := other.KeyID(number); !ok || !bytes.Equal(id, keyID) {
		return false, nil
	}
	if err := other.Activate(number); err != nil {
		return false, err
	}
	for _, n := range other.Terms() {
		if n != number {
			if err := other.Drop(n); err != nil {
				return false, err
			}
		}
	}
	replace := func(r *seal.Keyring) error {
		if id, ok := r.KeyID(number); ok && !bytes.Equal(id, keyID) {
			if err := r.Drop(number); err != nil {
				return err
			}
		}
		_, err := r.Merge(other)
		return err
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if err := k.change(ctx, replace); err != nil {
		return false, fmt.Errorf("saving data key %d: %w", number, err)
	}
	return true, replace(k.ring)
}

// Forget implements server.SealKeys.
func (k *DataKeys) Forget(ctx context.Context, number uint32, keyID []byte) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	// The cluster's key of this number may have been fetched and acknowledged meanwhile.
	if id, ok := k.ring.KeyID(number); ok && !bytes.Equal(id, keyID) {
		return nil
	}
	if err := k.change(ctx, func(c *seal.Keyring) error { return c.Drop(number) }); err != nil {
		return fmt.Errorf("deleting data key %d: %w", number, err)
	}
	return k.ring.Drop(number)
}

// Retain drops the keys that keep rejects. A crash before the save leaves all keys in place.
func (k *DataKeys) Retain(ctx context.Context, keep func(number uint32) bool) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	gone := slices.DeleteFunc(k.ring.Terms(), func(n uint32) bool { return n == k.ring.Active() || keep(n) })
	if len(gone) == 0 {
		return nil
	}
	if k.reseal != nil {
		if err := k.reseal(ctx); err != nil {
			return fmt.Errorf("the old data encryption keys %v are kept, because this member cannot re-encrypt its "+
				"private key: %w", gone, err)
		}
	}
	drop := func(r *seal.Keyring) error {
		for _, n := range gone {
			if err := r.Drop(n); err != nil {
				return err
			}
		}
		return nil
	}
	if err := k.change(ctx, drop); err != nil {
		return err
	}
	return drop(k.ring)
}

// Rewrap wraps the keyring's file anew.
func (k *DataKeys) Rewrap(ctx context.Context) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.change(ctx, func(*seal.Keyring) error { return nil })
}

// RetainKeys drops the data keys that keep rejects, except those that the next start needs before it has a state.
func (d *Dir) RetainKeys(ctx context.Context, keep func(number uint32) bool) error {
	if !slices.ContainsFunc(d.Keyring.Terms(), func(n uint32) bool { return !keep(n) }) {
		return nil
	}
	raw, err := durable.ReadPrivateFile(d.File("authorities.json"), maxKnownFile)
	if err != nil {
		return fmt.Errorf("old data encryption keys are kept, because this member cannot determine which are still "+
			"in use: %w", err)
	}
	known, err := parseKnown(raw)
	if err != nil {
		return fmt.Errorf("old data encryption keys are kept, because this member cannot determine which are still "+
			"in use: %s: %w", d.File("authorities.json"), err)
	}
	return d.DataKeys.Retain(ctx, func(n uint32) bool {
		return keep(n) || slices.ContainsFunc(known.Authorities, func(a identity.Authority) bool {
			under, ok := seal.TermOf(a.SealedKey)
			return ok && under == n
		})
	})
}

// OpenAuthorityKey decrypts the key of an authority that is sealed under a data key.
func (d *Dir) OpenAuthorityKey(a identity.Authority) (crypto.Signer, error) {
	der, err := d.Keyring.Open(a.SealedKey, identity.AuthorityAD(d.TrustDomain, a.Kind, a.ID))
	if err != nil {
		return nil, fmt.Errorf("decrypting the key of %s authority %s: %w", a.Kind, a.ID, err)
	}
	defer clear(der)
	key, err := x509.ParsePKCS8PrivateKey(der)
	if err != nil {
		return nil, fmt.Errorf("parsing the key of %s authority %s: %w", a.Kind, a.ID, err)
	}
	signer, ok := key.(crypto.Signer)
	if !ok {
		return nil, fmt.Errorf("the stored key of %s authority %s is of a type that cannot sign, so this member "+
			"cannot issue SVIDs with that authority", a.Kind, a.ID)
	}
	return signer, nil
}

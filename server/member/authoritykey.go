package member

import (
	"bytes"
	"context"
	"crypto"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"time"

	"countersign.io/countersign/ca/kmskey"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/store"
)

const (
	// kmsTimeout bounds a request to a KMS or HSM.
	kmsTimeout  = 30 * time.Second
	pinInterval = 10 * time.Second
)

// x509Key returns a function that opens or creates ca.key and returns its exact URI. It returns nil without ca.key.
func (m *member) x509Key() func(context.Context, identity.Algorithm) (crypto.Signer, string, error) {
	uri := m.c.CA.Key
	if uri == "" {
		return nil
	}
	return func(ctx context.Context, create identity.Algorithm) (crypto.Signer, string, error) {
		ctx, cancel := context.WithTimeout(ctx, kmsTimeout)
		defer cancel()
		defer m.keyCalls.Begin(callToCAKey)()
		key, err := m.openSigner(ctx, uri, nil)
		// Only a token can create a key. Asking a cloud's KMS again would give the same answer.
		if create != "" && errors.Is(err, identity.ErrNotFound) && strings.HasPrefix(uri, "pkcs11:") {
			key, err = kmskey.OpenOrCreate(ctx, uri, create)
		}
		if err != nil {
			return nil, "", fmt.Errorf("opening ca.key: %w", err)
		}
		return watchedSigner{key.Signer, &m.keyCalls, &m.probes}, key.URI, nil
	}
}

// openSigner opens a key in a KMS or HSM, but does not repeat a PIN that was refused.
func (m *member) openSigner(ctx context.Context, uri string, public crypto.PublicKey) (key *kmskey.Key, err error) {
	if probe.Active(ctx) {
		return m.trySigner(ctx, uri, public)
	}
	err = m.pins.Try(loginOf(uri), func() error {
		key, err = m.openKMS(ctx, uri, public)
		return err
	})
	if err == nil {
		m.probed.signers.Store(uri, key)
	}
	return key, err
}

// newX509Key reports whether ca.key names another key than the one at uri, which is empty for a sealed key. It
// returns nil if there is no ca.key.
func (m *member) newX509Key() func(uri string) bool {
	if m.c.CA.Key == "" {
		return nil
	}
	return func(uri string) bool {
		_, err := kmskey.Match(m.c.CA.Key, uri)
		return err != nil
	}
}

// keyURIs returns the URIs among ca.key and ca.old_keys that match the key of a record. Several match only if one of
// them names no version.
func (m *member) keyURIs(a *identity.Authority) (uris []string, err error) {
	for _, own := range append([]string{m.c.CA.Key}, m.c.CA.OldKeys...) {
		uri, e := kmskey.Match(own, a.KeyURI)
		if e == nil {
			uris = append(uris, uri)
		} else if err == nil {
			err = e // that of ca.key
		}
	}
	if len(uris) == 0 {
		return nil, fmt.Errorf("the key of %s authority %s matches neither ca.key nor ca.old_keys (%w). Correct "+
			"ca.key, or add its previous value to ca.old_keys",
			a.Kind, a.ID, err)
	}
	return uris, nil
}

// openExternalKey opens an authority's key in a KMS or HSM through this member's own ca.key. Another member may have
// written the record, so the record must not choose what is opened here, least of all the module that is loaded. If it
// names another key, nothing is opened.
func (m *member) openExternalKey(a identity.Authority) (crypto.Signer, error) {
	key, err := m.findExternalKey(context.Background(), &a)
	if err != nil {
		return nil, err
	}
	return watchedSigner{key.Signer, &m.keyCalls, &m.probes}, nil
}

func (m *member) findExternalKey(ctx context.Context, a *identity.Authority) (*kmskey.Key, error) {
	if m.c.CA.Key == "" {
		return nil, fmt.Errorf("%w: the key of %s authority %s is in a KMS or HSM, but ca.key is not set. Set ca.key "+
			"as on the other members, with this machine's module and PIN file. To find the key, run: `countersign "+
			"authority list`",
			identity.ErrPrecondition, a.Kind, a.ID)
	}
	uris, err := m.keyURIs(a)
	if err != nil {
		return nil, err
	}
	public, err := x509.ParsePKIXPublicKey(a.PublicKey)
	if err != nil {
		return nil, fmt.Errorf("%w: cannot parse the public key of %s authority %s: %v",
			identity.ErrInvalid, a.Kind, a.ID, err)
	}
	ctx, cancel := context.WithTimeout(ctx, kmsTimeout)
	defer cancel()
	if !probe.Active(ctx) { // a slow probe must not make the leader step down
		defer m.keyCalls.Begin(callToCAKey)()
	}
	var errs []error
	for _, uri := range uris {
		key, err := m.openSigner(ctx, uri, public)
		if err != nil {
			errs = append(errs, fmt.Errorf("opening ca.key: %w", err))
			continue
		}
		if der, err := x509.MarshalPKIXPublicKey(key.Public()); err == nil && bytes.Equal(der, a.PublicKey) {
			return key, nil
		}
		errs = append(errs, fmt.Errorf(
			"%w: ca.key does not match the public key of %s authority %s. The name or alias in the KMS or HSM now "+
				"refers to another key",
			identity.ErrPrecondition, a.Kind, a.ID))
	}
	return nil, errors.Join(errs...)
}

// pinKeys records each authority's key version where the first release did not, so that members need not search once
// the key has more versions. It runs on the leader until it is done or ctx ends.
func (m *member) pinKeys(ctx context.Context, w *store.Writer) {
	pin := task.Task{
		Name: "record the versions of the authorities' keys", Log: m.log,
		Message: "cannot record the version of an authority's key; trying again",
		Backoff: retry.Backoff{Min: pinInterval, Max: pinInterval},
	}
	pin.Every(ctx, pinInterval, func(ctx context.Context) error {
		left, err := m.pinKeysOnce(ctx, w)
		if !left {
			return task.ErrFinished
		}
		return err
	})
}

func (m *member) pinKeysOnce(ctx context.Context, w *store.Writer) (left bool, err error) {
	var errs []error
	for _, a := range m.store.Authorities() {
		if !kmskey.LacksVersion(a.KeyURI) || !a.State.Vouched() {
			continue
		}
		key, err := m.findExternalKey(ctx, &a)
		if err == nil {
			err = w.MoveAuthorityKey(ctx, a.Kind, a.ID, key.URI, a.Revision)
		}
		if err != nil {
			errs = append(errs, err)
			continue
		}
		m.log.Info("recorded the KMS key version of an authority",
			"kind", a.Kind, "authority", a.ID, "key", key.URI)
	}
	return len(errs) > 0, errors.Join(errs...)
}

// openKey opens an authority's key: the sealed one, or one that is elsewhere.
func (m *member) openKey(a identity.Authority) (crypto.Signer, error) {
	if a.KeyURI != "" {
		return m.openExternalKey(a)
	}
	return m.data.OpenAuthorityKey(a)
}

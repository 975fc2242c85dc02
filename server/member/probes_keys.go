package member

import (
	"cmp"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"countersign.io/countersign/ca/kmskey"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/hsm"
	"countersign.io/countersign/internal/keys/vault"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/server/member/backups"
	"countersign.io/countersign/server/member/sealkey"
	"countersign.io/countersign/store/seal"
)

// probedKeys holds what the probes of keys reuse, because opening a key in a KMS creates a client and logs in. A
// cloud's client reads its credentials only once, so the probes discard a signer after any failure. A seal.KEK
// replaces its client by itself.
type probedKeys struct {
	loggingIn sync.Mutex // held while a probe uses a PIN
	backup    seal.KEK   // only tryBackupKey uses it
	signers   sync.Map   // the last *kmskey.Key that was opened, by the URI that was asked for
}

// loginOf names the token and the PIN file of a key in an HSM. Several keys often share one token, which counts their
// failed logins together.
func loginOf(uri string) string {
	u, err := hsm.ParseURI(uri)
	if err != nil {
		return uri
	}
	u.Object, u.ID = "", nil
	return u.String()
}

// withPIN runs the probe of a key. Probes take turns, so that none sends a PIN while another has it rejected.
func (m *member) withPIN(uri string, try func() error) error {
	if pinFile(uri) == "" {
		return try()
	}
	m.probed.loggingIn.Lock()
	defer m.probed.loggingIn.Unlock()
	err := m.pins.Try(loginOf(uri), try)
	if hsm.Refused(err) { // m.pins already holds the PIN back until its file changes
		return probe.Certain.On(err)
	}
	return err
}

// trySealKey decrypts the keyring as the next start will.
func (m *member) trySealKey(ctx context.Context) error {
	err := m.withPIN(m.c.Seal.Key, func() error { return m.data.CheckKeyring(ctx) })
	switch {
	case errors.Is(err, vault.ErrLimited):
		return probe.NotVerified.On(vault.ErrLimited)
	case errors.Is(err, seal.ErrOpen) && !sealkey.IsFile(m.c.Seal.Key):
		// The outer error has the advice for a member that cannot start. This one still has its data keys in memory.
		return fmt.Errorf("%w. If an old version of the key was retired, run \"countersign seal rewrap\" on each "+
			"affected member, and then save a new backup", cmp.Or(errors.Unwrap(err), err))
	}
	return err
}

// tryBackupKey only encrypts, because a member needs no permission to decrypt its backups.
func (m *member) tryBackupKey(ctx context.Context) error {
	uri := m.c.Backup.Key
	err := m.withPIN(uri, func() error {
		if m.probed.backup == nil || sealkey.IsFile(uri) {
			options := seal.Options{MustExist: true}
			if m.data.Vault != nil {
				options.Vault = m.data.Vault
			}
			kek, err := seal.OpenKEK(ctx, uri, options)
			if err != nil {
				return err
			}
			m.probed.backup = kek
		}
		_, err := m.probed.backup.Wrap(ctx, make([]byte, 32), []byte("countersign/1|"+m.c.TrustDomain+"|trial"))
		return err
	})

	missing := errors.Is(err, probe.NotVerified) && !errors.Is(err, vault.ErrLimited)
	switch {
	case missing && m.backupKeyExisted(ctx):
		return probe.Certain.Because("the key in backup.key no longer exists, so the backups that were made with it " +
			"cannot be decrypted. Restore the key, or save a new backup")
	case err == nil, errors.Is(err, probe.NotVerified):
		return err
	}
	return fmt.Errorf("cannot use backup.key: %w", err)
}

// backupKeyWorked ends the warning about backup.key after a real backup, which logs in to Vault with its own client.
func (m *member) backupKeyWorked(ctx context.Context) {
	id, uri := backupKeyID(), m.backupKeyURI()
	if uri == m.c.Seal.Key {
		id = sealKeyID()
	}

	if m.probes.Result(id).State == probe.StateFailing && strings.HasPrefix(uri, "transit:") {
		m.data.Vault.ResumeLogins(ctx)
	}
	m.probes.Accepted(id)
}

// backupKeyExisted reports whether backup.key has worked since the start, or has encrypted the newest backup.
func (m *member) backupKeyExisted(ctx context.Context) bool {
	if !m.probes.Result(backupKeyID()).LastSuccess.IsZero() {
		return true
	}
	at, err := backups.Locate(m.c.Backup)
	if err != nil || m.backups == nil {
		return false
	}
	name, _ := m.backups.FindNewest(ctx) // tryBackupDir reports its error
	if name == "" {
		return false
	}
	header, err := backups.HeaderOf(ctx, at, name)
	return err == nil && header.Key == m.probed.backup.URI()
}

// signingAuthorities returns the X.509 authorities that sign now or next.
func (m *member) signingAuthorities() []identity.Authority {
	return slices.DeleteFunc(slices.Clone(m.store.Authorities()), func(a identity.Authority) bool {
		signs := a.State == identity.AuthorityActive || a.State == identity.AuthorityPrepared
		return a.Kind != identity.AuthorityX509 || !signs
	})
}

// tryCAKeys tries the external keys of those authorities, and ca.key if only a later rotation will use it.
func (m *member) tryCAKeys(ctx context.Context) error {
	authorities, inUse := m.signingAuthorities(), false
	if len(authorities) == 0 {
		return probe.NotVerified.Because("the cluster has no authority yet")
	}
	for _, a := range authorities {
		if a.KeyURI == "" {
			continue
		}
		if _, err := m.findExternalKey(ctx, &a); err != nil {
			if _, renewal := m.ca.Trouble(); renewal != nil || m.ca.Ready() != nil {
				return probe.Reported.On(err)
			}
			return probe.Certain.If(err, identity.ErrPrecondition)
		}
		inUse = inUse || !m.newX509Key()(a.KeyURI)
	}
	if inUse {
		return nil
	}
	_, err := m.trySigner(ctx, m.c.CA.Key, nil)
	_, existed := m.probed.signers.Load(m.c.CA.Key)
	if errors.Is(err, identity.ErrNotFound) && !existed && strings.HasPrefix(m.c.CA.Key, "pkcs11:") {
		return probe.NotVerified.Because("the next rotation will create the key")
	}
	return err
}

// trySigner is openSigner for a probe. It has the key sign, because reading a public key needs another permission, and
// may work with a disabled key.
func (m *member) trySigner(ctx context.Context, uri string, public crypto.PublicKey) (key *kmskey.Key, err error) {
	err = m.withPIN(uri, func() error {
		last, _ := m.probed.signers.Load(uri)
		key, _ = last.(*kmskey.Key)
		expected, _ := public.(*ecdsa.PublicKey)
		if key == nil || (expected != nil && !expected.Equal(key.Public())) {
			if key, err = m.openKMS(ctx, uri, public); err != nil {
				return err
			}
			m.probed.signers.Store(uri, key)
		}
		// The text is no certificate and no token, so its signature grants nothing.
		digest := sha256.Sum256([]byte("Countersign tests whether this key can sign."))
		signature, err := key.Sign(rand.Reader, digest[:], crypto.SHA256)
		if err != nil {
			return fmt.Errorf("the key cannot sign: %w", err)
		}
		if own, ok := key.Public().(*ecdsa.PublicKey); !ok || !ecdsa.VerifyASN1(own, digest[:], signature) {
			m.probed.signers.Delete(uri)
			return fmt.Errorf("%w: the name or alias in the KMS or HSM now refers to another key",
				identity.ErrPrecondition)
		}
		return nil
	})
	if err != nil && isCloudSigner(uri) {
		m.probed.signers.Delete(uri)
	}
	return key, err
}

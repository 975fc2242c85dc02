package member

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/keyfile"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/member/sealkey"
	"countersign.io/countersign/store/featurelevel"
	"countersign.io/countersign/store/seal"
)

// This file chooses the key of this member's backups, and keeps the cluster's backup key in step with the member's
// files. See docs/dev/BACKUP.md.

// backupKeyURI returns backup.key, or seal.key if that stands in for it. It returns "" if the member encrypts its
// backups with the cluster's backup key, or with the key that is about to become that.
func (m *member) backupKeyURI() string {
	if m.c.Backup.Key != "" {
		return m.c.Backup.Key
	}
	if _, ok := m.store.BackupKey(); ok || m.firstKeyFile != "" {
		return ""
	}
	return m.c.Seal.Key
}

// backsUpWithSealFile reports whether a seal key in a file encrypts the backups only because nothing else is set.
func (m *member) backsUpWithSealFile() bool {
	return m.c.Backup.Key == "" && sealkey.IsFile(m.backupKeyURI())
}

// checkBackupKeySurvives refuses a backup whose only key would be lost with this machine. An admin who has a copy of
// that file says so by naming it in backup.key.
func (m *member) checkBackupKeySurvives() error {
	if !m.backsUpWithSealFile() {
		return nil
	}

	cure := "repeat the command on that member with --key-file and a key of your own " +
		"(docs/operate/backup.md#save-without-a-backup-key)"
	if m.c.Kubernetes.Forms() {
		cure = "repeat the command in that pod with --key-file and a key of your own, or set the chart value " +
			"backup.keySecret (docs/operate/backup-kubernetes.md#without-a-schedule)"
	}
	return fmt.Errorf("%w: the cluster has no backup key, and a backup that only the seal key of member %s decrypts "+
		"would be useless after the loss of that member. To save a backup now, %s. If the cluster has a quorum, "+
		"give it a backup key instead: `countersign backup key set FILE`",
		identity.ErrPrecondition, m.c.Name, cure)
}

// checkLacksBackupKey refuses an admin's own key wherever a backup can be saved without it. A backup holds the data
// keys, so such a key would get around a backup key or a seal key that is in an HSM or a KMS.
func (m *member) checkLacksBackupKey() error {
	if m.backsUpWithSealFile() {
		return nil
	}
	return fmt.Errorf("%w: member %s already has a key for its backups, so it accepts no other. Repeat the command "+
		"without --key-file", identity.ErrPrecondition, m.c.Name)
}

// isSealKey reports whether key is in the file that seal.key names.
func (m *member) isSealKey(ctx context.Context, key []byte) bool {
	return sealkey.IsFile(m.c.Seal.Key) && m.data.SealKeyOpens(ctx, key)
}

// openBackupKey opens the key that encrypts a backup now. It does not repeat a PIN that was refused.
func (m *member) openBackupKey(ctx context.Context) (kek seal.KEK, closeKEK func(), err error) {
	if uri := m.backupKeyURI(); uri != "" {
		err = m.pins.Try(loginOf(uri), func() error {
			kek, closeKEK, err = sealkey.OpenForBackups(ctx, m.c, uri)
			return err
		})
		return kek, closeKEK, err
	}

	var key []byte
	if stored, ok := m.store.BackupKey(); ok {
		key, err = m.unsealBackupKey(stored)
	} else {
		key, err = m.firstBackupKey(ctx)
	}
	if err != nil {
		return nil, nil, err
	}
	defer clear(key)

	kek, err = sealkey.BackupKEK(key)
	return kek, func() {}, err
}

func (m *member) unsealBackupKey(stored *identity.BackupKey) ([]byte, error) {
	key, err := m.data.Keyring.Open(stored.SealedKey, identity.BackupKeyAD(m.td))
	if err != nil {
		return nil, fmt.Errorf("%w: this member cannot decrypt the cluster's backup key (%w). To see whether it "+
			"lacks a data key, run: `countersign seal status`", identity.ErrUnavailable, err)
	}
	return key, nil
}

// firstBackupKey returns the key that init has stored for a cluster that has none yet.
func (m *member) firstBackupKey(ctx context.Context) (key []byte, err error) {
	err = m.pins.Try(loginOf(m.c.Seal.Key), func() error {
		key, err = m.data.UnwrapBackupKey(ctx, m.firstKeyFile)
		return err
	})
	if errors.Is(err, seal.ErrOpen) {
		return nil, fmt.Errorf("%w: %w. Give the key to the cluster yourself: `countersign backup key set FILE`",
			identity.ErrPrecondition, err)
	}
	return key, err
}

// backupKeyFingerprint identifies the key that a joining member will get from the cluster, or is empty.
//
// A first member is ready a moment before it has stored the key from init. A script may create a join token in
// that moment, so that key counts already.
func (m *member) backupKeyFingerprint() string {
	if stored, ok := m.store.BackupKey(); ok {
		return stored.Fingerprint
	}
	fingerprint, _ := sealkey.BackupKeyFingerprint(m.firstKeyFile) // empty without a file that is intact
	return fingerprint
}

// keepBackupKey gives the key from init to a cluster that has none, and keeps the member's copy of the cluster's key
// current. It also writes that copy once after each start, because seal.key may have changed.
func (m *member) keepBackupKey(ctx context.Context) {
	changed := retry.NewSignal()
	var watching sync.WaitGroup
	defer watching.Wait()
	watching.Go(func() {
		_ = m.store.Watch(ctx, func(changes []identity.Change) { // it ends only when the member stops
			if slices.ContainsFunc(changes, func(c identity.Change) bool { return c.BackupKey || c.Level || c.Reset }) {
				changed.Notify()
			}
		})
	})

	var copied string // the fingerprint in the member's copy
	backoff := retry.Backoff{Min: 250 * time.Millisecond, Max: 5 * time.Minute}
	for {
		var again <-chan time.Time
		if m.store.Behind() { // a replay passes through keys that were replaced since
			again = time.After(backoff.Min)
		} else if err := m.settleBackupKey(ctx, &copied); err != nil && ctx.Err() == nil {
			m.log.Warn("cannot store the cluster's backup key; trying again", "error", err)
			again = time.After(backoff.Next())
		} else {
			backoff.Reset()
		}

		select {
		case <-ctx.Done():
			return
		case <-changed:
		case <-again:
		}
	}
}

// settleBackupKey is one step of keepBackupKey. It updates copied.
func (m *member) settleBackupKey(ctx context.Context, copied *string) error {
	stored, ok := m.store.BackupKey()
	switch {
	case !ok:
		return m.adoptBackupKey(ctx)
	case stored.Fingerprint == *copied:
		return nil
	}

	if m.backups != nil { // the earlier backups may need another key, which a rehearsal will no longer find
		m.backups.Require(stored.Revision)
	}
	if err := m.copyBackupKey(ctx); err != nil {
		return err
	}
	*copied = stored.Fingerprint
	return nil
}

// adoptBackupKey makes the key from init the cluster's, if there is one and the feature level allows that. It never
// replaces a key.
func (m *member) adoptBackupKey(ctx context.Context) error {
	if m.store.Level() < featurelevel.BackupKey || m.firstKeyFile == "" {
		return nil
	}
	key, err := m.firstBackupKey(ctx)
	if err != nil {
		return err
	}
	defer clear(key)

	k := identity.BackupKey{Fingerprint: keyfile.Fingerprint(key)}
	if k.SealedKey, err = m.sealForAll(key, identity.BackupKeyAD(m.td)); err != nil {
		return err
	}
	err = m.store.Writer(m.node).PutBackupKey(ctx, k)
	if errors.Is(err, identity.ErrExists) {
		return nil
	}
	if err != nil {
		return err
	}

	m.log.Info("the cluster now has the backup key that init stored", "fingerprint", k.Fingerprint)
	m.audit.Note("", audit.Event{
		Action: "backup.set_key", Outcome: audit.OK, Who: m.auditSelf(), Subjects: []string{k.Fingerprint},
		Revision: m.store.Revision(),
	})
	return nil
}

// copyBackupKey writes the member's copy of the cluster's backup key, if the cluster has one.
func (m *member) copyBackupKey(ctx context.Context) error {
	m.copyingBackupKey.Lock() // or a slow writer could put an earlier key over a later one
	defer m.copyingBackupKey.Unlock()

	stored, ok := m.store.BackupKey()
	if !ok {
		return nil
	}
	key, err := m.unsealBackupKey(stored)
	if err != nil {
		return err
	}
	defer clear(key)
	return m.pins.Try(loginOf(m.c.Seal.Key), func() error { return m.data.SaveBackupKey(ctx, key) })
}

// rewrap wraps all that this member keeps under its seal key anew.
func (m *member) rewrap(ctx context.Context) error {
	if err := m.data.DataKeys.Rewrap(ctx); err != nil {
		return err
	}
	return m.copyBackupKey(ctx)
}

// reportBackupKey tells the other members which kind of key encrypts this member's backups.
func (m *member) reportBackupKey(i *peers.MemberInfo) {
	i.BackupKeyInData = new(sealkey.InFolder(m.backupKeyURI(), m.c.DataDir))
	i.BackupsUseSealFile = m.backsUpWithSealFile()
	// A pod keeps its file, because it restores with that key after its volume is gone.
	i.BackupKeyFile = sealkey.IsFile(m.c.Backup.Key) && !m.c.Kubernetes.Forms()
}

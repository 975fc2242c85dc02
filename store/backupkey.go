package store

import (
	"context"
	"errors"

	"countersign.io/countersign/identity"
)

// backupKeyTable holds at most one record.
var backupKeyTable = table[identity.BackupKey]{
	tableInfo: tableInfo{kind: kindBackupKey, bucket: "backup_key", level: level10},
	name:      "backup_key",
	key:       func(*identity.BackupKey) string { return clusterKey },
	sample:    `{"fingerprint":"0123456789abcdef","sealed_key":"AA=="}`,
	check:     checkBackupKey,
	stamp:     func(r *identity.BackupKey) *uint64 { return &r.Revision },
	count:     func(s *Summary, r *identity.BackupKey) { s.BackupKey = r.Fingerprint },
	notify:    func(c *identity.Change, _ string) { c.BackupKey = true },
	sealed:    []sealedField[identity.BackupKey]{{"key", func(r *identity.BackupKey) *[]byte { return &r.SealedKey }}},
}

func checkBackupKey(k *identity.BackupKey) error {
	if k.Fingerprint == "" || len(k.SealedKey) == 0 {
		return errors.New("the record of the backup key lacks the key or its fingerprint")
	}
	return nil
}

// BackupKey returns the cluster's backup key, or false if it has none.
func (s *Store) BackupKey() (*identity.BackupKey, bool) { return backupKeyTable.read(s, clusterKey) }

// PutBackupKey stores the cluster's first backup key if k.Revision is zero (or returns ErrExists), and otherwise
// replaces the key that has that revision (or returns ErrPrecondition).
func (w *Writer) PutBackupKey(ctx context.Context, k identity.BackupKey) error {
	_, err := backupKeyTable.proposePut(ctx, w, k, k.Revision != 0, k.Revision)
	return err
}

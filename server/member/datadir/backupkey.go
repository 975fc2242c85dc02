package datadir

import (
	"context"
	"fmt"

	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/server/member/sealkey"
)

// SaveBackupKey writes the member's copy of the cluster's backup key, wrapped under the seal key.
func (d *Dir) SaveBackupKey(ctx context.Context, key []byte) error {
	file, err := sealkey.WrapBackupKey(ctx, d.DataKeys.kek, d.TrustDomain.Name(), key)
	if err != nil {
		return err
	}
	if err := durable.WriteFile(d.File(sealkey.BackupKeyFile), file, 0o600); err != nil {
		return fmt.Errorf("saving the copy of the backup key: %w", err)
	}
	return nil
}

// UnwrapBackupKey returns the key in the copy at path, which is wrapped under the seal key.
func (d *Dir) UnwrapBackupKey(ctx context.Context, path string) ([]byte, error) {
	return sealkey.UnwrapBackupKey(ctx, d.DataKeys.kek, d.TrustDomain.Name(), path)
}

// SealKeyOpens reports whether the seal key decrypts what the given backup key encrypts.
func (d *Dir) SealKeyOpens(ctx context.Context, backupKey []byte) bool {
	kek, err := sealkey.BackupKEK(backupKey)
	if err != nil {
		return false
	}
	probe := []byte("countersign/1|key comparison")
	wrapped, err := kek.Wrap(ctx, probe, probe)
	if err == nil {
		_, err = d.DataKeys.kek.Unwrap(ctx, wrapped, probe)
	}
	return err == nil
}

// BackupKeyStep says which key encrypts the backups of a restored member. restored is the fingerprint of the backup key
// in the restored state, if that has one.
func BackupKeyStep(c *config.Server, restored string) string {
	const replace = "If you replaced that key after this backup, replace it again: " +
		"`countersign backup key set --replace FILE`"
	first, _ := sealkey.BackupKeyFingerprint(sealkey.FirstBackupKey(c)) // the member reports a damaged file
	switch {
	case c.Backup.Key != "" && restored != "":
		return fmt.Sprintf("This member encrypts its backups with backup.key (%s). For members without that setting, "+
			"the backup key with the fingerprint %s is in force again. %s", c.Backup.Key, restored, replace)
	case c.Backup.Key != "":
		return fmt.Sprintf("This member encrypts its backups with backup.key (%s). Keep a copy of that key elsewhere",
			c.Backup.Key)
	case restored != "":
		return fmt.Sprintf("The backup key with the fingerprint %s is in force again. %s", restored, replace)
	case first != "":
		return fmt.Sprintf("The backup key that init has stored is in force. Its fingerprint is %s. %s",
			first, replace)
	}
	return fmt.Sprintf("The restored cluster has no backup key, so this member encrypts its backups with its seal key "+
		"(%s). Once the member runs, set a backup key: `countersign backup key set FILE`", c.Seal.Key)
}

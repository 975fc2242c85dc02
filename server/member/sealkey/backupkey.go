package sealkey

import (
	"cmp"
	"context"
	"crypto/subtle"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/keys/keyfile"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/store/seal"
)

// This file has the copies of the cluster's backup key that a machine keeps, wrapped under its seal key. With them,
// commands open a backup while no member runs.

const (
	// BackupKeyFile is the name of a copy. The member keeps one in its data directory, and init leaves one beside the
	// configuration of a first member.
	BackupKeyFile = "backup-key.sealed"

	backupKeyFormat  = 1
	maxBackupKeyFile = 32 << 10
)

// backupKeyFile is the format of a copy.
type backupKeyFile struct {
	Version     int    `json:"version"`
	Fingerprint string `json:"fingerprint"`
	Wrapped     []byte `json:"wrapped"`
}

func backupKeyAD(trustDomain, fingerprint string) []byte {
	return []byte("countersign/1|" + trustDomain + "|backup key|" + fingerprint)
}

// MemberCopy returns the path of the copy that a running member keeps current.
func MemberCopy(c *config.Server) string { return filepath.Join(c.DataDir, BackupKeyFile) }

// InitCopy returns the path of the copy that init leaves, or "" for a configuration that was not read from a file.
func InitCopy(c *config.Server) string {
	if c.Dir() == "" {
		return ""
	}
	return filepath.Join(c.Dir(), BackupKeyFile)
}

// FirstBackupKey returns the path of the key that this member gives to a cluster without one, or "" if it has none to
// give. A member that joins gives none, because a file that an earlier trial has left on its machine must not become
// the key of somebody's cluster.
func FirstBackupKey(c *config.Server) string {
	if c.JoinTokenFile != "" || isAbsent(InitCopy(c)) {
		return ""
	}
	return InitCopy(c)
}

// CheckNewSchedule rejects the settings of a new CA if only its seal key's file would decrypt its scheduled backups.
// An admin who has a copy of that file says so by naming it in backup.key.
func CheckNewSchedule(c *config.Server) error {
	if c.Backup.Dir == "" || c.Backup.Key != "" || !IsFile(c.Seal.Key) || FirstBackupKey(c) != "" {
		return nil
	}

	cure := "Create a backup key (docs/operate/backup.md#create-the-key), and name it in backup.key, or give it " +
		"to \"countersign init first --ensure\" with --backup-key-file"
	if c.Kubernetes.Forms() {
		cure = "Put a new key into a Secret, and name that Secret in the chart value backup.keySecret " +
			"(docs/operate/backup-kubernetes.md)"
	}
	return fmt.Errorf("%w: backup.dir is set, but there is no backup key. Only the seal key's file would decrypt the "+
		"scheduled backups, so they would be useless after the loss of this member. %s", identity.ErrInvalid, cure)
}

func isAbsent(path string) bool {
	_, err := os.Lstat(path)
	return errors.Is(err, fs.ErrNotExist)
}

// WrapBackupKey returns the content of a copy.
func WrapBackupKey(ctx context.Context, sealKey seal.KEK, trustDomain string, key []byte) ([]byte, error) {
	fingerprint := keyfile.Fingerprint(key)
	wrapped, err := seal.WrapChecked(ctx, sealKey, key, backupKeyAD(trustDomain, fingerprint))
	if err != nil {
		return nil, fmt.Errorf("encrypting the backup key with %s: %w", sealKey.URI(), err)
	}
	return json.Marshal(backupKeyFile{Version: backupKeyFormat, Fingerprint: fingerprint, Wrapped: wrapped})
}

// WrapForInit returns the content that the copy at path should have, or nil if it holds the key already. fileKey is the
// seal key if that is a file, which init may have yet to write. Otherwise it is nil.
func WrapForInit(ctx context.Context, c *config.Server, fileKey, key []byte, path string) ([]byte, error) {
	sealKey, closeKey, err := openForInit(ctx, c, fileKey)
	if err != nil {
		return nil, err
	}
	defer closeKey()

	stored, err := UnwrapBackupKey(ctx, sealKey, c.TrustDomain, path)
	defer clear(stored)
	switch {
	case err == nil && subtle.ConstantTimeCompare(stored, key) == 1:
		return nil, nil
	case err != nil && !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, seal.ErrOpen):
		return nil, err
	}
	return WrapBackupKey(ctx, sealKey, c.TrustDomain, key)
}

func openForInit(ctx context.Context, c *config.Server, fileKey []byte) (_ seal.KEK, closeKEK func(), err error) {
	if fileKey == nil {
		return openExisting(ctx, c, c.Seal.Key)
	}
	kek, err := seal.NewKEK(c.Seal.Key, fileKey)
	return kek, func() {}, err
}

// UnwrapBackupKey returns the key in the copy at path. The error wraps seal.ErrOpen if the copy is damaged, or was
// made with another seal key.
func UnwrapBackupKey(ctx context.Context, sealKey seal.KEK, trustDomain, path string) ([]byte, error) {
	f, err := readBackupKeyFile(path)
	if err != nil {
		return nil, err
	}
	key, err := sealKey.Unwrap(ctx, f.Wrapped, backupKeyAD(trustDomain, f.Fingerprint))
	if err != nil {
		return nil, fmt.Errorf("reading the backup key in %s: %w", path, err)
	}
	return key, nil
}

// BackupKeyFingerprint says which key the copy at path holds. It needs no seal key, and so authenticates nothing.
func BackupKeyFingerprint(path string) (string, error) {
	f, err := readBackupKeyFile(path)
	return f.Fingerprint, err
}

// readBackupKeyFile does not insist on a private file, because the seal key protects and authenticates the content.
func readBackupKeyFile(path string) (backupKeyFile, error) {
	raw, err := input.ReadFile(path, maxBackupKeyFile)
	if err != nil {
		return backupKeyFile{}, fmt.Errorf("reading the backup key: %w", err)
	}

	var f backupKeyFile
	err = durable.DecodeJSON(raw, &f, backupKeyFormat, durable.OrOlder)
	if errors.Is(err, durable.ErrNewer) {
		return backupKeyFile{}, fmt.Errorf("%s: %w", path, err)
	}
	if err != nil || !keyfile.IsFingerprint(f.Fingerprint) {
		return backupKeyFile{}, fmt.Errorf("the backup key in %s is damaged: %w", path, seal.ErrOpen)
	}
	return f, nil
}

// BackupKEK returns the cluster's backup key in the form that encrypts backups. A file with the same 32 bytes decrypts
// them, so the user's own copy works with --key.
func BackupKEK(key []byte) (seal.KEK, error) {
	return seal.NewKEK("backup-key:"+keyfile.Fingerprint(key), key)
}

// withCopies lets a seal key also decrypt the backups of any backup key of which the machine has a copy.
func withCopies(sealKey seal.KEK, c *config.Server) seal.KEK {
	paths := slices.DeleteFunc([]string{MemberCopy(c), InitCopy(c)}, isAbsent)
	if len(paths) == 0 {
		return sealKey
	}
	return copies{KEK: sealKey, trustDomain: c.TrustDomain, paths: paths}
}

// copies tries each key instead of asking the backup's header. A backup from before a conversion names a key file
// there, although the cluster now has that same key.
type copies struct {
	seal.KEK
	trustDomain string
	paths       []string
}

// URI describes the keys for an error.
func (k copies) URI() string { return "the keys on this machine" }

// Unwrap goes on only after a wrong key. Any other failure would repeat, and a rejected PIN must not be sent again.
func (k copies) Unwrap(ctx context.Context, ciphertext, ad []byte) ([]byte, error) {
	var first error // it concerns the key that most likely should have worked
	for _, path := range k.paths {
		plain, err := k.unwrapWith(ctx, path, ciphertext, ad)
		if !errors.Is(err, seal.ErrOpen) {
			return plain, err
		}
		first = cmp.Or(first, err)
	}

	plain, err := k.KEK.Unwrap(ctx, ciphertext, ad)
	if errors.Is(err, seal.ErrOpen) {
		return nil, first
	}
	return plain, err
}

func (k copies) unwrapWith(ctx context.Context, path string, ciphertext, ad []byte) ([]byte, error) {
	key, err := UnwrapBackupKey(ctx, k.KEK, k.trustDomain, path)
	if err != nil {
		return nil, err
	}
	defer clear(key)

	kek, err := BackupKEK(key)
	if err != nil {
		return nil, err
	}
	return kek.Unwrap(ctx, ciphertext, ad)
}

package identity

import "github.com/spiffe/go-spiffe/v2/spiffeid"

// BackupKey is the key with which the members encrypt their backups. A cluster has at most one, and needs feature
// level 10 for it.
type BackupKey struct {
	Fingerprint string `json:"fingerprint"` // identifies the key without revealing it
	SealedKey   []byte `json:"sealed_key"`  // under a data key, with the additional data of BackupKeyAD
	Revision    uint64 `json:"revision"`
}

// BackupKeyAD returns the additional data of BackupKey.SealedKey.
func BackupKeyAD(td spiffeid.TrustDomain) []byte { return SealedAD(td, "backup_key", "cluster", "key") }

package datadir

import (
	"encoding/json"
	"fmt"

	"countersign.io/countersign/internal/durable"
)

// backupFile is backup.json: a revision that a backup from this member includes. A recovery or rebuild resets it.
type backupFile struct {
	Version  int    `json:"version"`
	Revision uint64 `json:"revision"`
}

// SaveBackupRevision records that a backup includes the revision.
func (d *Dir) SaveBackupRevision(revision uint64) error {
	raw, err := json.Marshal(backupFile{Version: 1, Revision: revision})
	if err != nil {
		return fmt.Errorf("encoding the backup's revision: %w", err)
	}
	return durable.WriteFile(d.File("backup.json"), raw, 0o600)
}

// BackupRevision returns the value given to SaveBackupRevision. It returns zero if the file cannot be read, which at
// worst makes countersign check ask for another backup.
func (d *Dir) BackupRevision() uint64 {
	var f backupFile
	raw, err := durable.ReadPrivateFile(d.File("backup.json"), maxStateFile)
	if err != nil || json.Unmarshal(raw, &f) != nil || f.Version != 1 {
		return 0
	}
	return f.Revision
}

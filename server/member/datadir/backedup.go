package datadir

import (
	"countersign.io/countersign/internal/durable"
)

// backupFile is backup.json: a revision that a backup from this member includes. A recovery or rebuild resets it.
type backupFile struct {
	Version  int    `json:"version"`
	Revision uint64 `json:"revision"`
}

// SaveBackupRevision records that a backup includes the revision.
func (d *Dir) SaveBackupRevision(revision uint64) error {
	return durable.WriteJSON(d.File("backup.json"), backupFile{Version: 1, Revision: revision}, 0o600)
}

// BackupRevision returns the value given to SaveBackupRevision. It returns zero if the file cannot be read, which at
// worst makes countersign check ask for another backup.
func (d *Dir) BackupRevision() uint64 {
	var f backupFile
	if err := durable.ReadJSON(d.File("backup.json"), maxStateFile, &f, 1); err != nil {
		return 0
	}
	return f.Revision
}

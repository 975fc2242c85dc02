package harness

import "path/filepath"

type BackupInfo struct {
	Header struct {
		Member    string
		Revision  uint64
		Confirmed bool
	}
	State struct {
		Entries, Agents, Authorities, Members int
		Revision                              uint64
	}
}

// BackupKey is the URI of the admin's copy of the key that SetBackupKey gives the cluster.
func (w *World) BackupKey() string { return "file:" + w.backupKeyFile() }

func (w *World) backupKeyFile() string { return filepath.Join(w.Dir, "backup.key") }

// SetBackupKey gives the cluster a backup key, without which it saves no backup on request.
func (w *World) SetBackupKey() {
	w.T.Helper()
	WriteFile(w.T, w.backupKeyFile(), []byte(Random(16)))
	w.MustAdmin("backup", "key", "set", w.backupKeyFile())
}

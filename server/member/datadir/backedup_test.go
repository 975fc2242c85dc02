package datadir

import (
	"os"
	"testing"
)

func TestBackupRevisionFile(t *testing.T) {
	d := &Dir{path: t.TempDir()}
	for content, want := range map[string]uint64{
		`{"version":1,"revision":7}`: 7, `{"version":2,"revision":7}`: 0, `{"vers`: 0,
	} {
		if err := os.WriteFile(d.File("backup.json"), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		if got := d.BackupRevision(); got != want {
			t.Errorf("%s: revision %d, want %d", content, got, want)
		}
	}
}

package datadir

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"countersign.io/countersign/config"
)

// TestReplacedKeyOnAVolume: only a pod deletes the key in its data directory, and only once nothing needs that key.
func TestReplacedKeyOnAVolume(t *testing.T) {
	for name, c := range map[string]struct {
		pod, encryptsBackups, newKeyMissing, wantDeleted bool
	}{
		"a pod":                       {pod: true, wantDeleted: true},
		"a machine":                   {},
		"backup.key names the key":    {pod: true, encryptsBackups: true},
		"the new key cannot be found": {pod: true, newKeyMissing: true},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			settings := &config.Server{Version: 1, TrustDomain: "example.org", Name: "m1", DataDir: dir + "/data"}
			o := bootstrap
			o.Unattended = c.pod
			start := func() error {
				d, err := Open(t.Context(), settings, o)
				if err != nil {
					return err
				}
				return d.Close()
			}

			// The link shows what becomes of the key's blocks.
			oldKey, link := filepath.Join(settings.DataDir, "kek"), filepath.Join(dir, "link")
			if err := errors.Join(start(), os.Link(oldKey, link)); err != nil {
				t.Fatalf("the first start: %v", err)
			}
			before, err := os.ReadFile(oldKey)
			if err != nil {
				t.Fatal(err)
			}

			settings.Seal = config.Seal{Key: "file:" + dir + "/new", OldKeys: []string{"file:" + oldKey}}
			if c.newKeyMissing {
				settings.Seal.Key = "file:" + dir + "/unmounted/new"
			}
			if c.encryptsBackups {
				settings.Backup.Key = "file:" + oldKey
			}
			for range 2 {
				if err := start(); (err != nil) != c.newKeyMissing {
					t.Fatalf("a start with the new key returns %v, want a failure: %t", err, c.newKeyMissing)
				}
			}

			_, err = os.Stat(oldKey)
			deleted := errors.Is(err, fs.ErrNotExist)
			after, err := os.ReadFile(link)
			if err != nil {
				t.Fatal(err)
			}
			overwritten := !bytes.Contains(after, before)
			if deleted != c.wantDeleted || overwritten != c.wantDeleted {
				t.Errorf("the old key is deleted: %t, overwritten: %t, want %t", deleted, overwritten, c.wantDeleted)
			}
		})
	}
}

package backups

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/backup"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/seal"
)

// A folder may hold unreadable backups and those of an earlier cluster. Newest never silently picks an old backup or
// one of another cluster.
func TestNewestBackup(t *testing.T) {
	type one struct {
		name      string
		revision  uint64
		after     time.Duration
		confirmed bool
	}
	for what, c := range map[string]struct {
		all        []one
		want, says string
	}{
		"the next day's":              {[]one{{"a", 10, 0, true}, {"b", 20, 24 * time.Hour, true}}, "b", ""},
		"of the same state":           {[]one{{"a", 10, time.Hour, true}, {"b", 10, 0, true}}, "a", ""},
		"clocks that differ a little": {[]one{{"a", 10, time.Minute, true}, {"b", 20, 0, true}}, "b", ""},
		"one that was cut off":        {[]one{{"a", 10, 24 * time.Hour, false}, {"b", 20, 0, true}}, "b", ""},
		"a cluster begun anew": {
			[]one{{"old", 5000, 0, true}, {"new", 20, 24 * time.Hour, true}}, "", "two clusters",
		},
		"one that cannot be read": {
			[]one{{"a", 10, 0, true}, {"folder", 0, 0, true}}, "", "folder.backup, which may be the newest",
		},
	} {
		t.Run(what, func(t *testing.T) {
			dir := t.TempDir()
			kek, err := seal.OpenKEK(t.Context(), "file:"+filepath.Join(dir, "kek"), seal.Options{})
			if err != nil {
				t.Fatal(err)
			}
			keyring, err := seal.NewKeyring()
			if err != nil {
				t.Fatal(err)
			}
			for _, o := range c.all {
				path := filepath.Join(dir, o.name+backupSuffix)
				if o.revision == 0 {
					if err := os.Mkdir(path, 0o700); err != nil {
						t.Fatal(err)
					}
					continue
				}
				h := backup.Header{
					TrustDomain: "example.org", Member: "ca-0",
					CreatedAt: time.Date(2026, 5, 1, 12, 0, 0, 0, time.UTC).Add(o.after), Revision: o.revision,
					Confirmed: o.confirmed,
				}
				var file bytes.Buffer
				err := backup.Save(t.Context(), &file, kek, h, keyring, 1, func(w io.Writer) error {
					_, err := w.Write([]byte("x"))
					return err
				})
				if err == nil {
					err = os.WriteFile(path, file.Bytes(), 0o600)
				}
				if err != nil {
					t.Fatal(err)
				}
			}
			got, err := Newest(t.Context(), &config.Server{TrustDomain: "example.org", Backup: config.Backup{Dir: dir}})
			if strings.TrimSuffix(filepath.Base(got), backupSuffix) != c.want && (c.want != "" || got != "") ||
				(err != nil) != (c.says != "") || err != nil && !strings.Contains(err.Error(), c.says) {
				t.Errorf("it is %q, %v", got, err)
			}
		})
	}
}

// TestMayReplace checks which files --force may replace with an unconfirmed backup.
func TestMayReplace(t *testing.T) {
	kek, err := seal.OpenFileKEK(filepath.Join(t.TempDir(), "kek"))
	if err != nil {
		t.Fatal(err)
	}
	confirmed := backupOf(t, kek, backup.Header{TrustDomain: "example.org", Confirmed: true}, "state")
	newer := []byte(`{"format":9,"confirmed":false}`)
	newer = append(binary.BigEndian.AppendUint32([]byte("countersign-backup\n"), uint32(len(newer))), newer...)
	newer = binary.BigEndian.AppendUint32(newer, crc32.Checksum(newer, crc32.MakeTable(crc32.Castagnoli)))
	for name, c := range map[string]struct {
		there []byte
		says  string // empty: it may
	}{
		"nothing":            {nil, ""},
		"a confirmed one":    {confirmed, "the new backup may be less complete"},
		"an unconfirmed one": {backupOf(t, kek, backup.Header{TrustDomain: "example.org"}, "state"), ""},
		"one cut off":        {confirmed[:len(confirmed)-1], ""},
		"another file":       {[]byte("notes"), ""},
		"a newer release's":  {newer, "the existing backup cannot be checked"},
	} {
		path := filepath.Join(t.TempDir(), "backup")
		if c.there != nil {
			if err := os.WriteFile(path, c.there, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if err := CheckReplace(t.Context(), folder(""), path, backup.Header{}); (c.says == "") != (err == nil) ||
			err != nil && (!strings.Contains(err.Error(), c.says) || !errors.Is(err, identity.ErrPrecondition)) {
			t.Errorf("%s: %v, want %q", name, err, c.says)
		}
		if err := CheckReplace(t.Context(), folder(""), path, backup.Header{Confirmed: true}); err != nil {
			t.Errorf("%s, by a confirmed one: %v", name, err)
		}
	}
}

// backupOf is a backup with any state.
func backupOf(t *testing.T, kek seal.KEK, h backup.Header, state string) []byte {
	t.Helper()
	ring, err := seal.NewKeyring()
	if err != nil {
		t.Fatal(err)
	}
	var b bytes.Buffer
	h.Member, h.CreatedAt = "ca-1", time.Now()
	if err := backup.Save(context.Background(), &b, kek, h, ring, int64(len(state)),
		func(w io.Writer) error { _, err := io.WriteString(w, state); return err }); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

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

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/store/seal"
)

// TestMayReplace checks which files --force may replace with an unconfirmed backup.
func TestMayReplace(t *testing.T) {
	kek, err := seal.OpenKEK(t.Context(), "file:"+filepath.Join(t.TempDir(), "kek"), seal.Options{})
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
		err := CheckReplace(t.Context(), folder(""), path, backup.Header{})
		refusedAsWanted := errors.Is(err, identity.ErrPrecondition) && strings.Contains(err.Error(), c.says)
		if (c.says == "") != (err == nil) || (err != nil && !refusedAsWanted) {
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

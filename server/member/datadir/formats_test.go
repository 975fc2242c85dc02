package datadir

import (
	"bytes"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/config"
)

// dataFiles is a data folder with the files of testdata/data: those of a member of level 3, but for its log and state.
// Its key is of use for nothing else.
func dataFiles(t *testing.T) *config.Server {
	t.Helper()
	c := serverConfig(t.TempDir())
	copyPrivate(t, c.DataDir, "testdata/data")
	if err := errors.Join(os.Mkdir(filepath.Join(c.DataDir, "raft"), 0o700),
		os.WriteFile(filepath.Join(c.DataDir, "raft/log.db"), []byte("looked at by raft alone"), 0o600)); err != nil {
		t.Fatal(err)
	}
	return c
}

// copyPrivate copies a folder so that its owner alone can read it. Git keeps no more than who may execute a file.
func copyPrivate(t *testing.T, to, from string) {
	t.Helper()
	if err := os.CopyFS(to, os.DirFS(from)); err != nil {
		t.Fatal(err)
	}
	err := filepath.Walk(to, func(path string, info os.FileInfo, err error) error {
		if err != nil {
			return err
		}
		if info.IsDir() {
			return os.Chmod(path, 0o700)
		}
		return os.Chmod(path, 0o600)
	})
	if err != nil {
		t.Fatal(err)
	}
}

// TestDataFiles reads each file of a data folder as it was written.
func TestDataFiles(t *testing.T) {
	const x509 = "a2371f7c81ce0d9175efbf363c43db3b30c71918"
	c := dataFiles(t)
	d, err := Open(t.Context(), c, bootstrap)
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	logger := slog.New(slog.DiscardHandler)
	if got := d.Keyring.Terms(); !slices.Equal(got, []uint32{1, 2}) || !d.member.Bootstrap || d.member.Unclaimed {
		t.Errorf("keyring %v, member.json %+v", got, d.member)
	}
	known, err := d.LoadKnown(func(msg string, args ...any) { t.Error(msg, args) })
	if err != nil || known.Revision != 29 || known.Level != 3 || known.Sequence != 3 || len(known.Authorities) != 3 ||
		known.Authorities[1].ID != x509 || len(known.Members) != 1 {
		t.Fatalf("authorities.json: %+v, %v", known, err)
	}
	for _, a := range known.Authorities {
		if _, err := d.OpenAuthorityKey(a); err != nil {
			t.Error(err)
		}
	}
	if err := d.OpenMemberKey(logger); err != nil || !bytes.Equal(d.MemberKey.Public, known.Members[0].Key) {
		t.Errorf("member.key: %s, %v", base64.StdEncoding.EncodeToString(d.MemberKey.Public), err)
	}
	until, err := d.loadIssued()
	if err != nil || len(until) != 1 || !until[x509].Equal(time.Date(2026, 12, 19, 5, 19, 34, 0, time.UTC)) {
		t.Errorf("issued.json: %v, %v", until, err)
	}
	if at := d.LastSeen(logger); !at.Equal(time.Date(2026, 12, 18, 17, 14, 41, 232773152, time.UTC)) {
		t.Errorf("clock.json: %v", at)
	}
}

// Files of a newer release are not treated as damaged, and stay unchanged. A member can start without some of them.
func TestNewerDataFiles(t *testing.T) {
	for name, optional := range map[string]bool{
		"member.json": false, "keyring": false, "authorities.json": false, "member.key": false, "issued.json": true,
		"clock.json": true,
	} {
		t.Run(name, func(t *testing.T) {
			c := dataFiles(t)
			var log bytes.Buffer
			logger := slog.New(slog.NewTextHandler(&log, nil))
			path := filepath.Join(c.DataDir, name)
			raw, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			newer := strings.NewReplacer(`"version":1`, `"new":{},"version":2`, `"format":1`, `"new":{},"format":2`).
				Replace(string(raw))
			if err := os.WriteFile(path, []byte(newer), 0o600); err != nil {
				t.Fatal(err)
			}
			d, err := Open(t.Context(), c, bootstrap)
			if err == nil {
				defer d.Close()
				err = d.OpenMemberKey(logger)
			}
			if err == nil {
				_, err = d.LoadKnown(logger.Error)
			}
			if err == nil {
				d.IssuedUntil(logger)
				d.LastSeen(logger)
			}
			said := fmt.Sprint(err, log.String())
			if optional != (err == nil) || !strings.Contains(said, path) ||
				!strings.Contains(said,
					"has format version 2, but this release reads version 1. Use the newer release that wrote it") {
				t.Errorf("%v, log %s", err, log.String())
			}
			if now, err := os.ReadFile(path); err != nil || string(now) != newer {
				t.Errorf("it was changed to %s, %v", now, err)
			}
		})
	}
}

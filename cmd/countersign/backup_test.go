package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/backup"
	"countersign.io/countersign/member/backups"
	"countersign.io/countersign/seal"
	"countersign.io/countersign/store"
)

func TestInspect(t *testing.T) {
	s := newSide(t, "example.org", "")
	c, file := s.c, filepath.Join(t.TempDir(), "backup")
	for _, name := range []string{"a", "b", "c"} {
		s.run(0, "", "entry", "create", "-s", "k8s:ns:"+name, "--id", "spiffe://example.org/"+name)
	}
	s.run(0, "", "backup", "save", file)
	conf := filepath.Join(filepath.Dir(file), "server.yaml")
	if err := os.WriteFile(conf, fmt.Appendf(nil, "version: 1\ntrust_domain: example.org\nname: ca-1\nadvertise: ca-1:1\ndata_dir: %s\nbackup: {key: '%s'}\n", c.DataDir, c.Backup.Key), 0o600); err != nil {
		t.Fatal(err)
	}
	if out, _ := s.run(0, "", "backup", "rehearse", file, "-c", conf); !strings.Contains(out, "signed under the cluster's authority") {
		t.Error(out)
	}
	code, out, errOut := command("backup", "inspect", file)
	if code != 0 || !strings.Contains(out, "example.org") || !strings.Contains(out, c.Backup.Key[5:]) || strings.Contains(out, "verified") {
		t.Errorf("without a key: %d %s %s", code, out, errOut)
	}
	for _, args := range [][]string{{"--key", c.Backup.Key}, {"-c", conf}} {
		code, out, errOut = command(append([]string{"backup", "inspect", file, "-o", "json"}, args...)...)
		var r backups.Report
		if err := json.Unmarshal([]byte(out), &r); code != 0 || err != nil || r.State == nil || r.State.Entries != 3 || r.State.TrustDomain != "example.org" || r.Header.Member != "ca-1" || !r.Header.Confirmed {
			t.Errorf("%v: %d %s %s: %v", args, code, out, errOut, err)
		}
	}
	raw, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	bad := filepath.Join(t.TempDir(), "bad")
	for name, b := range map[string][]byte{"cut off": raw[:len(raw)/2], "another file": []byte("hello"), "empty": nil} {
		if err := os.WriteFile(bad, b, 0o600); err != nil {
			t.Fatal(err)
		}
		if code, _, errOut := command("backup", "inspect", bad); code != 2 || !strings.Contains(errOut, "at byte") || !strings.Contains(errOut, bad) {
			t.Errorf("%s: %d %s", name, code, errOut)
		}
	}
	if err := os.WriteFile(bad, flipped(raw, len(raw)-1), 0o600); err != nil {
		t.Fatal(err)
	}
	if code, _, errOut := command("backup", "inspect", bad, "--key", c.Backup.Key); code != 2 || !strings.Contains(errOut, "damaged in bytes") {
		t.Errorf("flipped: %d %s", code, errOut)
	}
	kek, err := seal.OpenKEK(context.Background(), c.Backup.Key, seal.Options{MustExist: true})
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(bad, backupOf(t, kek, backup.Header{TrustDomain: "example.org"}, emptyState(t, "example.org")), 0o600); err != nil {
		t.Fatal(err)
	}
	code, out, errOut = command("backup", "inspect", bad, "--key", c.Backup.Key)
	if code != 2 || !strings.Contains(out, "0 authorities") || !strings.Contains(errOut, bad+": invalid input: the backup holds no authority") {
		t.Errorf("of a member without its state: %d %s %s", code, out, errOut)
	}
}

func flipped(b []byte, at int) []byte {
	out := bytes.Clone(b)
	out[at] ^= 0x10
	return out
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
	if err := backup.Save(context.Background(), &b, kek, h, ring, int64(len(state)), func(w io.Writer) error { _, err := io.WriteString(w, state); return err }); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

// emptyState is what a member has before the first entry of the log.
func emptyState(t *testing.T, td string) string {
	t.Helper()
	s, err := store.Open(store.Config{Dir: filepath.Join(t.TempDir(), "state"), TrustDomain: spiffeid.RequireTrustDomainFromString(td)})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	snap, err := s.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	defer snap.Release()
	var b bytes.Buffer
	if _, err := snap.WriteTo(&b); err != nil {
		t.Fatal(err)
	}
	return b.String()
}

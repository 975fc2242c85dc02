package sealkey

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/store/seal"
)

const (
	sampleCopy    = "testdata/" + BackupKeyFile
	sampleSealKey = "the seal key of this sample file"
)

func keyOf(t testing.TB, text string) seal.KEK {
	t.Helper()
	kek, err := seal.NewKEK("test:key", []byte(text))
	if err != nil {
		t.Fatal(err)
	}
	return kek
}

func TestBackupKeySample(t *testing.T) {
	want := make([]byte, 32)
	for i := range want {
		want[i] = byte(i)
	}
	got, err := UnwrapBackupKey(t.Context(), keyOf(t, sampleSealKey), "example.org", sampleCopy)
	if err != nil || !bytes.Equal(got, want) {
		t.Fatalf("got the key %x and error %v, want %x", got, err, want)
	}
	if kek, err := BackupKEK(got); err != nil || kek.URI() != "backup-key:1765daace48d8512" {
		t.Errorf("got %v and error %v, want the fingerprint that the sample has", kek, err)
	}
}

func TestBackupKeyCopyIsAuthenticated(t *testing.T) {
	raw, err := os.ReadFile(sampleCopy)
	if err != nil {
		t.Fatal(err)
	}
	sample := string(raw)
	relabelled := strings.Replace(sample, "1765daace48d8512", "0123456789abcdef", 1)
	for name, c := range map[string]struct{ file, sealKey, trustDomain string }{
		"another seal key":     {sample, strings.ToUpper(sampleSealKey), "example.org"},
		"another trust domain": {sample, sampleSealKey, "example.com"},
		"another fingerprint":  {relabelled, sampleSealKey, "example.org"},
		"a truncated file":     {sample[:40], sampleSealKey, "example.org"},
		"an empty file":        {"", sampleSealKey, "example.org"},
	} {
		path := filepath.Join(t.TempDir(), BackupKeyFile)
		if err := os.WriteFile(path, []byte(c.file), 0o600); err != nil {
			t.Fatal(err)
		}
		_, err := UnwrapBackupKey(t.Context(), keyOf(t, c.sealKey), c.trustDomain, path)
		if !errors.Is(err, seal.ErrOpen) || !strings.Contains(err.Error(), path) {
			t.Errorf("%s: got the error %v, want ErrOpen with the file's name", name, err)
		}
	}
}

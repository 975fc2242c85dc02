package member

import (
	"archive/zip"
	"crypto/x509"
	"os"
	"path/filepath"
	"testing"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/config"
	"countersign.io/countersign/secrets/secret"
)

// release2Member unpacks testdata/release2.zip. It holds the data folder of a member of commit 457e2a63 that was killed
// on 28 December 2026, with its last writes in log.tail, and its last backup. Its keys are used nowhere else.
func release2Member(t *testing.T) (c *config.Server, backupFile string, asOf func(*member)) {
	t.Helper()
	return zippedMember(t, "testdata/release2.zip", release2Time())
}

// zippedMember unpacks a data folder and its backup. With asOf, a member's clock runs from the time given.
func zippedMember(t *testing.T, file string, from time.Time) (c *config.Server, backupFile string, asOf func(*member)) {
	t.Helper()
	sample, err := zip.OpenReader(file)
	if err != nil {
		t.Fatal(err)
	}
	defer sample.Close()
	dir := t.TempDir()
	if err := os.CopyFS(dir, sample); err != nil {
		t.Fatal(err)
	}
	c = testConfig(t)
	copyPrivate(t, c.DataDir, filepath.Join(dir, "data"))
	c.Seal.Key = "file:" + filepath.Join(c.DataDir, "kek")
	c.Backup.Key = c.Seal.Key
	shift := time.Until(from)
	return c, filepath.Join(dir, "backup"), func(m *member) {
		m.hooks.now = func() time.Time { return time.Now().Add(shift).Round(0) }
	}
}

func release2Time() time.Time { return time.Date(2026, 12, 28, 12, 0, 0, 0, time.UTC) }

// wantRelease2 checks the sample's records. The second entry was its last write.
func (m *member) wantRelease2(t *testing.T) {
	t.Helper()
	entries, _ := m.store.Entries("", 10)
	intentions, _ := m.store.Intentions("", 10)
	_, agent := m.store.Agent("spiffe://example.org/countersign/agent/join/UX7UH6GGQUORVX6CRM5MS23TFG")
	if len(entries) != 2 || len(intentions) != 1 || !agent || len(m.store.Authorities()) != 3 {
		t.Errorf("%d entries, %d intentions, %d authorities; agent: %t",
			len(entries), len(intentions), len(m.store.Authorities()), agent)
	}
	if _, err := m.store.Secret("gone"); err == nil {
		t.Error("the destroyed secret is back")
	}
	s, err := m.store.Secret("app/password")
	if err != nil || s.Newest().Size != len("sample") {
		t.Fatalf("the secret: %+v, %v", s, err)
	}
	if _, err := m.data.Keyring.Open(s.WrappedKey, secret.KeyAD(m.td, s.Name)); err != nil {
		t.Errorf("the secret's key: %v", err)
	}
	until(t, "it knows the compromised JWT key", func() bool { return len(m.compromised.Hashes()) == 1 })
}

func TestSecondReleaseFolder(t *testing.T) {
	c, _, asOf := release2Member(t)
	roots := x509.NewCertPool()
	for range 2 {
		m, _, stop := startMember(t, c, asOf)
		m.wantRelease2(t)
		root, err := x509.ParseCertificate(m.store.Bundle().X509[0])
		if err != nil {
			t.Fatal(err)
		}
		roots.AddCert(root)
		stop()
	}
	rep, err := audit.VerifyDir(filepath.Join(c.DataDir, "audit"), audit.VerifyConfig{Roots: roots})
	if err != nil || len(rep.Faults) > 0 || rep.Records <= 54 {
		t.Errorf("its audit log: %+v, %v", rep, err)
	}
}

func TestSecondReleaseBackup(t *testing.T) {
	c, file, asOf := release2Member(t)
	c.DataDir += "-restored"
	if _, err := dirOf(t, c).Restore(t.Context(), c, file, release2Time(), nil); err != nil {
		t.Fatal(err)
	}
	m, _, _ := startMember(t, c, asOf)
	m.wantRelease2(t)
}

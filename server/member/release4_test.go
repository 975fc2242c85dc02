package member

import (
	"crypto/x509"
	"path/filepath"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/secrets/secret"
)

// release4Sample holds the data folder of a member of commit 1db91e07 that was killed on 30 December 2026. It revoked
// /web before a restart, and /db after it. Its backup lacks the entry and the revocation of /late. Its keys are used
// nowhere else.
const release4Sample = "testdata/release4.zip"

func release4Time() time.Time { return time.Date(2026, 12, 30, 14, 30, 0, 0, time.UTC) }

// wantRelease4 checks the sample's records once the cluster has left level 5.
func (m *member) wantRelease4(t *testing.T, wantEntries int, revoked ...string) {
	t.Helper()
	entries, _ := m.store.Entries("", 10)
	if len(entries) != wantEntries || len(m.store.Scopes()) != 1 || len(m.store.ACMEAccounts()) != 1 {
		t.Errorf("%d entries, %d scopes and %d ACME accounts, want %d, 1 and 1",
			len(entries), len(m.store.Scopes()), len(m.store.ACMEAccounts()), wantEntries)
	}
	for _, path := range revoked {
		if r, ok := m.store.Revocation(m.td.IDString() + path); !ok || r.Deleted {
			t.Errorf("the revocation of %s is %+v, want it in force", path, r)
		}
	}
	if m.store.Revocations().Blocks(spiffeid.RequireFromPath(m.td, "/web"), release4Time()) == nil {
		t.Error("the block of /web is lost")
	}
	s, err := m.store.Secret("app/password")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := m.data.Keyring.Open(s.WrappedKey, secret.KeyAD(m.td, s.Name)); err != nil {
		t.Errorf("the secret's key: %v", err)
	}
}

func TestFourthReleaseFolder(t *testing.T) {
	c, _, asOf := zippedMember(t, release4Sample, release4Time())
	m, _, stop := startMember(t, c, asOf)
	m.wantRelease4(t, 2, "/web", "/db", "/late")
	root, err := x509.ParseCertificate(m.store.Bundle().X509[0])
	if err != nil {
		t.Fatal(err)
	}
	stop()
	roots := x509.NewCertPool()
	roots.AddCert(root)
	rep, err := audit.VerifyDir(filepath.Join(c.DataDir, "audit"), audit.VerifyConfig{Roots: roots})
	if err != nil || len(rep.Faults) > 0 || rep.Records <= 50 {
		t.Errorf("its audit log: %+v, %v", rep, err)
	}
}

func TestFourthReleaseBackup(t *testing.T) {
	c, file, asOf := zippedMember(t, release4Sample, release4Time())
	c.DataDir += "-restored"
	if _, err := dirOf(t, c).Restore(t.Context(), c, file, release4Time(), nil); err != nil {
		t.Fatal(err)
	}
	m, _, _ := startMember(t, c, asOf)
	m.wantRelease4(t, 1, "/web", "/db")
}

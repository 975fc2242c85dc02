package member

import (
	"crypto/x509"
	"path/filepath"
	"testing"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/secrets/secret"
)

// release3Sample holds the data folder of a member of commit 8e56fc6e that was killed on 29 December 2026, and a backup
// from before its last write, which made an entry. Its keys are used nowhere else.
const release3Sample = "testdata/release3.zip"

func release3Time() time.Time { return time.Date(2026, 12, 29, 19, 15, 0, 0, time.UTC) }

// wantRelease3 checks the sample's records once the cluster has left level 4.
func (m *member) wantRelease3(t *testing.T, wantEntries int) {
	t.Helper()
	entries, _ := m.store.Entries("", 10)
	intentions, _ := m.store.Intentions("", 10)
	for kind, n := range map[string][2]int{
		"entries":            {len(entries), wantEntries},
		"intentions":         {len(intentions), 1},
		"kube clusters":      {len(m.store.KubeClusters()), 1},
		"identity providers": {len(m.store.Providers()), 3},
		"role bindings":      {len(m.store.RoleBindings()), 1},
		"ACME accounts":      {len(m.store.ACMEAccounts()), 1},
		"secret policies":    {len(m.store.SecretPolicies()), 2},
	} {
		if n[0] != n[1] {
			t.Errorf("%d %s, want %d", n[0], kind, n[1])
		}
	}
	for _, e := range entries {
		if e.Generation != 0 || e.PowerGeneration != 0 {
			t.Errorf("the upgrade gave entry %s a generation, which ends its SVIDs", e.ID)
		}
	}
	s, err := m.store.Secret("app/password")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := m.data.Keyring.Open(s.WrappedKey, secret.KeyAD(m.td, s.Name)); err != nil {
		t.Errorf("the secret's key: %v", err)
	}
}

func TestThirdReleaseFolder(t *testing.T) {
	c, _, asOf := zippedMember(t, release3Sample, release3Time())
	roots := x509.NewCertPool()
	for range 2 {
		m, _, stop := startMember(t, c, asOf)
		m.wantRelease3(t, 5)
		root, err := x509.ParseCertificate(m.store.Bundle().X509[0])
		if err != nil {
			t.Fatal(err)
		}
		roots.AddCert(root)
		stop()
	}
	rep, err := audit.VerifyDir(filepath.Join(c.DataDir, "audit"), audit.VerifyConfig{Roots: roots})
	if err != nil || len(rep.Faults) > 0 || rep.Records <= 50 {
		t.Errorf("its audit log: %+v, %v", rep, err)
	}
}

func TestThirdReleaseBackup(t *testing.T) {
	c, file, asOf := zippedMember(t, release3Sample, release3Time())
	c.DataDir += "-restored"
	if _, err := dirOf(t, c).Restore(t.Context(), c, file, release3Time(), nil); err != nil {
		t.Fatal(err)
	}
	m, _, _ := startMember(t, c, asOf)
	m.wantRelease3(t, 4)
}

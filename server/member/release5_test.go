package member

import (
	"crypto/x509"
	"path/filepath"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/member/datadir"
)

// release5Sample holds the data directory of a member of 0.5.0 (commit 6bdd17a5) that ran with cluster.hold_level and
// was killed. Before a restart, it destroyed the secret "gone", narrowed a scope so that an entry was orphaned, and
// blocked /web. After the restart, it revoked /db. Its backup lacks the entry and the revocation of /late. Its keys are
// used nowhere else.
const release5Sample = "testdata/release5.zip"

const release5Cluster revocation.Cluster = 1239268836899854732

func release5Time() time.Time { return time.Date(2026, 12, 31, 10, 15, 0, 0, time.UTC) }

// wantRelease5 checks the sample's records, and above all those that level 6 has added.
func (m *member) wantRelease5(t *testing.T, wantEntries int, revoked ...string) {
	t.Helper()
	entries, _ := m.store.Entries("", 10)
	if len(entries) != wantEntries || len(m.store.Scopes()) != 1 || len(m.store.ACMEAccounts()) != 1 {
		t.Errorf("%d entries, %d scopes and %d ACME accounts, want %d, 1 and 1",
			len(entries), len(m.store.Scopes()), len(m.store.ACMEAccounts()), wantEntries)
	}
	if got := m.store.ClusterName(); got != release5Cluster {
		t.Errorf("the cluster's name is %d, want %d", got, release5Cluster)
	}
	for _, path := range revoked {
		if r, ok := m.store.Revocation(m.td.IDString() + path); !ok || r.Deleted || r.Cluster != release5Cluster {
			t.Errorf("the revocation of %s is %+v, want it in force, with the cluster's name", path, r)
		}
	}
	if m.store.Revocations().Blocks(spiffeid.RequireFromPath(m.td, "/web"), release5Time()) == nil {
		t.Error("the block of /web is lost")
	}
	epochs := m.store.History().Epochs
	if len(epochs) < 2 || epochs[0].Cause != epoch.First || epochs[1].Cause != epoch.Restart {
		t.Errorf("the epochs are %+v, want the first one and that of the restart at their start", epochs)
	}
	if notes, err := m.store.Stranded(); err != nil || len(notes) != 1 {
		t.Errorf("the orphaned records are %v (%v), want one entry", notes, err)
	}
	if put, destroyed, err := m.store.SecretEvents("gone"); err != nil || put != 0 || destroyed == 0 {
		t.Errorf("the secret was put at %d and destroyed at %d (%v), want only a destruction", put, destroyed, err)
	}
	s, err := m.store.Secret("app/password")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := m.data.Keyring.Open(s.WrappedKey, secret.KeyAD(m.td, s.Name)); err != nil {
		t.Errorf("the secret's key: %v", err)
	}
}

func TestFifthReleaseFolder(t *testing.T) {
	c, _, asOf := zippedMember(t, release5Sample, release5Time())
	m, _, stop := startMember(t, c, asOf)
	m.wantRelease5(t, 2, "/web", "/db", "/late")
	if m.data.BackupRevision() == 0 {
		t.Error("backup.json gives no revision, want that of the sample's backup")
	}
	m.wantContinuedAuditLog(t, stop, 51)
}

// wantContinuedAuditLog stops the member, and verifies the sample's audit log with the records that were added to it.
func (m *member) wantContinuedAuditLog(t *testing.T, stop func(), sampleRecords uint64) {
	t.Helper()
	root, err := x509.ParseCertificate(m.store.Bundle().X509[0])
	if err != nil {
		t.Fatal(err)
	}
	stop()
	roots := x509.NewCertPool()
	roots.AddCert(root)
	rep, err := audit.VerifyDir(filepath.Join(m.c.DataDir, "audit"), audit.VerifyConfig{Roots: roots})
	if err != nil || len(rep.Faults) > 0 || rep.Records <= sampleRecords {
		t.Errorf("the audit log is %+v (%v), want no faults, and more than the sample's %d records",
			rep, err, sampleRecords)
	}
}

func TestFifthReleaseHold(t *testing.T) {
	c, _, _ := zippedMember(t, release5Sample, release5Time())
	sameProgram := datadir.HoldProgram{Release: "0.5.0-dev", Level: 6}
	since, err := datadir.UpgradedAt(filepath.Join(c.DataDir, "hold.json"), sameProgram, release5Time())
	if err != nil || !since.Before(release5Time()) {
		t.Errorf("the level is held since %v (%v), want the sample's time, before %v", since, err, release5Time())
	}
}

func TestFifthReleaseBackup(t *testing.T) {
	c, file, asOf := zippedMember(t, release5Sample, release5Time())
	c.DataDir += "-restored"
	if _, err := dirOf(t, c).Restore(t.Context(), c, file, release5Time(), nil); err != nil {
		t.Fatal(err)
	}
	m, _, _ := startMember(t, c, asOf)
	m.wantRelease5(t, 1, "/web", "/db")
}

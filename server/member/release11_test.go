package member

import (
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/keyfile"
)

// release11Sample holds the data directory of a member of 0.11.0 (commit da52ae66) that was killed. Before a restart,
// it stored a secret, the entry of /web and the cluster's backup key. After the restart, it revoked /web. Its backup is
// encrypted with its seal key, and lacks the entry and the revocation of /late. Its keys are used nowhere else.
const release11Sample = "testdata/release11.zip"

func release11Time() time.Time { return time.Date(2027, 1, 8, 16, 49, 0, 0, time.UTC) }

// wantRelease11 checks the sample's records, including the backup key that needs level 10.
func (m *member) wantRelease11(t *testing.T, wantEntries int, revoked ...string) {
	t.Helper()
	m.wantSampleRecords(t, wantEntries, revoked, map[string]string{"app/password": "sample"})

	stored, ok := m.store.BackupKey()
	if !ok {
		t.Fatal("the cluster has no backup key, want that of the sample")
	}
	key, err := m.data.Keyring.Open(stored.SealedKey, identity.BackupKeyAD(m.td))
	if got, want := keyfile.Fingerprint(key), "d69fb83a6965988e"; err != nil || got != want {
		t.Errorf("the backup key has the fingerprint %s (%v), want %s", got, err, want)
	}
}

func TestEleventhReleaseFolder(t *testing.T) {
	c, _, asOf := zippedMember(t, release11Sample, release11Time())
	m, _, stop := startMember(t, c, asOf)
	m.wantRelease11(t, 2, "/web", "/late")
	m.wantContinuedAuditLog(t, stop, 42)
}

func TestEleventhReleaseBackup(t *testing.T) {
	c, file, asOf := zippedMember(t, release11Sample, release11Time())
	restoreSample(t, c, file, asOf)

	m, _, _ := startMember(t, c, asOf)
	m.wantRelease11(t, 1, "/web")
}

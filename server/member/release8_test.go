package member

import (
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

// release8Sample holds the data directory of a member of 0.8.0 (commit a2de080e) that was killed. Before a restart, it
// stored a secret, and rotated its JWT key with --taint. After the restart, it revoked /web. Its backup lacks the entry
// and the revocation of /late. Its keys are used nowhere else.
const release8Sample = "testdata/release8.zip"

func release8Time() time.Time { return time.Date(2027, 1, 2, 18, 29, 0, 0, time.UTC) }

// wantRelease8 checks the sample's records, including the hurried taint that needs level 9.
func (m *member) wantRelease8(t *testing.T, wantEntries int, revoked ...string) {
	t.Helper()
	m.wantSampleRecords(t, wantEntries, revoked, map[string]string{"app/password": "sample"})

	if !slices.ContainsFunc(m.store.Authorities(), func(a identity.Authority) bool { return a.Hurried }) {
		t.Error("no authority has a hurried taint, want the first JWT key to have one")
	}
}

func TestEighthReleaseFolder(t *testing.T) {
	c, _, asOf := zippedMember(t, release8Sample, release8Time())
	m, _, stop := startMember(t, c, asOf)
	m.wantRelease8(t, 2, "/web", "/late")
	m.wantContinuedAuditLog(t, stop, 52)
}

func TestEighthReleaseBackup(t *testing.T) {
	c, file, asOf := zippedMember(t, release8Sample, release8Time())
	c.DataDir += "-restored"
	if _, err := dirOf(t, c).Restore(t.Context(), c, file, release8Time(), nil); err != nil {
		t.Fatal(err)
	}

	m, _, _ := startMember(t, c, asOf)
	m.wantRelease8(t, 1, "/web")
}

package member

import (
	"testing"
	"time"
)

// release10Sample holds the data directory of a member of 0.10.0 (commit a71df525) that was killed. Before a restart,
// it stored a secret and the entry of /web. After the restart, it revoked /web. Its backup lacks the entry and the
// revocation of /late. Its keys are used nowhere else.
const release10Sample = "testdata/release10.zip"

func release10Time() time.Time { return time.Date(2027, 1, 5, 8, 55, 0, 0, time.UTC) }

func TestTenthReleaseFolder(t *testing.T) {
	c, _, asOf := zippedMember(t, release10Sample, release10Time())
	m, _, stop := startMember(t, c, asOf)
	m.wantSampleRecords(t, 2, []string{"/web", "/late"}, map[string]string{"app/password": "sample"})
	m.wantContinuedAuditLog(t, stop, 38)
}

func TestTenthReleaseBackup(t *testing.T) {
	c, file, asOf := zippedMember(t, release10Sample, release10Time())
	c.DataDir += "-restored"
	if _, err := dirOf(t, c).Restore(t.Context(), c, file, release10Time(), nil); err != nil {
		t.Fatal(err)
	}

	m, _, _ := startMember(t, c, asOf)
	m.wantSampleRecords(t, 1, []string{"/web"}, map[string]string{"app/password": "sample"})
}

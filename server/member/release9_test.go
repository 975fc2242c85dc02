package member

import (
	"testing"
	"time"
)

// release9Sample holds the data directory of a member of 0.9.0 (commit bffa0c52) that was killed. Before a restart, it
// stored a secret and the entry of /web. After the restart, it revoked /web. Its backup lacks the entry and the
// revocation of /late. Its keys are used nowhere else.
const release9Sample = "testdata/release9.zip"

func release9Time() time.Time { return time.Date(2027, 1, 4, 15, 18, 0, 0, time.UTC) }

func TestNinthReleaseFolder(t *testing.T) {
	c, _, asOf := zippedMember(t, release9Sample, release9Time())
	m, _, stop := startMember(t, c, asOf)
	m.wantSampleRecords(t, 2, []string{"/web", "/late"}, map[string]string{"app/password": "sample"})
	m.wantContinuedAuditLog(t, stop, 38)
}

func TestNinthReleaseBackup(t *testing.T) {
	c, file, asOf := zippedMember(t, release9Sample, release9Time())
	c.DataDir += "-restored"
	if _, err := dirOf(t, c).Restore(t.Context(), c, file, release9Time(), nil); err != nil {
		t.Fatal(err)
	}

	m, _, _ := startMember(t, c, asOf)
	m.wantSampleRecords(t, 1, []string{"/web"}, map[string]string{"app/password": "sample"})
}

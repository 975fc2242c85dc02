package member

import (
	"testing"
	"time"
)

// release7Sample holds the data directory of a member of 0.7.0 (commit 43fe5269) that was killed. Before a restart, it
// stored a secret and a partner's bundle with 40 JWT keys. After the restart, it revoked /web. Its backup lacks the
// entry and the revocation of /late. Its keys are used nowhere else, and the partner's address is on loopback.
const release7Sample = "testdata/release7.zip"

func release7Time() time.Time { return time.Date(2027, 1, 2, 7, 17, 0, 0, time.UTC) }

// wantRelease7 checks the sample's records, including the bundle whose size needs level 8.
func (m *member) wantRelease7(t *testing.T, wantEntries int, revoked ...string) {
	t.Helper()
	m.wantSampleRecords(t, wantEntries, revoked, map[string]string{"app/password": "sample"})

	partners := m.store.Federations()
	if len(partners) != 1 || partners[0].Bundle == nil || len(partners[0].Bundle.JWT) != 40 {
		t.Errorf("the federations are %+v, want one with 40 JWT keys", partners)
	}
}

func TestSeventhReleaseFolder(t *testing.T) {
	c, _, asOf := zippedMember(t, release7Sample, release7Time())
	m, _, stop := startMember(t, c, asOf)
	m.wantRelease7(t, 2, "/web", "/late")
	m.wantContinuedAuditLog(t, stop, 42)
}

func TestSeventhReleaseBackup(t *testing.T) {
	c, file, asOf := zippedMember(t, release7Sample, release7Time())
	c.DataDir += "-restored"
	if _, err := dirOf(t, c).Restore(t.Context(), c, file, release7Time(), nil); err != nil {
		t.Fatal(err)
	}

	m, _, _ := startMember(t, c, asOf)
	m.wantRelease7(t, 1, "/web")
}

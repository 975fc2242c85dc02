package member

import (
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/secrets/secret"
)

// release6Sample holds the data directory of a member of 0.6.0 (commit c4a58e27) that was killed. Before a restart, it
// stored a secret and added a database with --act-as-group. After the restart, it revoked /web. Its backup lacks the
// entry and the revocation of /late. Its keys and its password are used nowhere else.
const release6Sample = "testdata/release6.zip"

func release6Time() time.Time { return time.Date(2027, 1, 1, 13, 15, 0, 0, time.UTC) }

// wantRelease6 checks the sample's records, including the database's setting that level 7 has added.
func (m *member) wantRelease6(t *testing.T, wantEntries int, revoked ...string) {
	t.Helper()
	m.wantSampleRecords(t, wantEntries, revoked,
		map[string]string{"app/password": "sample", "database/shop": `"act_as_group":true`})
	if n := len(m.store.Databases()); n != 1 {
		t.Errorf("%d databases, want 1", n)
	}
}

// wantSampleRecords checks the number of entries, the revoked paths, and a part of each secret's value.
func (m *member) wantSampleRecords(t *testing.T, wantEntries int, revoked []string, secrets map[string]string) {
	t.Helper()
	entries, _ := m.store.Entries("", 10)
	if len(entries) != wantEntries {
		t.Errorf("%d entries, want %d", len(entries), wantEntries)
	}
	for _, path := range revoked {
		if r, ok := m.store.Revocation(m.td.IDString() + path); !ok || r.Deleted {
			t.Errorf("the revocation of %s is %+v, want it in force", path, r)
		}
	}
	envelope := secret.Envelope{TrustDomain: m.td, Unwrap: m.data.Keyring.Open}
	for name, want := range secrets {
		sealed, err := m.store.SealedSecret(name, 0)
		if err != nil {
			t.Fatal(err)
		}
		if value, err := envelope.Open(sealed); err != nil || !strings.Contains(string(value), want) {
			t.Errorf("the secret %s is %q (%v), want %q in it", name, value, err, want)
		}
	}
}

func TestSixthReleaseFolder(t *testing.T) {
	c, _, asOf := zippedMember(t, release6Sample, release6Time())
	m, _, stop := startMember(t, c, asOf)
	m.wantRelease6(t, 2, "/web", "/late")
	m.wantContinuedAuditLog(t, stop, 40)
}

func TestSixthReleaseBackup(t *testing.T) {
	c, file, asOf := zippedMember(t, release6Sample, release6Time())
	c.DataDir += "-restored"
	if _, err := dirOf(t, c).Restore(t.Context(), c, file, release6Time(), nil); err != nil {
		t.Fatal(err)
	}
	m, _, _ := startMember(t, c, asOf)
	m.wantRelease6(t, 1, "/web")
}

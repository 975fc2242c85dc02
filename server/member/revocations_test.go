package member

import (
	"crypto/x509"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/store"
)

func (m *member) signFor(t *testing.T, id spiffeid.ID) *revocation.SVID {
	t.Helper()
	p, err := m.ca.PrepareX509(identity.Issuance{ID: id, PublicKey: newKey(t).Public()})
	if err != nil {
		t.Fatal(err)
	}
	svid, err := p.Issue()
	if err != nil {
		t.Fatal(err)
	}
	leaf, err := x509.ParseCertificate(svid.Chain[0])
	if err != nil {
		t.Fatal(err)
	}
	return new(revocation.OfCertificate(id, leaf))
}

func TestRevocationOutlastsARestore(t *testing.T) {
	c := testConfig(t)
	m, _, stop := startMember(t, c)
	until(t, "the cluster has the newest level", func() bool { return m.store.Level() == store.Level })
	early, web := filepath.Join(m.testDir(), "early"), spiffeid.RequireFromPath(m.td, "/web")
	m.saveTo(t, early)
	stolen := m.signFor(t, web)
	if _, err := adminv1.NewRevocationsClient(m.adminConn(t)).CreateRevocation(t.Context(),
		&adminv1.CreateRevocationRequest{Id: web.String()}); err != nil {
		t.Fatal(err)
	}
	replacement, ofAgents := m.signFor(t, web), m.store.Revocations()
	until(t, "the member has saved it", func() bool {
		kept, _ := m.data.LoadRevocations()
		return kept.Len() == 1
	})
	stop()
	saved, err := os.ReadFile(filepath.Join(c.DataDir, revocation.FileName))
	if err != nil {
		t.Fatal(err)
	}

	restore := func(file []byte) error {
		err := errors.Join(os.RemoveAll(c.DataDir), os.Mkdir(c.DataDir, 0o700))
		if file != nil {
			err = errors.Join(err, os.WriteFile(filepath.Join(c.DataDir, revocation.FileName), file, 0o600))
		}
		if err == nil {
			_, err = dirOf(t, c).Restore(t.Context(), c, early, time.Now(), nil)
		}
		return err
	}
	if err := restore(saved[1:]); err == nil || !strings.Contains(err.Error(), "replace it with another member's") {
		t.Errorf("with a damaged file: %v", err)
	}

	if err := restore(saved); err != nil {
		t.Fatal(err)
	}
	m, _, stop = startMember(t, c)
	refusesJustTheStolen := func() {
		t.Helper()
		set := m.store.Revocations()
		if set.Covers(stolen, time.Now()) == nil || set.Covers(replacement, time.Now()) != nil ||
			set.Covers(m.signFor(t, web), time.Now()) != nil {
			t.Error("the restored member does not refuse just the stolen SVID")
		}
	}
	refusesJustTheStolen()
	until(t, "the state has it again", func() bool { _, ok := m.store.Revocation(web.String()); return ok })
	refusesJustTheStolen()
	stop()

	if err := restore(nil); err != nil {
		t.Fatal(err)
	}
	m, _, _ = startMember(t, c)
	if ofAgents.Covers(m.signFor(t, web), time.Now()) != nil {
		t.Error("agents that remember a lost revocation refuse new SVIDs")
	}
}

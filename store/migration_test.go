package store

import (
	"bytes"
	"encoding/json"
	"errors"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/spiretest"
)

// SPIRE's keys need level 4, and are there after a restore, and while a member's state is behind.
func TestMigrationLasts(t *testing.T) {
	s, w, _ := newStoreAt(t, 1)
	spire := spiretest.NewAuthority(td.Name(), "SPIFFE")
	m := identity.Migration{
		Phase: identity.MigrationActive, Roots: []identity.SPIRERoot{{Cert: spire.Root.Raw}},
		JWT: []identity.JWTKey{{ID: spire.KeyID, PublicKey: spire.Root.RawSubjectPublicKeyInfo}},
	}
	if err := errors.Join(w.SetLevel(t.Context(), level3), w.PutMigration(t.Context(), m)); !errors.Is(err,
		identity.ErrPrecondition) || s.Migration() != nil {
		t.Fatalf("at level 3: %v", err)
	}
	if err := errors.Join(w.SetLevel(t.Context(), level4), w.PutMigration(t.Context(), m),
		w.RaiseSequence(t.Context(), 7)); err != nil {
		t.Fatal(err)
	}
	restored, behind := openAt(t, stateDir(t)), openAt(t, stateDir(t))
	var known Known
	if err := errors.Join(restored.Restore(bytes.NewReader(snapshotOf(t, s))),
		json.Unmarshal(must[[]byte](t)(json.Marshal(s.Known())), &known)); err != nil {
		t.Fatal(err)
	}
	behind.Know(known)
	for name, s := range map[string]*Store{"written": s, "restored": restored, "behind": behind} {
		own, both := s.Bundle(), s.WorkloadBundle()
		if len(own.X509)+len(own.JWT) != 0 || len(both.X509) != 1 || both.JWT[spire.KeyID] == nil ||
			both.Sequence != 7 || both != s.WorkloadBundle() || len(both.WITKeys()) != 0 {
			t.Errorf("%s: %+v, and for workloads %+v", name, own, both)
		}
	}
}

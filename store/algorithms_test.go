package store

import (
	"bytes"
	"crypto"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"os"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/bundlesize"
)

func authorityWith(t *testing.T, alg identity.Algorithm) identity.Authority {
	a := authority(identity.AuthorityX509, "it")
	key := must[crypto.Signer](t)(alg.GenerateKey())
	a.PublicKey = must[[]byte](t)(x509.MarshalPKIXPublicKey(key.Public()))
	return a
}

func TestAlgorithmSample(t *testing.T) {
	sample := bytes.TrimSpace(must[[]byte](t)(os.ReadFile("testdata/rotation-level11.json")))
	var r identity.Rotation
	if err := json.Unmarshal(sample, &r); err != nil || r.Algorithm != identity.MLDSA65 || r.Check() != nil {
		t.Fatalf("the sample changes to %q (%v), want a valid change to ml-dsa-65", r.Algorithm, err)
	}
	if got := rotationTable.needs(&r); got != level11 {
		t.Errorf("the sample needs level %d, want %d", got, level11)
	}
}

func TestAlgorithmsNeedLevel11(t *testing.T) {
	_, w, _ := newStoreAt(t, level10)
	for _, alg := range []identity.Algorithm{identity.P384, identity.MLDSA65} {
		_, err := w.CreateAuthority(t.Context(), authorityWith(t, alg))
		wantErr(t, err, identity.ErrPrecondition, "level 11")
		r := identity.Rotation{Kind: identity.AuthorityX509, Phase: identity.RotationPrepare, Algorithm: alg}
		_, err = w.PutRotation(t.Context(), now, r, 0)
		wantErr(t, err, identity.ErrPrecondition, "level 11")
	}
	must[identity.Authority](t)(w.CreateAuthority(t.Context(), authorityWith(t, identity.P256)))
}

func TestPostQuantumRootLeavesLessRoomForPartners(t *testing.T) {
	_, w, _ := newStore(t)
	must[identity.Authority](t)(w.CreateAuthority(t.Context(), authorityWith(t, identity.MLDSA65)))
	add := func(i int) error {
		_, err := w.PutFederation(t.Context(), now, partnerFederation(fmt.Sprintf("p%d.org", i)), false, 0)
		return err
	}
	const fitting = bundlesize.MaxTotalPostQuantum / identity.MaxFederatedBytes
	for i := range fitting {
		if err := add(i); err != nil {
			t.Fatalf("partner %d gave the error %v, want room for %d", i+1, err, fitting)
		}
	}
	wantErr(t, add(fitting), identity.ErrExhausted, "no room")
}

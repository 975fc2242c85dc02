package store

import (
	"errors"
	"fmt"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/bundlesize"
)

func bundleWithKeys(t *testing.T, roots, jwtKeys, kidBytes int) identity.FederatedBundle {
	b, key := identity.FederatedBundle{JWT: map[string][]byte{}}, publicKey(t)
	for i := range roots {
		b.X509 = append(b.X509, caCert(t, fmt.Sprint(i)))
	}
	for i := range jwtKeys {
		b.JWT[fmt.Sprintf("%0*d", kidBytes, i)] = key
	}
	return b
}

func TestLargeFederatedBundlesNeedLevel8(t *testing.T) {
	for _, row := range []struct {
		level                    uint32
		roots, jwtKeys, kidBytes int
		want                     error
	}{
		{level7, 32, 32, 3, nil},
		{level7, 33, 1, 3, identity.ErrPrecondition},
		{level7, 1, 33, 3, identity.ErrPrecondition},
		{level8, 256, 256, 3, nil},
		{level8, 257, 1, 3, identity.ErrInvalid},
		{level8, 1, 257, 3, identity.ErrInvalid},
		{level8, 256, 256, 256, identity.ErrInvalid},
	} {
		_, w, _ := newStoreAt(t, row.level)
		b := bundleWithKeys(t, row.roots, row.jwtKeys, row.kidBytes)
		f := must[identity.Federation](t)(w.PutFederation(t.Context(), now, partnerFederation("a.org"), false, 0))
		if err := w.PutFederatedBundle(t.Context(), now, "a.org", f.Revision, b); !errors.Is(err, row.want) {
			t.Errorf("%+v: storing a fetched bundle gave the error %v, want %v", row, err, row.want)
		}
		f.Bundle = &b
		if _, err := w.PutFederation(t.Context(), now, f, true, 0); !errors.Is(err, row.want) {
			t.Errorf("%+v: pinning gave the error %v, want %v", row, err, row.want)
		}
	}
}

func TestFederatedBundlesShareOneLimit(t *testing.T) {
	s, w, _ := newStore(t)
	small := must[identity.Federation](t)(w.PutFederation(t.Context(), now, partnerFederation("a.org"), false, 0))
	large := bundleWithKeys(t, 0, 256, 256)
	pin := func(i int) error {
		f := partnerFederation(fmt.Sprintf("p%d.org", i))
		f.Bundle = &large
		_, err := w.PutFederation(t.Context(), now, f, true, 0)
		return err
	}
	fitting := (bundlesize.MaxTotal - identity.MaxFederatedBytes) / bundlesize.Of(nil, large.JWT).Bytes
	for i := range fitting + 1 { // the last one replaces the first
		if err := pin(i % fitting); err != nil {
			t.Fatalf("large bundle %d gave the error %v, want room for %d", i+1, err, fitting)
		}
	}
	wantErr(t, pin(fitting), identity.ErrExhausted, "no room")
	wantErr(t, w.PutFederatedBundle(t.Context(), now, "a.org", small.Revision, large), identity.ErrExhausted, "no room")
	err := w.PutFederatedBundle(t.Context(), now, "a.org", small.Revision, bundleWithKeys(t, 32, 32, 256))
	if err != nil {
		t.Errorf("an ordinary bundle beside the large ones gave the error %v, want none", err)
	}
	checkConsistent(t, s)
}

package ca

import (
	"bytes"
	"testing"
	"time"

	"go.step.sm/crypto/x509util"

	"countersign.io/countersign/internal/keys/fips/fipstest"
)

// There are more values than slots, and each differs from the one before in a single field.
func TestCachedPartsFollowEachLeaf(t *testing.T) {
	is, pub, l := newRig(t).state.Load().issuer, newP256(t).Public(), someLeaf()
	for range 17 {
		for _, change := range []func(){
			func() { l.mark++ },
			func() { l.stamp.Cluster++ },
			func() { l.stamp.Tags[0]++ },
			func() { l.stamp.UpstreamMark++ },
			func() { l.notBefore = l.notBefore.Add(time.Second) },
			func() { l.notAfter = l.notAfter.Add(time.Second) },
		} {
			change()
			sameAsLibrary(t, is, l, pub)
		}
	}
	l.notAfter = l.notAfter.AddDate(10000, 0, 0)
	for range 2 {
		if _, err := is.encoder.encode(l); err == nil {
			t.Error("a year with five digits was encoded, want an error")
		}
	}
}

func TestKeyIDMatchesLibraryInFIPSMode(t *testing.T) {
	if !fipstest.Strict(t) {
		return
	}
	for kind, pub := range publicKeys(t) {
		want, err := x509util.GenerateSubjectKeyID(pub)
		if err != nil {
			t.Fatal(err)
		}
		if _, got, err := encodePublicKey(pub); err != nil || !bytes.Equal(got, want) {
			t.Errorf("%s: the key ID is %x (%v), want %x", kind, got, err, want)
		}
	}
}

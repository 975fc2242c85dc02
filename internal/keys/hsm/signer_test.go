//go:build cgo

package hsm

import (
	"crypto/ecdsa"
	"crypto/rand"
	"encoding/asn1"
	"testing"
)

func TestPointThatLooksLikeDER(t *testing.T) {
	for _, curve := range curves {
		var key *ecdsa.PrivateKey
		var bare []byte
		for bare == nil || int(bare[1]) != len(bare)-2 { // the first byte is also the tag of an OCTET STRING
			var err error
			if key, err = ecdsa.GenerateKey(curve, rand.Reader); err != nil {
				t.Fatal(err)
			}
			if bare, err = key.PublicKey.Bytes(); err != nil {
				t.Fatal(err)
			}
		}
		wrapped, err := asn1.Marshal(bare)
		if err != nil {
			t.Fatal(err)
		}

		for form, point := range map[string][]byte{"bare": bare, "wrapped": wrapped} {
			if got, err := parsePoint(curve, point); err != nil || !got.Equal(key.Public()) {
				t.Errorf("a %s point on %s: got %v and the error %v, want the key", form, curve.Params().Name, got, err)
			}
		}
	}
}

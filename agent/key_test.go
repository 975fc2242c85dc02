package agent

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/x509"
	"testing"
)

func TestP256IsEncodedAsByPackageX509(t *testing.T) {
	for i := range 600 { // some of the points begin with a zero byte, as do most of the scalars
		key, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), append(bytes.Repeat([]byte{byte(i % 2 * 200)}, 30),
			byte(i>>8)+1, byte(i)))
		if err != nil {
			t.Fatal(err)
		}
		private, _ := x509.MarshalPKCS8PrivateKey(key)
		public, _ := x509.MarshalPKIXPublicKey(key.Public())
		if got, err := encodeP256(key); err != nil || !bytes.Equal(got.private, private) ||
			!bytes.Equal(got.public, public) {
			t.Fatalf("key %d: error %v, or other bytes", i, err)
		}
	}
}

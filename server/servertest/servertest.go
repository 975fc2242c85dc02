// Package servertest holds the fakes and helpers that the tests of package server and of its services share. It imports
// no service.
package servertest

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"math/big"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/identity"
)

const Deadline = 30 * time.Second // a timeout; a passing test never waits for it

// BareMember is a member that nothing vouches for but its key.
func BareMember(t *testing.T, name string) (*tls.Certificate, []byte) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	id := spiffeid.RequireFromString("spiffe://example.org/countersign/member/" + name)
	// long over
	tmpl := &x509.Certificate{
		SerialNumber: big.NewInt(1), URIs: []*url.URL{id.URL()}, NotBefore: time.Unix(0, 0), NotAfter: time.Unix(1, 0),
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, tmpl, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	public, err := identity.LastingKey(&key.PublicKey)
	if err != nil {
		t.Fatal(err)
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, public
}

// ErrOf drops the result of a call.
func ErrOf[T any](_ T, err error) error { return err }

// FakeSeal prefixes the plaintext instead of encrypting it.
func FakeSeal(plain, ad []byte) ([]byte, error) {
	return append(append([]byte("sealed|"), ad...), plain...), nil
}

// FakeUnseal undoes FakeSeal.
func FakeUnseal(sealed, ad []byte) ([]byte, error) {
	plain, ok := bytes.CutPrefix(sealed, append([]byte("sealed|"), ad...))
	if !ok {
		return nil, errors.New("sealed for another place")
	}
	return plain, nil
}

// Eventually waits until ok returns true.
func Eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	for end := time.Now().Add(Deadline); !ok(); time.Sleep(2 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("never happened: %s", what)
		}
	}
}

// NewKey makes a P-256 key and its public half as it goes over the wire.
func NewKey(t testing.TB) (*ecdsa.PrivateKey, []byte) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	der, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		t.Fatal(err)
	}
	return key, der
}

// Context ends with the test or at the Deadline.
func Context(t testing.TB) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), Deadline)
	t.Cleanup(cancel)
	return ctx
}

// WantCode requires a gRPC status with the code and all the words.
func WantCode(t testing.TB, err error, code codes.Code, words ...string) {
	t.Helper()
	if status.Code(err) != code {
		t.Fatalf("error %v: want code %v", err, code)
	}
	for _, word := range words {
		if !strings.Contains(err.Error(), word) {
			t.Fatalf("error %q: want it to say %q", err, word)
		}
	}
}

// FakeOpen opens an authority's key of example.org that FakeSeal sealed.
func FakeOpen(a identity.Authority) (crypto.Signer, error) {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	der, err := FakeUnseal(a.SealedKey, identity.AuthorityAD(td, a.Kind, a.ID))
	if err != nil {
		return nil, err
	}
	key, err := x509.ParsePKCS8PrivateKey(der)
	if err != nil {
		return nil, err
	}
	return key.(crypto.Signer), nil
}

// Package transit is the cryptography of named, versioned keys that workloads use without holding them. It does no I/O
// and decides no access: server/secrets/transit does both.
//
// Every version has random key material of its own, and a second key for HMACs. Outputs are text of the form
// cs:KIND:vVERSION:BASE64, where KIND is enc, sig or hmac.
package transit

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
)

// The types of keys. All of them make HMACs.
const (
	AES256GCM = "aes256-gcm" // encrypts and decrypts
	Ed25519   = "ed25519"    // signs and verifies
	ECDSAP256 = "ecdsa-p256" // signs and verifies the SHA-256 of the input, in ASN.1
)

// Types lists the types of keys.
func Types() []string { return []string{AES256GCM, Ed25519, ECDSAP256} }

// MaxVersions is how many versions a key keeps. All of them fit in one secret.
const MaxVersions = 256

const keyBytes = 32

// Key is a key with all its versions. It never changes, so goroutines may share it.
type Key struct {
	trustDomain, name string
	stored            *stored // a pointer, so that printing a Key shows no key material
	signers           []crypto.Signer
}

// stored is the form in which a key is sealed.
type stored struct {
	Type     string    `json:"type"`
	Min      uint32    `json:"min_version"`
	First    uint32    `json:"first_version"` // the number of Versions[0]
	Versions []version `json:"versions"`
	// Kubernetes belongs to feature level 5.
	Kubernetes bool `json:"kubernetes,omitempty"`
}

type version struct {
	Created int64  `json:"created"` // Unix seconds
	Key     []byte `json:"key"`     // the AES root key, the Ed25519 seed or the P-256 scalar
	HMAC    []byte `json:"hmac"`
}

// CheckType refuses an unknown type of key.
func CheckType(typ string) error {
	if !slices.Contains(Types(), typ) {
		return fmt.Errorf("%w: key type %.32q must be %s, %s or %s",
			identity.ErrInvalid, typ, AES256GCM, Ed25519, ECDSAP256)
	}
	return nil
}

// New makes a key with one version. Its ciphertexts are bound to the trust domain and the name.
func New(trustDomain, name, typ string, now time.Time) (*Key, error) {
	if err := CheckType(typ); err != nil {
		return nil, err
	}
	return (&Key{trustDomain: trustDomain, name: name, stored: &stored{Type: typ, Min: 1, First: 1}}).Rotate(now)
}

// errDamaged hides the decoder's error, which may quote key material.
var errDamaged = errors.New("the stored transit key is damaged, or was written by a newer version of Countersign")

// Parse reads what Marshal wrote.
func Parse(trustDomain, name string, data []byte) (*Key, error) {
	var s stored
	if json.Unmarshal(data, &s) != nil {
		return nil, fmt.Errorf("reading transit key %s: %w", name, errDamaged)
	}
	return build(trustDomain, name, s)
}

func build(trustDomain, name string, s stored) (*Key, error) {
	damaged := fmt.Errorf("reading transit key %s: %w", name, errDamaged)
	k := &Key{trustDomain: trustDomain, name: name, stored: &s}
	if CheckType(s.Type) != nil || len(s.Versions) == 0 || len(s.Versions) > MaxVersions ||
		s.First == 0 || s.First > math.MaxUint32-MaxVersions || s.Min < s.First || s.Min > k.Newest() {
		return nil, damaged
	}
	for _, v := range s.Versions {
		if len(v.Key) != keyBytes || len(v.HMAC) != keyBytes {
			return nil, damaged
		}
		switch s.Type {
		case Ed25519:
			k.signers = append(k.signers, ed25519.NewKeyFromSeed(v.Key))
		case ECDSAP256:
			private, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), v.Key)
			if err != nil {
				return nil, damaged
			}
			k.signers = append(k.signers, private)
		}
	}
	return k, nil
}

// Marshal returns the key with its private parts. The caller seals the result, and then clears it.
func (k *Key) Marshal() ([]byte, error) { return json.Marshal(k.stored) }

// Rotate returns the key with one more version. A full key drops its oldest version if that is below the minimum.
func (k *Key) Rotate(now time.Time) (*Key, error) {
	s := *k.stored
	if len(s.Versions) == MaxVersions {
		if s.Min == s.First {
			return nil, fmt.Errorf("%w: transit key %s has reached the limit of %d versions. To let the oldest be "+
				"dropped, raise the minimum version: `countersign transit update %s --min-version N`",
				identity.ErrExhausted, k.name, MaxVersions, shellword.Quote(k.name))
		}
		s.First, s.Versions = s.First+1, s.Versions[1:]
	}
	v := version{Created: now.Unix(), Key: randomBytes(keyBytes), HMAC: randomBytes(keyBytes)}
	if s.Type == ECDSAP256 {
		private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		if err == nil {
			v.Key, err = private.Bytes()
		}
		if err != nil {
			return nil, fmt.Errorf("generating a P-256 key: %w", err)
		}
	}
	s.Versions = append(slices.Clone(s.Versions), v)
	return build(k.trustDomain, k.name, s)
}

// WithMinimum returns the key with another minimum version. The minimum can be lowered again.
func (k *Key) WithMinimum(minimum uint32) (*Key, error) {
	s := *k.stored
	if minimum < s.First || minimum > k.Newest() {
		return nil, fmt.Errorf("%w: minimum version %d is out of range, because transit key %s has the versions %d "+
			"to %d",
			identity.ErrInvalid, minimum, k.name, s.First, k.Newest())
	}
	s.Min = minimum
	return &Key{trustDomain: k.trustDomain, name: k.name, stored: &s, signers: k.signers}, nil
}

// WithKubernetes returns the key with the mark that Kubernetes reports. Nothing removes that mark.
func (k *Key) WithKubernetes() *Key {
	s := *k.stored
	s.Kubernetes = true
	return &Key{trustDomain: k.trustDomain, name: k.name, stored: &s, signers: k.signers}
}

// Kubernetes reports whether the key has encrypted for a Kubernetes API server.
func (k *Key) Kubernetes() bool { return k.stored.Kubernetes }

// Type is one of Types.
func (k *Key) Type() string { return k.stored.Type }

// Oldest is the first version that the key still has.
func (k *Key) Oldest() uint32 { return k.stored.First }

// Minimum is the first version that decrypts and verifies.
func (k *Key) Minimum() uint32 { return k.stored.Min }

// Newest is the version that encrypts, signs and makes HMACs.
func (k *Key) Newest() uint32 { return k.stored.First + uint32(len(k.stored.Versions)) - 1 }

// Describe returns when a version between Oldest and Newest was made, and its public key as PEM if it has one.
func (k *Key) Describe(n uint32) (created time.Time, public string, err error) {
	created = time.Unix(k.version(n).Created, 0)
	if k.signers == nil {
		return created, "", nil
	}
	der, err := x509.MarshalPKIXPublicKey(k.signer(n).Public())
	if err != nil {
		return created, "", fmt.Errorf("encoding the public key of transit key %s: %w", k.name, err)
	}
	return created, string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: der})), nil
}

func (k *Key) version(n uint32) version      { return k.stored.Versions[n-k.stored.First] }
func (k *Key) signer(n uint32) crypto.Signer { return k.signers[n-k.stored.First] }

func randomBytes(n int) []byte {
	b := make([]byte, n)
	rand.Read(b) // never fails
	return b
}

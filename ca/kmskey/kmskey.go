// Package kmskey opens ECDSA signing keys that are held externally: in a PKCS#11 token, or in a cloud's KMS. They sign
// for an authority whose key must never be in memory, on disk or in a backup, sealed or not.
package kmskey

import (
	"context"
	"crypto"
	"crypto/elliptic"
	"errors"
	"fmt"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/hsm"
)

// Key is an ECDSA key that signs.
type Key struct {
	crypto.Signer
	// URI identifies exactly this key, permanently and for every member. It includes the resolved version if the key
	// has versions.
	URI string
}

// Open opens the key that uri names. It must be on P-256, or in a token also on P-384:
//
//	pkcs11:token=T;object=K?module-path=/M&pin-source=/P    needs a build with cgo; sessions last for one signature each
//	awskms:key-id=K;region=R                 builds with the tag aws
//	cloudkms:projects/P/locations/L/keyRings/R/cryptoKeys/K/cryptoKeyVersions/N    tag gcp
//	azurekms:name=K;vault=V?version=N        tag azure
//
// For an Azure key without a version, Open picks the version whose public key equals public, or the newest if public is
// nil. The opened version keeps signing even if newer ones are created. For an AWS alias with capitals, public chooses
// between that alias and the one in lower case. In all other cases Open does not compare public.
//
// Errors wrap identity.ErrInvalid (the URI, or a key of another kind), ErrNotFound (no such key), ErrUnavailable (its
// service, token or PIN). They name the key, and hold no secret.
func Open(ctx context.Context, uri string, public crypto.PublicKey) (*Key, error) {
	s, err := open(ctx, uri, public)
	if err != nil {
		return nil, fmt.Errorf("opening the key at %s: %w", show(uri), err)
	}
	// A token's signer has checked its curve.
	if !strings.HasPrefix(uri, "pkcs11:") && identity.AlgorithmOf(s.Public()) != identity.P256 {
		return nil, fmt.Errorf("opening the key at %s: %w: the key is not an ECDSA key on P-256",
			show(uri), identity.ErrInvalid)
	}
	return s, nil
}

// Create generates a key at uri, where none may exist yet, and opens it. It supports only PKCS#11 tokens, because a
// cloud key's access policy must be decided before the key exists.
func Create(_ context.Context, uri string, alg identity.Algorithm) (*Key, error) {
	u, curve, err := planKey(uri, alg)
	if err != nil {
		return nil, err
	}
	s, err := hsm.CreateSigner(u, curve)
	if err != nil {
		return nil, fmt.Errorf("creating a key at %s: %w", show(uri), sentinel(err))
	}
	return &Key{s, uri}, nil
}

// CheckCreate says why Create would fail for the place or the algorithm. It changes nothing.
func CheckCreate(uri string, alg identity.Algorithm) error {
	u, curve, err := planKey(uri, alg)
	if err != nil {
		return err
	}
	if err := hsm.CheckCurveSize(u, uint(curve.Params().BitSize)); err != nil {
		return fmt.Errorf("cannot create a key at %s: %w", show(uri), sentinel(err))
	}
	return nil
}

// planKey returns the token and the curve for a new key.
func planKey(uri string, alg identity.Algorithm) (hsm.URI, elliptic.Curve, error) {
	switch inCloud := !strings.HasPrefix(uri, "pkcs11:"); {
	case inCloud && alg != identity.P256:
		return hsm.URI{}, nil, fmt.Errorf("creating a key at %s: %w: a key in a cloud's KMS must be %s, not %s. Keep "+
			"the algorithm, or set ca.key to a key in an HSM", show(uri), identity.ErrInvalid, identity.P256, alg)
	case inCloud:
		return hsm.URI{}, nil, fmt.Errorf("creating a key at %s: %w: Countersign can only create PKCS#11 keys. "+
			"Create an ECDSA P-256 signing key with the cloud's own tools, allow every member to use it, and "+
			"configure its URI", show(uri), identity.ErrInvalid)
	}
	u, err := hsm.ParseURI(uri)
	if err != nil {
		return u, nil, fmt.Errorf("creating a key at %s: %w", show(uri), sentinel(err))
	}
	curves := map[identity.Algorithm]elliptic.Curve{identity.P256: elliptic.P256(), identity.P384: elliptic.P384()}
	curve, ok := curves[alg]
	if !ok {
		return u, nil, fmt.Errorf("creating a key at %s: %w: a key in a PKCS#11 token must be %s or %s, not %s",
			show(uri), identity.ErrInvalid, identity.P256, identity.P384, alg)
	}
	return u, curve, nil
}

// Match checks that a record's URI (theirs) names the same key as the configured one (own). It returns the URI to open:
// own, with the record's version. Only attributes that identify the key count. File paths in theirs, above all the
// module to load, are neither used nor compared. If only one URI names a version they match, and the public key
// decides. The error wraps identity.ErrPrecondition.
func Match(own, theirs string) (uri string, err error) {
	if own == theirs {
		return own, nil
	}
	if a, err := hsm.ParseURI(own); err == nil {
		if b, err := hsm.ParseURI(theirs); err == nil && a.SameKey(b) {
			return own, nil
		}
	}
	if a, err := parseAzure(own); err == nil {
		if b, err := parseAzure(theirs); err == nil && a.sameKey(b) {
			if a.version == "" && b.version != "" {
				a.uri.Set("version", b.version)
				return a.uri.String(), nil
			}
			return own, nil
		}
	}
	return "", fmt.Errorf("%w: the configured key %q differs from the authority's key %q. Configure a URI that names "+
		"the authority's key",
		identity.ErrPrecondition, show(own), show(theirs))
}

// LacksVersion reports whether a URI names a versioned key without a version, so that it may later resolve to another
// key.
func LacksVersion(uri string) bool {
	a, err := parseAzure(uri)
	return err == nil && a.version == ""
}

// OpenOrCreate opens the key, whatever its algorithm. If it is missing, a token creates it with alg.
func OpenOrCreate(ctx context.Context, uri string, alg identity.Algorithm) (*Key, error) {
	s, err := Open(ctx, uri, nil)
	if scheme, _, _ := strings.Cut(uri, ":"); !errors.Is(err, identity.ErrNotFound) || scheme != "pkcs11" {
		return s, err
	}
	if s, err = Create(ctx, uri, alg); errors.Is(err, identity.ErrExists) { // another process created it first
		return Open(ctx, uri, nil)
	}
	return s, err
}

func open(ctx context.Context, uri string, public crypto.PublicKey) (*Key, error) {
	scheme, err := SchemeOf(uri)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", identity.ErrInvalid, err)
	}
	var s crypto.Signer
	switch scheme {
	case SchemePKCS11:
		u, err := hsm.ParseURI(uri)
		if err != nil {
			return nil, sentinel(err)
		}
		if s, err = hsm.OpenSigner(u); err != nil {
			return nil, sentinel(err)
		}
	case SchemeAWS:
		s, err = openAWS(ctx, uri, public)
	case SchemeGoogle:
		if !strings.Contains(uri, "/cryptoKeyVersions/") { // Google requires a version
			return nil, fmt.Errorf("%w: the Google Cloud KMS key URI has no key version. Append /cryptoKeyVersions/N",
				identity.ErrInvalid)
		}
		s, err = openGCP(ctx, uri)
	case SchemeAzure:
		ref, err := parseAzure(uri)
		if err != nil {
			return nil, err
		}
		return openAzure(ctx, ref, public)
	}
	if err != nil {
		return nil, err
	}
	return &Key{s, uri}, nil
}

// sentinel wraps a token's error in the matching sentinel of package identity.
func sentinel(err error) error {
	kind := identity.ErrUnavailable
	switch {
	case errors.Is(err, hsm.ErrURI), errors.Is(err, hsm.ErrKeyType):
		kind = identity.ErrInvalid
	case errors.Is(err, hsm.ErrExists):
		kind = identity.ErrExists
	case errors.Is(err, hsm.ErrNoKey):
		kind = identity.ErrNotFound
	}
	return fmt.Errorf("%w: %w", kind, err)
}

// show returns the URI for messages, without secrets that it may contain by mistake.
func show(uri string) string {
	if a, err := parseAzure(uri); err == nil {
		return a.String()
	}
	base, _, _ := strings.Cut(uri, "?")
	if i := strings.Index(base, "pin-value="); i >= 0 {
		base = base[:i] + "..."
	}
	return base
}

// untagged is the error of a kind of key that this build leaves out.
func untagged(kind, tag string) error {
	return fmt.Errorf("%w: this build does not support %s keys. Build Countersign with -tags %s",
		identity.ErrInvalid, kind, tag)
}

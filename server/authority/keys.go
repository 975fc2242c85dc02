package authority

import (
	"cmp"
	"context"
	"crypto"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
)

// Keys makes authorities and protects their keys. It knows neither the state nor rotations.
type Keys struct {
	peers.Self
	KeySettings
	// Seal seals a key that is about to be replicated.
	Seal func(plaintext, ad []byte) ([]byte, error)
	// SealTerm returns the number of the data key that sealed a key; nil: operators do not see it.
	SealTerm func(sealed []byte) (uint32, bool)
	// SealedBefore reports whether the authority's key is sealed under a data key that is no longer active.
	SealedBefore func(*identity.Authority) bool
}

// KeySettings say how authorities are made. Only Open is required.
type KeySettings struct {
	// Open opens an authority's key.
	Open func(identity.Authority) (crypto.Signer, error)
	// X509Key opens the x509 authority's key in a KMS or HSM. It creates a missing key with the algorithm create,
	// unless that is empty. nil: the leader generates a key and seals it.
	X509Key func(ctx context.Context, create identity.Algorithm) (key crypto.Signer, uri string, err error)
	// CheckCreate says why X509Key could not create a key with the algorithm. It is needed beside X509Key.
	CheckCreate func(identity.Algorithm) error
	// NewX509Key reports whether X509Key opens a different key than the one at this URI; nil: it does not.
	NewX509Key   func(uri string) bool
	AuthorityTTL time.Duration // 0: one year
	// The algorithms of a new CA's first authorities; empty: P-256. RSA also holds for every later JWT authority.
	X509Algorithm, JWTAlgorithm identity.Algorithm
	// NameConstraint says that the CA and the upstream constrain authorities to the trust domain's URIs.
	NameConstraint bool
}

func (k *Keys) ttl() time.Duration { return cmp.Or(k.AuthorityTTL, 365*24*time.Hour) }

// configured returns the algorithm that the settings name for the kind.
func (k *Keys) configured(kind identity.AuthorityKind) identity.Algorithm {
	if kind == identity.AuthorityX509 {
		return cmp.Or(k.X509Algorithm, identity.P256)
	}
	return cmp.Or(k.JWTAlgorithm, identity.P256)
}

var errExternalPostQuantum = fmt.Errorf("%w: an ML-DSA key cannot be in a KMS or HSM, but ca.key is set. Choose "+
	"ec-p256 or ec-p384 with --algorithm", identity.ErrPrecondition)

// checkKeyHas keeps a new value of ca.key from changing the algorithm without the gate.
func checkKeyHas(key crypto.Signer, want identity.Algorithm) error {
	if has := identity.AlgorithmOf(key.Public()); has != want {
		return fmt.Errorf("%w: the key in ca.key has the algorithm %s, but the authority needs %s. Name another key, "+
			"or choose %[2]s with --algorithm (for a new CA, with ca.algorithm)", identity.ErrPrecondition, has, want)
	}
	return nil
}

// makeAuthority returns an authority whose key is sealed, or stays in a KMS or HSM. In an emergency, such an external
// key may have any algorithm.
func (k *Keys) makeAuthority(ctx context.Context, kind identity.AuthorityKind, alg identity.Algorithm,
	emergency bool) (identity.Authority, error) {
	switch {
	case kind != identity.AuthorityX509:
		return k.sealKey(ca.NewJWTAuthority(alg, k.ttl(), k.Now()))
	case k.X509Key == nil:
		return k.sealKey(ca.NewX509Authority(k.TrustDomain, alg, k.ttl(), k.Now()))
	case alg.PostQuantum() && !emergency:
		return identity.Authority{}, errExternalPostQuantum
	case alg.PostQuantum():
		alg = identity.P256
	}
	signer, uri, err := k.X509Key(ctx, alg)
	if err != nil {
		return identity.Authority{}, outsideError(err)
	}
	if err := checkKeyHas(signer, alg); err != nil && !emergency {
		return identity.Authority{}, err
	}
	return ca.NewX509AuthorityAt(k.TrustDomain, signer, uri, k.ttl(), k.Now())
}

// makeUnder returns an x509 authority that the upstream has signed, with its key sealed, or nil. Like
// ca.NewX509AuthorityUnder, it may return an authority together with an error.
func (k *Keys) makeUnder(ctx context.Context, alg identity.Algorithm, up Upstream,
	active *identity.Authority) (*identity.Authority, error) {
	a, key, requestErr := ca.NewX509AuthorityUnder(ctx, k.TrustDomain, alg, up, active, k.ttl(), k.Now)
	if key == nil {
		return nil, outsideError(requestErr)
	}
	a, err := k.sealKey(a, key, nil)
	if err != nil {
		return nil, err
	}
	return &a, outsideError(requestErr)
}

// outsideError keeps the refusal of an upstream or a KMS from reading as a fault of the admin's request or rights, or
// of this program.
func outsideError(err error) error {
	switch api.Code(err) {
	case codes.InvalidArgument, codes.Unauthenticated, codes.PermissionDenied, codes.NotFound, codes.Internal,
		codes.Unknown:
		return fmt.Errorf("%w: %v", identity.ErrPrecondition, err)
	}
	return err
}

// sealKey takes the results of a constructor of package ca. It seals the key and wipes the plaintext.
func (k *Keys) sealKey(a identity.Authority, key []byte, err error) (identity.Authority, error) {
	if err != nil {
		return identity.Authority{}, err
	}
	defer clear(key)
	if a.SealedKey, err = k.Seal(key, identity.AuthorityAD(k.TrustDomain, a.Kind, a.ID)); err != nil {
		return identity.Authority{}, fmt.Errorf("encrypting the authority's private key: %w", err)
	}
	return a, nil
}

package store

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"time"

	"countersign.io/countersign/identity"
)

// These limit what an upstream or another cluster of the trust domain adds to the bundle, because every workload holds
// it.
const (
	maxURIBytes    = 2048
	maxCerts       = 32 // in a chain, or as roots
	maxCertBytes   = 16 << 10
	maxForeignKeys = 32 // of a cluster below
	// maxUpstreamKeys has room for the keys of all the clusters below the upstream, which its bundle includes.
	maxUpstreamKeys = maxForeign * maxForeignKeys
	maxKeyIDBytes   = 256
	maxPublicKey    = 4096 // bytes, PKIX
	maxSourceBytes  = 2048
)

// Authorities returns all authorities, in whatever state, ordered by kind and ID.
func (s *Store) Authorities() []identity.Authority {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return values(s.view.trusted().authorities)
}

// checkAuthority checks an authority, including the level that its fields need.
func (w *Writer) checkAuthority(a *identity.Authority) error {
	errs := []error{checkName("authority ID", a.ID)}
	bad := func(what string) {
		errs = append(errs, fmt.Errorf("%w: authority %s %s: %s", identity.ErrInvalid, a.Kind, a.ID, what))
	}
	switch a.Kind {
	case identity.AuthorityX509:
		if len(a.Cert) == 0 {
			bad("no certificate")
		}
		if (len(a.Roots) > 0) != (a.Upstream != "") || len(a.Chain) > 0 && len(a.Roots) == 0 {
			bad("the authority lacks the name or the roots of its upstream CA. This is probably a bug in Countersign")
		}
		for what, certs := range map[string][][]byte{
			"chain": a.Chain, "root": a.Roots, "cross-certificate": a.Vouched,
		} {
			if err := checkCAs(certs); err != nil {
				bad(fmt.Sprintf("%s: %v", what, err))
			}
		}
	case identity.AuthorityJWT:
		if len(a.Cert)+len(a.Chain)+len(a.Roots)+len(a.Upstream) > 0 {
			bad("a JWT authority must not have a certificate, a chain, roots or an upstream CA")
		}
	default:
		bad("unknown kind")
	}
	switch a.State {
	case identity.AuthorityPrepared, identity.AuthorityActive, identity.AuthorityRetiring: // the only initial states
	default:
		bad(fmt.Sprintf("unknown state %q", a.State))
	}
	if len(a.PublicKey) == 0 {
		bad("no public key")
	}
	if (len(a.SealedKey) == 0) == (a.KeyURI == "") {
		bad("the authority must have exactly one signing key (an encrypted private key, or the URI of a KMS or HSM " +
			"key). This is a bug in Countersign")
	}
	if strings.Contains(strings.ToLower(a.KeyURI), "pin-value") {
		bad("the key URI contains a PIN, which every member would store. Use pin-source with a file on each member " +
			"instead of pin-value")
	}
	if len(a.KeyURI) > maxURIBytes || len(a.Upstream) > maxURIBytes {
		bad(fmt.Sprintf("the URI is too long (%d bytes, the limit is %d)",
			max(len(a.KeyURI), len(a.Upstream)), maxURIBytes))
	}
	if err := errors.Join(errs...); err != nil {
		return err
	}
	if alg := a.Algorithm(); alg == identity.P384 || alg.PostQuantum() {
		return w.needLevel(level11, "an authority with the algorithm "+string(alg))
	}
	return w.needLevel(levelOfAuthority(a), "an authority with an upstream CA or an external key")
}

func checkCAs(certs [][]byte) error {
	if len(certs) > maxCerts {
		return fmt.Errorf("too many certificates (%d, the limit is %d)", len(certs), maxCerts)
	}
	for i, der := range certs {
		if err := checkCA(der); err != nil {
			return fmt.Errorf("certificate %d: %w", i+1, err)
		}
	}
	return nil
}

func checkCA(der []byte) error {
	if len(der) > maxCertBytes {
		return fmt.Errorf("the certificate is too large (%d bytes, the limit is %d)", len(der), maxCertBytes)
	}
	c, err := x509.ParseCertificate(der)
	if err != nil {
		return err
	}
	if !c.BasicConstraintsValid || !c.IsCA || c.KeyUsage != 0 && c.KeyUsage&x509.KeyUsageCertSign == 0 {
		return errors.New("not a CA certificate")
	}
	return identity.CheckCANames(c)
}

func checkPublicKey(der []byte) error {
	if len(der) > maxPublicKey {
		return fmt.Errorf("the public key is too large (%d bytes, the limit is %d)", len(der), maxPublicKey)
	}
	pub, err := x509.ParsePKIXPublicKey(der)
	if err != nil {
		return err
	}
	return identity.CheckJWTKey(pub)
}

// CreateAuthority stores an authority, its key already sealed, and returns the one to use: the active one of that
// kind if there was one.
func (w *Writer) CreateAuthority(ctx context.Context, a identity.Authority) (identity.Authority, error) {
	if err := w.checkAuthority(&a); err != nil {
		return identity.Authority{}, err
	}
	return propose[identity.Authority](ctx, w, createAuthority, time.Time{}, a)
}

// ResealAuthority replaces the ciphertext of an authority's key with another of the same key. It returns ErrNotFound,
// or ErrPrecondition if the key is external or ifRevision is neither zero nor current.
func (w *Writer) ResealAuthority(ctx context.Context, kind identity.AuthorityKind, id string, sealedKey []byte,
	ifRevision uint64) error {
	return w.do(ctx, resealAuthority, time.Time{},
		resealData{Kind: kind, ID: id, SealedKey: sealedKey, IfRevision: ifRevision})
}

// PrepareAuthority stores an authority that is in the bundle and does not sign yet, and returns it; its state must be
// AuthorityPrepared. ErrExists: there is one of that kind and ID, or another cluster's key has the ID.
func (w *Writer) PrepareAuthority(ctx context.Context, now time.Time,
	a identity.Authority) (identity.Authority, error) {
	if err := w.checkAuthority(&a); err != nil {
		return identity.Authority{}, err
	}
	if a.State != identity.AuthorityPrepared {
		return identity.Authority{}, fmt.Errorf("%w: cannot add the new authority %s, because it has the state %q, "+
			"expected %q. This is a bug in Countersign",
			identity.ErrInvalid, a.ID, a.State, identity.AuthorityPrepared)
	}
	return propose[identity.Authority](ctx, w, prepareAuthority, now, a)
}

// ActivateAuthority activates a prepared authority and retires the active one, atomically. With back it reactivates a
// former signer that is not revoked. It is idempotent. It returns ErrNotFound, or ErrPrecondition for an authority in
// another state.
func (w *Writer) ActivateAuthority(ctx context.Context, now time.Time, kind identity.AuthorityKind, id string,
	back bool) error {
	return w.do(ctx, activateAuthority, now, activateData{Kind: kind, ID: id, Back: back})
}

// TaintAuthority taints a retiring authority, whose SVIDs are then replaced within spread. With compromised it also
// discards the certificates by which authorities vouch for their successors. Without that, repeating it changes
// nothing. From level 9, a first taint without compromised sets Hurried, and one with it clears Hurried, even after the
// revocation. It returns ErrNotFound, or ErrPrecondition for an authority in another state.
func (w *Writer) TaintAuthority(ctx context.Context, now time.Time, kind identity.AuthorityKind, id string,
	spread time.Duration, compromised bool) error {
	return w.do(ctx, taintAuthority, now,
		taintData{Kind: kind, ID: id, Spread: spread, Compromised: compromised})
}

// RevokeAuthority permanently removes a retiring or tainted authority from the bundle. It is idempotent. It returns
// ErrNotFound, or ErrPrecondition for an active or prepared authority.
func (w *Writer) RevokeAuthority(ctx context.Context, now time.Time, kind identity.AuthorityKind, id string) error {
	return w.do(ctx, revokeAuthority, now, authorityData{Kind: kind, ID: id})
}

// DropAuthority removes an authority that is prepared or has expired at now. Otherwise it returns ErrPrecondition or
// ErrNotFound.
func (w *Writer) DropAuthority(ctx context.Context, now time.Time, kind identity.AuthorityKind, id string) error {
	return w.do(ctx, dropAuthority, now, authorityData{Kind: kind, ID: id})
}

// MoveAuthorityKey changes the URI of an authority's key. The caller must have checked that it names the same key. It
// returns ErrNotFound, or ErrPrecondition if ifRevision is out of date or the key is not external.
func (w *Writer) MoveAuthorityKey(ctx context.Context, kind identity.AuthorityKind, id, uri string,
	ifRevision uint64) error {
	if uri == "" {
		return fmt.Errorf("%w: the new KMS or HSM URI of the authority's signing key is empty", identity.ErrInvalid)
	}
	if len(uri) > maxURIBytes {
		return fmt.Errorf("%w: the new KMS or HSM URI of the authority's signing key is too long (%d bytes, the "+
			"limit is %d)", identity.ErrInvalid, len(uri), maxURIBytes)
	}
	return w.do(ctx, moveAuthorityKey, time.Time{},
		moveAuthorityKeyData{Kind: kind, ID: id, KeyURI: uri, IfRevision: ifRevision})
}

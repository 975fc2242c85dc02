package ca

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"fmt"

	"countersign.io/countersign/identity"
)

// ErrPostQuantum is wrapped by the refusal of an upstream's ML-DSA certificate. Many programs cannot use one, so no
// renewal may bring it into a chain or a bundle. An admin allows it by moving the cluster's own authority to ML-DSA.
var ErrPostQuantum = fmt.Errorf("%w: the upstream CA uses ML-DSA, which this cluster accepts only once its own "+
	"authority does. For a cluster that has no authority yet, set ca.algorithm to ml-dsa-65 and restart. Otherwise, "+
	"to see what the change needs, run: `countersign bundle rotate --algorithm ml-dsa-65 --dry-run`",
	identity.ErrInvalid)

// UsableRoots returns those of an upstream's roots (DER) that can be published. One unusable root would make the whole
// bundle unreadable, so it is left out, and so is one with ML-DSA unless postQuantum is set. leftOut describes the
// first such root, and wraps identity.ErrInvalid.
func UsableRoots(roots [][]byte, postQuantum bool) (usable [][]byte, leftOut error) {
	for i, der := range roots {
		root, err := parseOne(fmt.Sprintf("root %d", i+1), der)
		if err == nil {
			err = checkRoot(i+1, root)
		}
		if err == nil && !postQuantum && identity.UsesPostQuantum(root) {
			err = ErrPostQuantum
		}
		if err == nil {
			usable = append(usable, der)
		}
		leftOut = cmp.Or(leftOut, err)
	}
	return usable, leftOut
}

// withLeftOut adds the result of UsableRoots to the error of a verification, because the chain may end at that root.
func withLeftOut(err, leftOut error) error {
	if leftOut == nil {
		return err
	}
	return fmt.Errorf("%w. One of the roots was left out (%v)", err, leftOut)
}

// checkRoot refuses the nth root if verifiers cannot use it.
func checkRoot(n int, r *x509.Certificate) error {
	what := fmt.Sprintf("root %d (%s)", n, r.Subject)
	if r.PublicKey == nil {
		return fmt.Errorf("%w: %s has a key of a type that Go programs cannot use, such as RSA-PSS. Use plain "+
			"RSA, ECDSA or Ed25519", identity.ErrInvalid, what)
	}
	if err := CheckPublicKey(r.PublicKey); err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	if err := identity.CheckCANames(r); err != nil {
		return fmt.Errorf("%w: %s: %w", identity.ErrInvalid, what, err)
	}
	// Compare only the names: verifiers take a root as it is, and an old one may well have signed itself by SHA-1.
	if !r.IsCA || !bytes.Equal(r.RawIssuer, r.RawSubject) {
		return fmt.Errorf("%w: %s is not a self-signed certificate authority", identity.ErrInvalid, what)
	}
	if r.KeyUsage != 0 && r.KeyUsage&x509.KeyUsageCertSign == 0 {
		return fmt.Errorf("%w: %s lacks the key usage keyCertSign", identity.ErrInvalid, what)
	}
	return nil
}

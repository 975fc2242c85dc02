package tpm

import (
	"context"
	"crypto/hmac"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/google/go-attestation/attest"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/fips"
	"countersign.io/countersign/internal/parse/input"
)

// Verifier is the member's half. A key must pass each check that is configured.
type Verifier struct {
	keys  *keysFile      // nil: any key
	roots *x509.CertPool // nil: no certificate is needed
}

// NewVerifier reads the files of the settings tpm.keys_file and tpm.ca_file. One of them may be empty.
func NewVerifier(keysPath, caPath string) (*Verifier, error) {
	if err := fips.Refuse(feature); err != nil {
		return nil, fmt.Errorf("tpm: %w", err)
	}
	if keysPath == "" && caPath == "" {
		return nil, fmt.Errorf("%w: tpm needs keys_file or ca_file", identity.ErrInvalid)
	}
	v := &Verifier{}
	var err error
	if caPath != "" {
		if v.roots, err = input.CertPool("tpm.ca_file", caPath); err != nil {
			return nil, err
		}
	}
	if keysPath != "" {
		v.keys = &keysFile{path: keysPath}
		if _, err := v.keys.read(); err != nil {
			return nil, fmt.Errorf("%w: %w", identity.ErrInvalid, err)
		}
	}
	return v, nil
}

// Unlisted reports whether tpm.keys_file can be read, and lacks the key with this hash.
func (v *Verifier) Unlisted(hash string) bool {
	_, err := v.checkListed(hash)
	return errors.Is(err, identity.ErrDenied)
}

// Kind implements node.Verifier.
func (*Verifier) Kind() node.Kind { return node.TPMKind() }

// Verify implements node.Verifier.
func (v *Verifier) Verify(_ context.Context, r node.Request) (node.Facts, error) {
	var none node.Facts
	var e evidence
	if data := r.Begin.GetOther().GetData(); len(data) > maxMessage || json.Unmarshal(data, &e) != nil {
		return none, fmt.Errorf("%w: cannot parse the TPM attestation data. Expected valid JSON of at most %d bytes",
			identity.ErrInvalid, maxMessage)
	}
	ek, hash, err := parseEK(e.EK)
	if err != nil {
		return none, err
	}
	// A stranger's key is refused before its TPM structures are parsed.
	name, err := v.checkListed(hash)
	if err != nil {
		return none, err
	}
	if v.roots != nil {
		if err := v.checkCertificate(&e, ek, r.Now()); err != nil {
			return none, fmt.Errorf("%w: cannot verify the endorsement certificate of TPM %s: %v",
				identity.ErrUnauthenticated, hash, err)
		}
	}
	secret, sent, err := newChallenge(ek, e.ak())
	if err != nil {
		return none, fmt.Errorf("%w: cannot use the attestation key of TPM %s: %v", identity.ErrInvalid, hash, err)
	}
	defer clear(secret)
	response, err := r.Challenge(sent)
	if err != nil {
		return none, err
	}
	if !hmac.Equal(response, proof(secret, r.Begin.PublicKey)) {
		return none, fmt.Errorf("%w: TPM %s failed the attestation challenge, because the response does not match "+
			"the challenge and the agent's public key",
			identity.ErrUnauthenticated, hash)
	}
	return node.Facts{
		Name: []string{hash}, Hostname: name, Selectors: []string{identity.SelectorTPMKey + ":" + hash},
	}, nil
}

// parseEK hashes its own encoding of the key, so that a banned TPM cannot return under another.
func parseEK(der []byte) (ek *rsa.PublicKey, hash string, err error) {
	parsed, _ := x509.ParsePKIXPublicKey(der)
	ek, ok := parsed.(*rsa.PublicKey)
	if !ok || ek.N.BitLen() != 2048 {
		return nil, "", fmt.Errorf("%w: the endorsement key is not RSA with 2048 bits", identity.ErrInvalid)
	}
	if der, err = x509.MarshalPKIXPublicKey(ek); err != nil {
		return nil, "", fmt.Errorf("%w: the endorsement key: %v", identity.ErrInvalid, err)
	}
	return ek, keyHash(der), nil
}

// checkListed returns the machine's name in the keys file, if it has one.
func (v *Verifier) checkListed(hash string) (string, error) {
	if v.keys == nil {
		return "", nil
	}
	names, err := v.keys.read()
	if err != nil {
		return "", fmt.Errorf("%w: TPM attestation fails on this member until its tpm.keys_file is fixed: %v",
			identity.ErrUnavailable, err)
	}
	name, ok := names[hash]
	if !ok {
		return "", fmt.Errorf("%w: the endorsement key %s is not in this member's tpm.keys_file. Run "+
			"\"countersign-agent tpm-key\" on the machine that you want to admit. If it prints this key, add the key "+
			"to that file on every member",
			identity.ErrDenied, hash)
	}
	return name, nil
}

var (
	oidSubjectAltName = asn1.ObjectIdentifier{2, 5, 29, 17}
	oidUsageEK        = asn1.ObjectIdentifier{2, 23, 133, 8, 1} // tcg-kp-EKCertificate
)

// checkCertificate follows the TCG's EK Credential Profile.
func (v *Verifier) checkCertificate(e *evidence, ek *rsa.PublicKey, now time.Time) error {
	if len(e.Certificate) == 0 {
		return errors.New("the TPM has no endorsement certificate, but tpm.ca_file requires one. For such TPMs, use " +
			"tpm.keys_file alone")
	}
	c, err := x509.ParseCertificate(e.Certificate)
	switch {
	case err != nil:
		return err
	case !ek.Equal(c.PublicKey):
		return errors.New("the certificate does not match the TPM's endorsement key")
	// The same CA may sign for TLS, and those keys are in no TPM. crypto/x509 does not know the usage of an EK.
	case c.IsCA || len(c.ExtKeyUsage) > 0 || c.KeyUsage&x509.KeyUsageKeyEncipherment == 0:
		return errors.New("the TPM's certificate is not a valid endorsement certificate. It is a CA certificate, or " +
			"has the wrong key usage")
	}
	// Its critical alternative name holds the TPM's model as a directory name, which crypto/x509 does not read.
	c.UnhandledCriticalExtensions = slices.DeleteFunc(c.UnhandledCriticalExtensions, oidSubjectAltName.Equal)
	if _, err := c.Verify(x509.VerifyOptions{
		Roots: v.roots, Intermediates: v.intermediates(e), CurrentTime: now,
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	}); err != nil {
		return fmt.Errorf("%w. The certificate must chain to a CA in tpm.ca_file, and its issuer is %.200q",
			err, c.Issuer)
	}
	return nil
}

// intermediates returns those of the evidence that may link its certificate to tpm.ca_file. Without a list of keys
// the chain alone admits a machine, so a CA that the same root signed for another purpose must not count.
func (v *Verifier) intermediates(e *evidence) *x509.CertPool {
	pool := x509.NewCertPool()
	for _, der := range e.Intermediates[:min(len(e.Intermediates), maxIntermediates)] {
		c, err := x509.ParseCertificate(der)
		if err == nil && (v.keys != nil || slices.ContainsFunc(c.UnknownExtKeyUsage, oidUsageEK.Equal)) {
			c.UnhandledCriticalExtensions = slices.DeleteFunc(c.UnhandledCriticalExtensions, oidSubjectAltName.Equal)
			pool.AddCert(c)
		}
	}
	return pool
}

// newChallenge checks the AK, and encrypts a new secret for the TPM that has both keys.
func newChallenge(ek *rsa.PublicKey, ak attest.AttestationParameters) (secret, encoded []byte, err error) {
	defer func() { // the library panics at some well-formed keys, such as one without a signature scheme
		if recover() != nil {
			err = errors.New("the attestation key is not a valid TPM signing key")
		}
	}()
	secret, c, err := (&attest.ActivationParameters{EK: ek, AK: ak}).Generate()
	if err != nil {
		return nil, nil, err
	}
	encoded, err = json.Marshal(challenge{Credential: c.Credential, Secret: c.Secret})
	return secret, encoded, err
}

package tpm

import (
	"bytes"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"fmt"
	"io"

	"github.com/google/go-attestation/attest"
	"github.com/google/go-tpm/legacy/tpm2"
	"github.com/google/go-tpm/tpmutil"
)

// This file holds the commands to the TPM. Other programs share its persistent handles: disk encryption seals under
// whatever is at 0x81000001. So the agent stores nothing in the TPM, and makes only transient keys. go-attestation's
// own commands would store two keys, and believe any key that they find in their place.

// The places that the TCG's EK Credential Profile assigns.
const (
	ekHandle           tpmutil.Handle = 0x81010001
	ekCertificateIndex tpmutil.Handle = 0x01c00002
	ekNonceIndex       tpmutil.Handle = 0x01c00003
	firstChainIndex    tpmutil.Handle = 0x01c00100
	lastChainIndex     tpmutil.Handle = 0x01c001ff
)

// ekPolicy is the digest of the policy PolicySecret(TPM_RH_ENDORSEMENT).
const ekPolicy = "\x83\x71\x97\x67\x44\x84\xb3\xf8\x1a\x90\xcc\x8d\x46\xa5\xd7\x24" +
	"\xfd\x52\xd7\x6e\x06\x52\x0b\x64\xf2\xa1\xda\x1b\x33\x14\x69\xaa"

// endorsement is what the agent has learnt about the endorsement key.
type endorsement struct {
	public        *rsa.PublicKey
	certificate   *x509.Certificate // nil: the TPM has none
	intermediates [][]byte
	// saved reloads a derived key until the TPM is reset. Deriving it takes some chips most of an attempt's time.
	saved []byte
}

func readEndorsement(rw io.ReadWriter) (*endorsement, error) {
	e := &endorsement{}
	raw, err := tpm2.NVReadEx(rw, ekCertificateIndex, ekCertificateIndex, "", 0)
	if err == nil {
		e.certificate, _ = attest.ParseEKCertificate(raw) // a key can be listed without one
	}
	if e.certificate != nil {
		e.public, _ = e.certificate.PublicKey.(*rsa.PublicKey)
		e.intermediates = readIntermediates(rw)
	}
	_, release, err := e.load(rw)
	if err != nil {
		return nil, err
	}
	release()
	return e, nil
}

// load returns a handle of the key. It takes the persistent key only if that is the expected one. If it has to derive
// the key, that one is expected from then on.
func (e *endorsement) load(rw io.ReadWriter) (_ tpmutil.Handle, release func(), _ error) {
	if stored, _, _, err := tpm2.ReadPublic(rw, ekHandle); err == nil && e.public != nil {
		if key, err := stored.Key(); err == nil && e.public.Equal(key) {
			return ekHandle, func() {}, nil
		}
	}
	if e.saved != nil {
		if h, err := tpm2.ContextLoad(rw, e.saved); err == nil {
			return h, func() { flush(rw, h) }, nil
		}
	}
	h, key, err := tpm2.CreatePrimary(rw, tpm2.HandleEndorsement, tpm2.PCRSelection{}, "", "", ekTemplate(rw))
	if err != nil {
		return 0, nil, fmt.Errorf("deriving the endorsement key, %s: %w", needsNoPassword, err)
	}
	public, ok := key.(*rsa.PublicKey)
	if !ok {
		flush(rw, h)
		return 0, nil, fmt.Errorf("the TPM's endorsement key has type %T, expected RSA", key)
	}
	e.public = public
	e.saved, _ = tpm2.ContextSave(rw, h) // or else it is derived again
	return h, func() { flush(rw, h) }, nil
}

const needsNoPassword = "which needs an endorsement hierarchy without a password"

// flush unloads a transient key or a session. If it fails, the kernel does so when the device is closed.
func flush(rw io.ReadWriter, h tpmutil.Handle) { _ = tpm2.FlushContext(rw, h) }

// ekTemplate is template L-1 of the EK Credential Profile, with the manufacturer's nonce if there is one.
func ekTemplate(rw io.ReadWriter) tpm2.Public {
	unique := make([]byte, 256)
	for _, reader := range []tpmutil.Handle{tpm2.HandleOwner, ekNonceIndex} {
		if nonce, err := tpm2.NVReadEx(rw, ekNonceIndex, reader, "", 0); err == nil {
			copy(unique, nonce)
			break
		}
	}
	return tpm2.Public{
		Type: tpm2.AlgRSA, NameAlg: tpm2.AlgSHA256, AuthPolicy: []byte(ekPolicy),
		Attributes: tpm2.FlagFixedTPM | tpm2.FlagFixedParent | tpm2.FlagSensitiveDataOrigin |
			tpm2.FlagAdminWithPolicy | tpm2.FlagRestricted | tpm2.FlagDecrypt,
		RSAParameters: &tpm2.RSAParams{
			Symmetric: &tpm2.SymScheme{Alg: tpm2.AlgAES, KeyBits: 128, Mode: tpm2.AlgCFB},
			KeyBits:   2048, ModulusRaw: unique,
		},
	}
}

// readIntermediates returns the issuers that the chip holds. Intel's firmware TPMs have theirs nowhere else. What
// cannot be read is left out, and a member that needs it names the issuer that it lacks.
func readIntermediates(rw io.ReadWriter) [][]byte {
	indices, _, _ := tpm2.GetCapability(rw, tpm2.CapabilityHandles, maxIntermediates, uint32(firstChainIndex))
	var stored [][]byte
	for _, i := range indices {
		if index, ok := i.(tpmutil.Handle); ok && index <= lastChainIndex {
			if data, err := tpm2.NVReadEx(rw, index, index, "", 0); err == nil {
				stored = append(stored, data)
			}
		}
	}
	return splitCertificates(bytes.Join(stored, nil))
}

// splitCertificates cuts DER certificates apart. One may continue in the next index, and padding may follow any.
func splitCertificates(data []byte) (out [][]byte) {
	for size := 0; len(out) < maxIntermediates; {
		for len(data) > 0 && (data[0] == 0 || data[0] == 0xff) {
			data = data[1:]
		}
		var one asn1.RawValue
		rest, err := asn1.Unmarshal(data, &one)
		if size += len(one.FullBytes); err != nil || one.Tag != asn1.TagSequence || size > maxIntermediateBytes {
			break
		}
		out, data = append(out, one.FullBytes), rest
	}
	return out
}

// akTemplate describes an attestation key. It is a primary key, so it needs no parent, and the same seed gives the same
// key again.
func akTemplate(seed [32]byte) tpm2.Public {
	return tpm2.Public{
		Type: tpm2.AlgECC, NameAlg: tpm2.AlgSHA256, Attributes: tpm2.FlagSignerDefault | tpm2.FlagNoDA,
		ECCParameters: &tpm2.ECCParams{
			Sign: &tpm2.SigScheme{Alg: tpm2.AlgECDSA, Hash: tpm2.AlgSHA256}, CurveID: tpm2.CurveNISTP256,
			Point: tpm2.ECPoint{XRaw: seed[:], YRaw: make([]byte, 32)},
		},
	}
}

// describeAK makes the attestation key, and has it sign that the TPM made it.
func describeAK(rw io.ReadWriter, template tpm2.Public, e *evidence) error {
	h, public, data, hash, ticket, _, err := tpm2.CreatePrimaryEx(rw, tpm2.HandleEndorsement, tpm2.PCRSelection{},
		"", "", template)
	if err != nil {
		return fmt.Errorf("creating an attestation key, %s: %w", needsNoPassword, err)
	}
	defer flush(rw, h)
	e.AKPublic, e.AKCreateData = public, data
	e.AKCreateAttestation, e.AKCreateSignature, err = tpm2.CertifyCreation(rw, "", h, h, nil, hash,
		*template.ECCParameters.Sign, ticket)
	if err != nil {
		return fmt.Errorf("certifying the attestation key: %w", err)
	}
	return nil
}

// activate recovers the secret of a challenge, whose fields must begin with their two bytes of length.
func (e *endorsement) activate(rw io.ReadWriter, template tpm2.Public, c challenge) ([]byte, error) {
	ek, release, err := e.load(rw)
	if err != nil {
		return nil, err
	}
	defer release()
	ak, _, err := tpm2.CreatePrimary(rw, tpm2.HandleEndorsement, tpm2.PCRSelection{}, "", "", template)
	if err != nil {
		return nil, fmt.Errorf("creating the attestation key again: %w", err)
	}
	defer flush(rw, ak)
	session, _, err := tpm2.StartAuthSession(rw, tpm2.HandleNull, tpm2.HandleNull, make([]byte, 16), nil,
		tpm2.SessionPolicy, tpm2.AlgNull, tpm2.AlgSHA256)
	if err != nil {
		return nil, fmt.Errorf("starting a session: %w", err)
	}
	defer flush(rw, session)
	noPassword := tpm2.AuthCommand{Session: tpm2.HandlePasswordSession, Attributes: tpm2.AttrContinueSession}
	if _, _, err := tpm2.PolicySecret(rw, tpm2.HandleEndorsement, noPassword, session, nil, nil, nil, 0); err != nil {
		return nil, fmt.Errorf("using the endorsement key, %s: %w", needsNoPassword, err)
	}
	secret, err := tpm2.ActivateCredentialUsingAuth(rw,
		[]tpm2.AuthCommand{noPassword, {Session: session, Attributes: tpm2.AttrContinueSession}},
		ak, ek, c.Credential[2:], c.Secret[2:])
	if err != nil {
		return nil, fmt.Errorf("answering the member's TPM challenge (credential activation): %w", err)
	}
	return secret, nil
}

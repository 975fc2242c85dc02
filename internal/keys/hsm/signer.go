//go:build cgo

package hsm

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/asn1"
	"errors"
	"fmt"
	"io"
	"math/big"

	"github.com/miekg/pkcs11"
)

// signer is an ECDSA key in a token.
type signer struct {
	m   *module
	pub *ecdsa.PublicKey
}

// OpenSigner finds a P-256 or P-384 key pair, or fails with ErrNoKey or ErrKeyType. The private key stays in the token.
// The signer may be used for as long as the process lives: each signature has a session of its own.
func OpenSigner(u URI) (crypto.Signer, error) {
	m, err := load(u)
	if err != nil {
		return nil, err
	}
	pub, err := withTimeout(m, findPair)
	if err != nil {
		return nil, err
	}
	return &signer{m, pub}, nil
}

// CreateSigner generates a non-extractable key pair on P-256 or P-384. It fails with ErrExists if a key has the URI's
// label and ID.
func CreateSigner(u URI, curve elliptic.Curve) (crypto.Signer, error) {
	m, err := load(u)
	if err != nil {
		return nil, err
	}
	pub, err := withTimeout(m, func(s *session) (*ecdsa.PublicKey, error) {
		if _, err := s.findOne(pkcs11.CKO_PRIVATE_KEY); err == nil {
			return nil, fmt.Errorf("%w (key %s in %s). Choose another label, or use the existing key",
				ErrExists, u.key(), u.token())
		} else if !errors.Is(err, ErrNoKey) {
			return nil, err
		}
		if err := makePair(s, curve); err != nil {
			return nil, err
		}
		return findPair(s)
	})
	if err != nil {
		return nil, err
	}
	return &signer{m, pub}, nil
}

// CheckCurveSize fails with ErrKeyType if the token says that it cannot sign on a curve of so many bits. It creates
// nothing, because some tokens have no temporary keys.
func CheckCurveSize(u URI, bits uint) error {
	m, err := load(u)
	if err != nil {
		return err
	}
	info, err := withTimeout(m, func(s *session) (pkcs11.MechanismInfo, error) {
		info, err := s.ctx.GetMechanismInfo(s.slot, []*pkcs11.Mechanism{pkcs11.NewMechanism(pkcs11.CKM_ECDSA, nil)})
		if err != nil {
			return info, fmt.Errorf("%w: asking %s about ECDSA: %w", ErrToken, u.token(), err)
		}
		return info, nil
	})
	// A limit below P-256 means that the token states none, or not in bits.
	if err == nil && info.MaxKeySize >= 256 && info.MaxKeySize < bits {
		return fmt.Errorf("%w: %s supports ECDSA keys of at most %d bits, but this key needs %d. Keep the "+
			"algorithm, or set ca.key to a key in another HSM", ErrKeyType, u.token(), info.MaxKeySize, bits)
	}
	return err
}

// curves has each supported curve by its CKA_EC_PARAMS, which is its object identifier in DER.
var curves = map[string]elliptic.Curve{
	"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07": elliptic.P256(), // 1.2.840.10045.3.1.7
	"\x06\x05\x2b\x81\x04\x00\x22":             elliptic.P384(), // 1.3.132.0.34
}

func makePair(s *session, curve elliptic.Curve) error {
	var params []byte
	for oid, c := range curves {
		if c == curve {
			params = []byte(oid)
		}
	}
	id := s.uri.ID
	if len(id) == 0 {
		id = make([]byte, 16)
		rand.Read(id)
	}
	common := func(more ...*pkcs11.Attribute) []*pkcs11.Attribute {
		return append(more, pkcs11.NewAttribute(pkcs11.CKA_KEY_TYPE, pkcs11.CKK_EC),
			pkcs11.NewAttribute(pkcs11.CKA_TOKEN, true),
			pkcs11.NewAttribute(pkcs11.CKA_LABEL, s.uri.Object), pkcs11.NewAttribute(pkcs11.CKA_ID, id))
	}
	_, _, err := s.ctx.GenerateKeyPair(s.handle,
		[]*pkcs11.Mechanism{pkcs11.NewMechanism(pkcs11.CKM_EC_KEY_PAIR_GEN, nil)},
		common(pkcs11.NewAttribute(pkcs11.CKA_CLASS, pkcs11.CKO_PUBLIC_KEY),
			pkcs11.NewAttribute(pkcs11.CKA_VERIFY, true), pkcs11.NewAttribute(pkcs11.CKA_EC_PARAMS, params)),
		common(pkcs11.NewAttribute(pkcs11.CKA_CLASS, pkcs11.CKO_PRIVATE_KEY),
			pkcs11.NewAttribute(pkcs11.CKA_SIGN, true), pkcs11.NewAttribute(pkcs11.CKA_PRIVATE, true),
			pkcs11.NewAttribute(pkcs11.CKA_SENSITIVE, true), pkcs11.NewAttribute(pkcs11.CKA_EXTRACTABLE, false)))
	if err != nil {
		return fmt.Errorf("%w: creating %s key %s in %s: %w",
			ErrToken, curve.Params().Name, s.uri.key(), s.uri.token(), err)
	}
	return nil
}

// findPair checks the pair and reads its public half.
func findPair(s *session) (*ecdsa.PublicKey, error) {
	private, err := s.findOne(pkcs11.CKO_PRIVATE_KEY)
	if err != nil {
		return nil, err
	}
	public, err := s.findOne(pkcs11.CKO_PUBLIC_KEY)
	if err != nil {
		return nil, fmt.Errorf("reading the public key: %w", err)
	}
	wrong := fmt.Errorf("%w: key %s of %s is not an ECDSA key on P-256 or P-384",
		ErrKeyType, s.uri.key(), s.uri.token())
	if kind, ok := s.number(private, pkcs11.CKA_KEY_TYPE); !ok || kind != pkcs11.CKK_EC {
		return nil, wrong
	}
	got, err := s.ctx.GetAttributeValue(s.handle, public, []*pkcs11.Attribute{
		pkcs11.NewAttribute(pkcs11.CKA_EC_PARAMS, nil), pkcs11.NewAttribute(pkcs11.CKA_EC_POINT, nil),
	})
	if err != nil || len(got) != 2 {
		return nil, fmt.Errorf("%w: reading key %s of %s: %w", ErrToken, s.uri.key(), s.uri.token(), errors.Join(err))
	}
	curve, ok := curves[string(got[0].Value)]
	if !ok {
		return nil, wrong
	}
	pub, err := parsePoint(curve, got[1].Value)
	if err != nil {
		return nil, wrong
	}
	return pub, nil
}

// parsePoint parses CKA_EC_POINT. That is a DER OCTET STRING, although some tokens return the bare point. Only the
// length tells them apart, because one bare point in 256 is also valid DER.
func parsePoint(curve elliptic.Curve, point []byte) (*ecdsa.PublicKey, error) {
	bare := len(point) == 1+2*curve.Params().BitSize/8
	var inner []byte
	if rest, err := asn1.Unmarshal(point, &inner); !bare && err == nil && len(rest) == 0 {
		point = inner
	}
	return ecdsa.ParseUncompressedPublicKey(curve, point)
}

// Public returns an *ecdsa.PublicKey.
func (k *signer) Public() crypto.PublicKey { return k.pub }

// Sign signs a digest inside the token, and gives out no signature that does not verify.
func (k *signer) Sign(_ io.Reader, digest []byte, opts crypto.SignerOpts) ([]byte, error) {
	if opts == nil || opts.HashFunc() == 0 || opts.HashFunc().Size() != len(digest) {
		return nil, errors.New("signing with a PKCS#11 token requires a digest and the matching hash algorithm. This " +
			"is a bug in the calling program")
	}
	digest = bytes.Clone(digest)
	size := k.pub.Params().BitSize / 8
	raw, err := withTimeout(k.m, func(s *session) ([]byte, error) {
		h, err := s.findOne(pkcs11.CKO_PRIVATE_KEY)
		if err != nil {
			return nil, err
		}
		if err := s.ctx.SignInit(s.handle, []*pkcs11.Mechanism{pkcs11.NewMechanism(pkcs11.CKM_ECDSA, nil)},
			h); err != nil {
			return nil, fmt.Errorf("%w: signing in %s: %w", ErrToken, s.uri.token(), err)
		}
		// CKM_ECDSA takes what fits the curve; a longer digest is cut by the caller (FIPS 186-5 section 6.4.1).
		sig, err := s.ctx.Sign(s.handle, digest[:min(len(digest), size)])
		if err != nil {
			return nil, fmt.Errorf("%w: signing in %s: %w", ErrToken, s.uri.token(), err)
		}
		return sig, nil
	})
	if err != nil {
		return nil, err
	}
	if len(raw) != 2*size {
		return nil, fmt.Errorf("%w: the HSM returned a signature of %d bytes, expected %d. Check that the HSM "+
			"supports ECDSA %s", ErrToken, len(raw), 2*size, k.pub.Params().Name)
	}
	r, s := new(big.Int).SetBytes(raw[:size]), new(big.Int).SetBytes(raw[size:])
	sig, err := asn1.Marshal(struct{ R, S *big.Int }{r, s})
	if err != nil {
		return nil, err
	}
	if !ecdsa.VerifyASN1(k.pub, digest, sig) {
		return nil, fmt.Errorf("%w: the private key %s in %s does not match its public key",
			ErrKeyType, k.m.uri.key(), k.m.uri.token())
	}
	return sig, nil
}

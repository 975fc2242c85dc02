package ca

import (
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"math/big"
	"net/netip"
	"strings"
	"time"

	"golang.org/x/crypto/cryptobyte"
	cbasn1 "golang.org/x/crypto/cryptobyte/asn1"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
)

// The encoder writes the TBSCertificate of a leaf with the same bytes as x509.CreateCertificate and smallstep's
// softcas; FuzzLeafEncoder compares them. Those two return only signed certificates, whereas a leaf must be linted and
// recorded before it is signed. docs/dev/LIBRARIES.md has the costs.

// DER that is the same in every leaf. Strings, because those cannot be written to.
const (
	derVersion3 = "\xa0\x03\x02\x01\x02"
	// The AlgorithmIdentifiers ecdsa-with-SHA256, ecdsa-with-SHA384 and id-ml-dsa-65.
	derECDSAWithSHA256 = "\x30\x0a\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x02"
	derECDSAWithSHA384 = "\x30\x0a\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x03"
	derMLDSA65         = "\x30\x0b\x06\x09\x60\x86\x48\x01\x65\x03\x04\x03\x12"
	// Extensions: key usage (critical, digitalSignature), extended key usage (serverAuth, clientAuth), basic
	// constraints (critical, not a CA). Profile: X509-SVID sections 4.1, 4.3, 4.4.
	derLeafExtensions = "\x30\x0e\x06\x03\x55\x1d\x0f\x01\x01\xff\x04\x04\x03\x02\x07\x80" +
		"\x30\x1d\x06\x03\x55\x1d\x25\x04\x16\x30\x14\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x01\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x02" +
		"\x30\x0c\x06\x03\x55\x1d\x13\x01\x01\xff\x04\x02\x30\x00"
	// The subject key identifier extension, up to its keyIDSize bytes.
	derKeyIDHeader = "\x30\x1d\x06\x03\x55\x1d\x0e\x04\x16\x04\x14"
	// The SubjectPublicKeyInfo of a P-256 key, up to its uncompressed point (RFC 5480 section 2).
	derP256Header = "\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01" +
		"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00"
	derAuthorityKeyID = "\x06\x03\x55\x1d\x23" // OID
	derSAN            = "\x06\x03\x55\x1d\x11" // OID
	derCommonName     = "\x06\x03\x55\x04\x03" // OID
	derSerialNumber   = "\x06\x03\x55\x04\x05" // OID
)

// signatureOf returns the AlgorithmIdentifier of an authority's or issuer's signatures, and the hash that goes before
// them. ML-DSA signs the message itself. The hash also holds for JWTs, where RSA takes that of P-256.
func signatureOf(alg identity.Algorithm) (der string, hash crypto.Hash) {
	switch alg {
	case identity.P384:
		return derECDSAWithSHA384, crypto.SHA384
	case identity.MLDSA65:
		return derMLDSA65, 0
	}
	return derECDSAWithSHA256, crypto.SHA256
}

// leaf holds the fields that differ from one leaf of an issuer to the next. The times are UTC and whole seconds.
type leaf struct {
	serial              *big.Int
	notBefore, notAfter time.Time
	publicKey           []byte // DER SubjectPublicKeyInfo
	keyID               []byte
	commonName          string // empty: none
	subjectSerial       string // the subject of a leaf without a common name; empty: none
	dnsNames            []string
	addresses           []netip.Addr
	id                  string // SPIFFE ID
	adminOnly           bool   // see identity.AdminOnlyOID
	digests             []byte // see origin.OID
	issuer              []byte // see origin.IssuerOID
	revocationData
}

// revocationData holds the extensions by which revocations find a leaf. The leaves of one agent have the same.
type revocationData struct {
	mark  uint64 // see revocation.MarkOID
	stamp revocation.Stamp
}

// validityPeriod is in Unix seconds.
type validityPeriod struct{ notBefore, notAfter int64 }

func (v validityPeriod) add(b *cryptobyte.Builder) {
	b.AddASN1(cbasn1.SEQUENCE, func(b *cryptobyte.Builder) {
		addTime(b, time.Unix(v.notBefore, 0))
		addTime(b, time.Unix(v.notAfter, 0))
	})
}

// leafEncoder holds what is the same in every leaf of an issuer, or of a batch.
type leafEncoder struct {
	algorithm  string // DER
	hash       crypto.Hash
	issuerName []byte // DER
	authority  []byte // DER of the authority key identifier extension

	periods     *derCache[validityPeriod]
	revocations *derCache[revocationData]
}

func newLeafEncoder(issuer *x509.Certificate) *leafEncoder {
	var b cryptobyte.Builder
	b.AddASN1(cbasn1.SEQUENCE, func(b *cryptobyte.Builder) {
		b.AddBytes([]byte(derAuthorityKeyID))
		b.AddASN1(cbasn1.OCTET_STRING, func(b *cryptobyte.Builder) {
			b.AddASN1(cbasn1.SEQUENCE, func(b *cryptobyte.Builder) {
				b.AddASN1(cbasn1.Tag(0).ContextSpecific(), func(b *cryptobyte.Builder) {
					b.AddBytes(issuer.SubjectKeyId)
				})
			})
		})
	})
	algorithm, hash := signatureOf(identity.AlgorithmOf(issuer.PublicKey))
	return &leafEncoder{
		algorithm: algorithm, hash: hash, issuerName: issuer.RawSubject, authority: b.BytesOrPanic(),
		periods: newDERCache[validityPeriod](), revocations: newDERCache[revocationData](),
	}
}

// addElement writes one element with the given contents.
func addElement(b *cryptobyte.Builder, tag cbasn1.Tag, contents []byte) {
	b.AddASN1(tag, func(b *cryptobyte.Builder) { b.AddBytes(contents) })
}

// encode writes a TBSCertificate (RFC 5280 section 4.1).
func (e *leafEncoder) encode(l *leaf) ([]byte, error) {
	const usualRest = 384 // so that the buffer seldom has to grow
	b := cryptobyte.NewBuilder(make([]byte, 0, len(e.issuerName)+len(l.publicKey)+len(l.id)+usualRest))
	b.AddASN1(cbasn1.SEQUENCE, func(b *cryptobyte.Builder) {
		b.AddBytes([]byte(derVersion3))
		b.AddASN1BigInt(l.serial)
		b.AddBytes([]byte(e.algorithm))
		b.AddBytes(e.issuerName)
		e.periods.add(b, validityPeriod{l.notBefore.Unix(), l.notAfter.Unix()})
		b.AddASN1(cbasn1.SEQUENCE, l.addSubject)
		b.AddBytes(l.publicKey)
		b.AddASN1(cbasn1.Tag(3).ContextSpecific().Constructed(), func(b *cryptobyte.Builder) {
			b.AddASN1(cbasn1.SEQUENCE, func(b *cryptobyte.Builder) { e.addExtensions(b, l) })
		})
	})
	tbs, err := b.Bytes()
	if err != nil {
		return nil, fmt.Errorf("encoding the certificate: %w", err)
	}
	return tbs, nil
}

// addExtensions writes the extensions in the order of x509.CreateCertificate.
func (e *leafEncoder) addExtensions(b *cryptobyte.Builder, l *leaf) {
	b.AddBytes([]byte(derLeafExtensions))
	b.AddBytes([]byte(derKeyIDHeader))
	b.AddBytes(l.keyID)
	b.AddBytes(e.authority)
	b.AddASN1(cbasn1.SEQUENCE, func(b *cryptobyte.Builder) {
		b.AddBytes([]byte(derSAN))
		if !l.hasSubject() { // critical only without a subject (RFC 5280 section 4.2.1.6)
			b.AddASN1Boolean(true)
		}
		b.AddASN1(cbasn1.OCTET_STRING, func(b *cryptobyte.Builder) { b.AddASN1(cbasn1.SEQUENCE, l.addNames) })
	})
	if l.adminOnly {
		b.AddASN1(cbasn1.SEQUENCE, func(b *cryptobyte.Builder) {
			b.AddASN1ObjectIdentifier(identity.AdminOnlyOID())
			b.AddASN1Boolean(true)
			b.AddASN1(cbasn1.OCTET_STRING, func(b *cryptobyte.Builder) { b.AddASN1NULL() })
		})
	}
	if len(l.issuer) > 0 {
		b.AddASN1(cbasn1.SEQUENCE, func(b *cryptobyte.Builder) {
			b.AddASN1ObjectIdentifier(origin.IssuerOID())
			b.AddASN1OctetString(l.issuer)
		})
	}
	if len(l.digests) > 0 {
		b.AddASN1(cbasn1.SEQUENCE, func(b *cryptobyte.Builder) {
			b.AddASN1ObjectIdentifier(origin.OID())
			b.AddASN1(cbasn1.OCTET_STRING, func(b *cryptobyte.Builder) { b.AddASN1OctetString(l.digests) })
		})
	}
	e.revocations.add(b, l.revocationData)
}

func (r revocationData) add(b *cryptobyte.Builder) {
	if stamp := r.stamp.Encode(); len(stamp) > 0 {
		b.AddASN1(cbasn1.SEQUENCE, func(b *cryptobyte.Builder) {
			b.AddASN1ObjectIdentifier(revocation.StampOID())
			b.AddASN1OctetString(stamp)
		})
	}
	if r.mark != 0 {
		b.AddASN1(cbasn1.SEQUENCE, func(b *cryptobyte.Builder) {
			b.AddASN1ObjectIdentifier(revocation.MarkOID())
			b.AddASN1(cbasn1.OCTET_STRING, func(b *cryptobyte.Builder) { b.AddASN1Uint64(r.mark) })
		})
	}
}

// addNames writes the subject alternative names.
func (l *leaf) addNames(b *cryptobyte.Builder) {
	for _, name := range l.dnsNames {
		addElement(b, cbasn1.Tag(2).ContextSpecific(), []byte(name))
	}
	for _, a := range l.addresses {
		addElement(b, cbasn1.Tag(7).ContextSpecific(), a.AsSlice())
	}
	addElement(b, cbasn1.Tag(6).ContextSpecific(), []byte(l.id))
}

func (l *leaf) hasSubject() bool { return l.commonName != "" || l.subjectSerial != "" }

// addSubject writes the subject's only attribute, or nothing. A common name has passed identity.ParseCommonName.
func (l *leaf) addSubject(b *cryptobyte.Builder) {
	if !l.hasSubject() {
		return
	}
	oid, value := derCommonName, l.commonName
	if value == "" {
		oid, value = derSerialNumber, l.subjectSerial
	}
	tag := cbasn1.PrintableString
	if strings.ContainsAny(value, "_@") {
		tag = cbasn1.UTF8String
	}
	b.AddASN1(cbasn1.SET, func(b *cryptobyte.Builder) {
		b.AddASN1(cbasn1.SEQUENCE, func(b *cryptobyte.Builder) {
			b.AddBytes([]byte(oid))
			addElement(b, tag, []byte(value))
		})
	})
}

// addTime writes a Time: UTCTime from 1950 through 2049, and otherwise GeneralizedTime (RFC 5280 section 4.1.2.5).
func addTime(b *cryptobyte.Builder, t time.Time) {
	if t = t.UTC(); t.Year() >= 1950 && t.Year() < 2050 {
		b.AddASN1UTCTime(t)
	} else {
		b.AddASN1GeneralizedTime(t)
	}
}

// sign signs a TBSCertificate and wraps it into a Certificate, DER.
func (is *issuer) sign(tbs []byte) ([]byte, error) {
	signature, err := crypto.SignMessage(is.key, rand.Reader, tbs, is.encoder.hash)
	if err != nil {
		return nil, fmt.Errorf("signing: %w", err)
	}
	return is.encoder.wrapSigned(tbs, signature), nil
}

func (e *leafEncoder) wrapSigned(tbs, signature []byte) []byte {
	b := cryptobyte.NewBuilder(make([]byte, 0, len(tbs)+len(signature)+32))
	b.AddASN1(cbasn1.SEQUENCE, func(b *cryptobyte.Builder) {
		b.AddBytes(tbs)
		b.AddBytes([]byte(e.algorithm))
		b.AddASN1BitString(signature)
	})
	return b.BytesOrPanic() // only a length of 4 GiB fails
}

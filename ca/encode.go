package ca

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/binary"
	"fmt"
	"math/big"
	"net/netip"
	"slices"
	"strings"
	"time"

	"golang.org/x/crypto/cryptobyte"
	cbasn1 "golang.org/x/crypto/cryptobyte/asn1"
)

// The encoder writes the TBSCertificate of a leaf as x509.CreateCertificate would, byte for byte: that is tested and
// fuzzed. It is there because x509.CreateCertificate verifies each of its own signatures, which more than doubles
// the cost of a leaf, and because bytes that exist before the signature can be linted before it.

// DER that is the same in every leaf. Strings, because those cannot be written to.
const (
	derVersion3 = "\xa0\x03\x02\x01\x02"
	// AlgorithmIdentifier ecdsa-with-SHA256.
	derECDSAWithSHA256 = "\x30\x0a\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x02"
	// Extensions: key usage (critical, digitalSignature), extended key usage (serverAuth, clientAuth), basic
	// constraints (critical, not a CA). Profile: X509-SVID sections 4.1, 4.3, 4.4.
	derLeafExtensions = "\x30\x0e\x06\x03\x55\x1d\x0f\x01\x01\xff\x04\x04\x03\x02\x07\x80" +
		"\x30\x1d\x06\x03\x55\x1d\x25\x04\x16\x30\x14\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x01\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x02" +
		"\x30\x0c\x06\x03\x55\x1d\x13\x01\x01\xff\x04\x02\x30\x00"
	derSubjectKeyID   = "\x06\x03\x55\x1d\x0e" // OID
	derAuthorityKeyID = "\x06\x03\x55\x1d\x23" // OID
	derSAN            = "\x06\x03\x55\x1d\x11" // OID
	derCommonName     = "\x06\x03\x55\x04\x03" // OID
	derCritical       = "\x01\x01\xff"
)

const p256PointBytes = 65

// leaf holds the fields that differ from one leaf of an issuer to the next. The times are UTC and whole seconds.
type leaf struct {
	serial              *big.Int
	notBefore, notAfter time.Time
	publicKey           []byte // DER SubjectPublicKeyInfo
	keyID               []byte
	commonName          string // empty: no subject
	dnsNames            []string
	addresses           []netip.Addr
	id                  string // SPIFFE ID
}

// leafEncoder holds what is the same in every leaf of an issuer.
type leafEncoder struct {
	issuerName []byte // DER
	authority  []byte // DER of the authority key identifier extension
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
	return &leafEncoder{issuerName: issuer.RawSubject, authority: b.BytesOrPanic()}
}

// derWriter writes nested elements into one buffer. A cryptobyte.Builder would allocate for each of them.
type derWriter struct{ b []byte }

// element writes a tag, and a length for what contents writes.
func (w *derWriter) element(tag cbasn1.Tag, contents func()) {
	w.b = append(w.b, byte(tag), 0)
	start := len(w.b)
	contents()
	n := len(w.b) - start
	if n < 0x80 {
		w.b[start-1] = byte(n)
		return
	}
	var room [8]byte
	length := bytes.TrimLeft(binary.BigEndian.AppendUint64(room[:0], uint64(n)), "\x00")
	w.b[start-1] = 0x80 | byte(len(length))
	w.b = slices.Insert(w.b, start, length...)
}

func (w *derWriter) sequence(contents func()) { w.element(cbasn1.SEQUENCE, contents) }
func (w *derWriter) bytes(b []byte)           { w.b = append(w.b, b...) }
func (w *derWriter) text(s string)            { w.b = append(w.b, s...) }

// encode writes a TBSCertificate (RFC 5280 section 4.1).
func (e *leafEncoder) encode(l *leaf) ([]byte, error) {
	serial := cryptobyte.NewBuilder(make([]byte, 0, 32))
	serial.AddASN1BigInt(l.serial)
	number, err := serial.Bytes()
	if err != nil {
		return nil, fmt.Errorf("encoding the certificate: %w", err)
	}
	w := derWriter{make([]byte, 0, 384+len(e.issuerName)+len(l.id))}
	w.sequence(func() {
		w.text(derVersion3)
		w.bytes(number)
		w.text(derECDSAWithSHA256)
		w.bytes(e.issuerName)
		w.sequence(func() {
			w.time(l.notBefore)
			w.time(l.notAfter)
		})
		w.sequence(func() { w.commonName(l.commonName) })
		w.bytes(l.publicKey)
		w.element(cbasn1.Tag(3).ContextSpecific().Constructed(), func() {
			w.sequence(func() { e.addExtensions(&w, l) })
		})
	})
	return w.b, nil
}

// addExtensions writes them in the order of x509.CreateCertificate.
func (e *leafEncoder) addExtensions(w *derWriter, l *leaf) {
	w.text(derLeafExtensions)
	w.sequence(func() {
		w.text(derSubjectKeyID)
		w.element(cbasn1.OCTET_STRING, func() { w.element(cbasn1.OCTET_STRING, func() { w.bytes(l.keyID) }) })
	})
	w.bytes(e.authority)
	w.sequence(func() {
		w.text(derSAN)
		if l.commonName == "" { // critical only without a subject (RFC 5280 section 4.2.1.6)
			w.text(derCritical)
		}
		w.element(cbasn1.OCTET_STRING, func() {
			w.sequence(func() {
				for _, name := range l.dnsNames {
					w.element(cbasn1.Tag(2).ContextSpecific(), func() { w.text(name) })
				}
				for _, a := range l.addresses {
					w.element(cbasn1.Tag(7).ContextSpecific(), func() { w.bytes(a.AsSlice()) })
				}
				w.element(cbasn1.Tag(6).ContextSpecific(), func() { w.text(l.id) })
			})
		})
	})
}

// commonName writes a subject's only attribute, or nothing. The name has passed identity.ParseCommonName.
func (w *derWriter) commonName(name string) {
	if name == "" {
		return
	}
	tag := cbasn1.PrintableString
	if strings.ContainsAny(name, "_@") {
		tag = cbasn1.UTF8String
	}
	w.element(cbasn1.SET, func() {
		w.sequence(func() {
			w.text(derCommonName)
			w.element(tag, func() { w.text(name) })
		})
	})
}

// time writes a Time: UTCTime from 1950 through 2049, and otherwise GeneralizedTime (RFC 5280 section 4.1.2.5).
func (w *derWriter) time(t time.Time) {
	tag, layout := cbasn1.UTCTime, "060102150405Z"
	if y := t.Year(); y < 1950 || y >= 2050 {
		tag, layout = cbasn1.GeneralizedTime, "20060102150405Z"
	}
	w.element(tag, func() { w.b = t.UTC().AppendFormat(w.b, layout) })
}

// sign signs a TBSCertificate and wraps it into a Certificate, DER.
func (is *issuer) sign(tbs []byte) ([]byte, error) {
	digest := sha256.Sum256(tbs)
	signature, err := is.key.Sign(rand.Reader, digest[:], crypto.SHA256)
	if err != nil {
		return nil, fmt.Errorf("signing: %w", err)
	}
	return wrapSigned(tbs, signature), nil
}

func wrapSigned(tbs, signature []byte) []byte {
	w := derWriter{make([]byte, 0, len(tbs)+len(signature)+32)}
	w.sequence(func() {
		w.bytes(tbs)
		w.text(derECDSAWithSHA256)
		w.element(cbasn1.BIT_STRING, func() {
			w.text("\x00") // no bit is unused
			w.bytes(signature)
		})
	})
	return w.b
}

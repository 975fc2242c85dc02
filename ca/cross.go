package ca

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/hex"
	"fmt"
	"math/big"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
)

// One chain must verify under each of up to five roots, and verifiers walk it in different ways:
//
//   - GnuTLS follows it to its end, or to a certificate that it takes for self-signed, and looks for a trusted root
//     only there. Behind two cross-certificates it therefore misses the current root.
//   - OpenSSL gives up at a self-signed certificate that it does not trust, so the roots cannot stand in between.
//   - Java's key stores want each certificate to be signed by the next.
//
// So a stop stands before each cross-certificate but the last. It is a self-issued certificate (RFC 5280, section 6.1)
// with the root's name and key, whose authority key identifier names the cross-certificate by issuer and serial number.
// GnuTLS ignores those two fields, and stops. OpenSSL reads them, and goes on. A stop certifies nothing new.

// AddStop puts a stop before the cross-certificate that Vouch has made for an authority. signer is its own key.
func AddStop(a *identity.Authority, signer crypto.Signer) error {
	der, err := signStop(a, signer)
	if err != nil {
		return fmt.Errorf("cannot create the GnuTLS compatibility certificate for CA %s: %w", a.ID, err)
	}
	a.Vouched = slices.Insert(a.Vouched, 0, der)
	return nil
}

func signStop(a *identity.Authority, signer crypto.Signer) ([]byte, error) {
	if len(a.Vouched) == 0 {
		return nil, fmt.Errorf("%w: the authority has no cross-certificate", identity.ErrInvalid)
	}
	cross, err := x509.ParseCertificate(a.Vouched[0])
	if err != nil {
		return nil, fmt.Errorf("%w: parsing the authority's cross-certificate: %v", identity.ErrInvalid, err)
	}
	const directoryName = 4 // of GeneralName
	id, err := asn1.Marshal(struct {
		Key    []byte          `asn1:"tag:0"`
		Issuer []asn1.RawValue `asn1:"tag:1"`
		Serial *big.Int        `asn1:"tag:2"`
	}{cross.SubjectKeyId, []asn1.RawValue{
		{Class: asn1.ClassContextSpecific, Tag: directoryName, IsCompound: true, Bytes: cross.RawIssuer},
	}, cross.SerialNumber})
	if err != nil {
		return nil, err
	}
	return x509.CreateCertificate(rand.Reader, &x509.Certificate{
		SerialNumber: newSerial(), RawSubject: cross.RawSubject, SubjectKeyId: cross.SubjectKeyId, URIs: cross.URIs,
		NotBefore: cross.NotBefore, NotAfter: cross.NotAfter,
		KeyUsage: x509.KeyUsageCertSign, BasicConstraintsValid: true, IsCA: true,
		ExtraExtensions: []pkix.Extension{{Id: asn1.ObjectIdentifier{2, 5, 29, 35}, Value: id}},
	}, cross, cross.PublicKey, signer) // it checks that the signer has that key
}

// isStop tells a stop from a cross-certificate, and from a root, which has no authority key identifier.
func isStop(der []byte) bool {
	c, err := x509.ParseCertificate(der)
	return err == nil && bytes.Equal(c.RawIssuer, c.RawSubject) && len(c.AuthorityKeyId) > 0
}

func usesPostQuantum(der []byte) bool {
	c, err := x509.ParseCertificate(der)
	return err == nil && identity.UsesPostQuantum(c)
}

// crossCertificate is an earlier root's certificate for the key of its successor.
type crossCertificate struct {
	der         []byte
	stop        []byte    // nil: it is the last, or from before level 5
	signer      string    // the ID of the earlier root
	postQuantum bool      // its key or its signature is ML-DSA
	end         time.Time // its own expiry, or that of the earlier root if that is known and sooner
}

// parseCross reads a record's Vouched field. It leaves out the first root's own certificate, which only pins need.
func parseCross(vouched [][]byte) (out []crossCertificate) {
	var stop []byte
	for _, der := range vouched {
		cert, err := x509.ParseCertificate(der)
		if err != nil { // the store accepts none, and the authority signs without them
			break
		}
		if n := len(out); n > 0 { // each ends with the root whose key it has
			out[n-1].end = times.Earlier(out[n-1].end, cert.NotAfter)
		}
		if isStop(der) {
			stop = der
		} else if !bytes.Equal(cert.RawIssuer, cert.RawSubject) {
			out = append(out, crossCertificate{
				der, stop, hex.EncodeToString(cert.AuthorityKeyId), identity.UsesPostQuantum(cert), cert.NotAfter,
			})
			stop = nil
		}
	}
	return out
}

// liveCross returns the cross-certificates, newest first, up to the first root that is tainted or has expired. Nobody
// should go on trusting the one, and some verifiers refuse a chain that leads to the other even if a shorter one holds.
// Under a classical root they also end before ML-DSA, because some programs cannot even load a chain that has it.
func (u *authority) liveCross(now time.Time, tainted map[string]bool) []crossCertificate {
	classical := !identity.UsesPostQuantum(u.cert)
	for i, c := range u.cross {
		if tainted[c.signer] || !now.Before(c.end) || (classical && c.postQuantum) {
			return u.cross[:i]
		}
	}
	return u.cross
}

func chainOf(cross []crossCertificate) (chain [][]byte) {
	for i, c := range cross {
		if c.stop != nil && i < len(cross)-1 {
			chain = append(chain, c.stop)
		}
		chain = append(chain, c.der)
	}
	return chain
}

// visitorChain returns what follows the issuer in an ACME certificate's chain. It ends at the first cross-certificate
// without a stop, because a further one would cost GnuTLS a newer root.
func (u *authority) visitorChain(now time.Time, tainted map[string]bool) [][]byte {
	cross := u.liveCross(now, tainted)
	if i := slices.IndexFunc(cross, func(c crossCertificate) bool { return c.stop == nil }); i >= 0 {
		cross = cross[:i+1]
	}
	return chainOf(cross)
}

// maxServerChain is the longest chain that a Java client accepts from a server.
const maxServerChain = 10

// maxMemberChainBytes leaves room below 32 KiB for the framing of a handshake message, or for a checkpoint's signature.
const maxMemberChainBytes = 32<<10 - 128

// pinChain returns what follows the intermediates in a member's chain: the root, and every certificate that a pin may
// name, expired or not. The root goes last for OpenSSL, unless it must serve GnuTLS as a stop.
//
// A downstream cluster's own authority takes one place in the chain. Its members make room by leaving out the oldest
// stop, which no pin needs. With ML-DSA they also leave out what does not fit after the used bytes of the chain.
func (u *authority) pinChain(used int) [][]byte {
	const others = 3 // the leaf, its issuer and the root
	vouched := firstBytes(slices.Clone(u.record.Vouched), maxMemberChainBytes-used-len(u.root.Raw))
	for i := len(vouched) - 1; i > 0 && others+len(u.intermediates)+len(vouched) > maxServerChain; i-- {
		if isStop(vouched[i]) {
			vouched = slices.Delete(vouched, i, i+1)
		}
	}
	if len(vouched) > 0 && isStop(vouched[0]) {
		return append(vouched, u.root.Raw)
	}
	return append([][]byte{u.root.Raw}, vouched...)
}

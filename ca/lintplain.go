package ca

import (
	"bytes"
	"crypto/ecdh"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/crypto/cryptobyte"
	cbasn1 "golang.org/x/crypto/cryptobyte/asn1"

	"countersign.io/countersign/identity"
)

// Nearly all leaves are plain: they have a P-256 key, no subject and no IP address. Parsing one as a certificate costs
// half a signature, and mostly finds what the last one had. So Lint sees only an issuer's first plain leaf, which
// becomes the model. Of each later one, every byte that will be signed either equals the model's or is checked here.
//
// This file refuses nothing: a leaf that does not pass goes to Lint. FuzzPlainLint shows that Lint accepts all that
// passes.

// plainLeaf is the TBSCertificate of a plain leaf, cut into its parts.
type plainLeaf struct {
	fixed                               fixedParts
	serial, validity, point, keyID, san cryptobyte.String
}

// fixedParts are the same in all leaves of an issuer: the version, the algorithm, the issuer's name, the three
// extensions of the profile, and the authority key identifier. Each is a whole DER element.
type fixedParts [7]cryptobyte.String

// split reports whether tbs is a plain leaf, with nothing before, between or behind its parts.
func (p *plainLeaf) split(tbs cryptobyte.String) bool {
	const sequence, octets = cbasn1.SEQUENCE, cbasn1.OCTET_STRING
	var body, list, keyID, san cryptobyte.String
	f := &p.fixed
	return readLast(&tbs, &body, sequence) &&
		body.ReadASN1Element(&f[0], cbasn1.Tag(0).ContextSpecific().Constructed()) &&
		body.ReadASN1(&p.serial, cbasn1.INTEGER) &&
		body.ReadASN1Element(&f[1], sequence) && body.ReadASN1Element(&f[2], sequence) &&
		body.ReadASN1(&p.validity, sequence) &&
		skip(&body, "\x30\x00"+identity.P256KeyPrefix) && body.ReadBytes((*[]byte)(&p.point), p256PointBytes) &&
		readLast(&body, &list, cbasn1.Tag(3).ContextSpecific().Constructed()) && unwrap(&list, sequence) &&
		list.ReadASN1Element(&f[3], sequence) && list.ReadASN1Element(&f[4], sequence) &&
		list.ReadASN1Element(&f[5], sequence) &&
		list.ReadASN1(&keyID, sequence) && skip(&keyID, derSubjectKeyID) && unwrap(&keyID, octets) &&
		readLast(&keyID, &p.keyID, octets) &&
		list.ReadASN1Element(&f[6], sequence) &&
		readLast(&list, &san, sequence) && skip(&san, derSAN+derCritical) && unwrap(&san, octets) &&
		readLast(&san, &p.san, sequence)
}

// readLast reads the contents of the only element that is left.
func readLast(in, out *cryptobyte.String, tag cbasn1.Tag) bool {
	return in.ReadASN1(out, tag) && in.Empty()
}

// unwrap replaces one element by its contents.
func unwrap(s *cryptobyte.String, tag cbasn1.Tag) bool {
	in := *s
	return readLast(&in, s, tag)
}

func skip(s *cryptobyte.String, der string) bool {
	return len(*s) >= len(der) && string((*s)[:len(der)]) == der && s.Skip(len(der))
}

// takeAsModel keeps the fixed parts of a leaf that has passed Lint, if it is plain.
func (is *issuer) takeAsModel(tbs []byte) {
	var p plainLeaf
	if is.model.Load() == nil && p.split(bytes.Clone(tbs)) {
		is.model.Store(&p.fixed)
	}
}

// passesAsPlain reports whether the leaf differs from the model only in what may differ, and is valid in that.
func (is *issuer) passesAsPlain(td spiffeid.TrustDomain, tbs []byte) bool {
	var p plainLeaf
	model := is.model.Load()
	if model == nil || !p.split(tbs) {
		return false
	}
	for i := range model {
		if !bytes.Equal(model[i], p.fixed[i]) {
			return false
		}
	}
	if _, err := ecdh.P256().NewPublicKey(p.point); err != nil { // it must be on the curve
		return false
	}
	return plainSerial(p.serial) && is.covers(p.validity) && plainNames(td, p.san) && len(p.keyID) > 0 &&
		!bytes.Equal(p.keyID, is.cert.SubjectKeyId) && !bytes.Equal(p.keyID, is.authority.cert.SubjectKeyId)
}

// plainSerial reports whether an INTEGER's contents are minimal, positive, and neither too short nor too long.
func plainSerial(n []byte) bool {
	return len(n) > minSerialBits/8 && len(n) <= (maxSerialBits+1)/8 && n[0] < 0x80 && (n[0] != 0 || n[1] >= 0x80)
}

// covers reports whether a Validity is not empty and lies within the issuer's.
func (is *issuer) covers(validity cryptobyte.String) bool {
	var from, to time.Time
	return validity.ReadASN1UTCTime(&from) && validity.ReadASN1UTCTime(&to) && validity.Empty() &&
		from.Before(to) && !from.Before(is.cert.NotBefore) && !to.After(is.cert.NotAfter)
}

// plainNames reports whether the names are valid DNS names, followed by one SPIFFE ID of a leaf of the trust domain.
func plainNames(td spiffeid.TrustDomain, names cryptobyte.String) bool {
	dns, uri := cbasn1.Tag(2).ContextSpecific(), cbasn1.Tag(6).ContextSpecific()
	var name cryptobyte.String
	for n := 1; names.PeekASN1Tag(dns); n++ {
		if n > identity.MaxDNSNames || !names.ReadASN1(&name, dns) || identity.ParseDNSName(string(name)) != nil {
			return false
		}
	}
	if !readLast(&names, &name, uri) || len(name) > 2048 {
		return false
	}
	id, err := spiffeid.FromString(string(name))
	return err == nil && id.TrustDomain() == td && id.Path() != ""
}

package revocation

import (
	"crypto/x509"
	"encoding/asn1"
	"strconv"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/crypto/cryptobyte"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
)

// Mark orders the revocations of one cluster, and its SVIDs among them. It is no log index: a log index is used again
// after a rollback, and a mark is not. Some structs and messages carry it as a uint64.
type Mark uint64

// MarkOID names the extension that holds an X.509-SVID's mark, as an INTEGER. It is not critical.
func MarkOID() asn1.ObjectIdentifier { return append(identity.AdminOnlyOID(), 2) }

// MarkClaim holds a JWT-SVID's mark, as a decimal string. No entry can add a claim whose name begins with _.
const MarkClaim = "_revision"

// SVID is what a revocation needs to know of a credential whose signature is verified.
type SVID struct {
	ID     spiffeid.ID
	Serial Serial // zero for a JWT
	Basis  identity.Basis
	Issued time.Time // NotBefore, or iat
	Mark   Mark      // zero: none
	Stamp  Stamp
	Signed time.Time // Issued without its backdating
	// Own says that a member asks about a credential that it knows to be of its own cluster. The rule then believes
	// Mark, and needs neither Stamp nor Signed.
	//
	// Each cluster counts its own marks, so a stolen SVID of another cluster may have a higher mark than the record
	// that revokes it. That is why believing the mark must be asked for. An SVID with none of these three fields counts
	// as one that an unknown cluster signed long ago, so a caller that forgets them denies.
	Own bool
}

// OfCertificate reads an X.509-SVID's leaf, whose SPIFFE ID is id.
func OfCertificate(id spiffeid.ID, leaf *x509.Certificate) SVID {
	s := SVID{ID: id, Serial: SerialOf(leaf.SerialNumber), Issued: leaf.NotBefore}
	s.Signed = leaf.NotBefore.Add(identity.Backdate)
	if s.Serial[0] != 0 { // see identity.BasisOfSerial
		s.Basis = identity.Basis(s.Serial[:len(s.Basis)])
	}
	for _, e := range leaf.Extensions {
		if len(e.Id) > 4 && e.Id.Equal(StampOID()) {
			s.Stamp = decodeStamp(e.Value)
		}
		if len(e.Id) > 4 && e.Id.Equal(MarkOID()) { // the standard extensions have four arcs
			var mark int64
			if der := cryptobyte.String(e.Value); der.ReadASN1Integer(&mark) && mark > 0 {
				s.Mark = Mark(mark)
			}
		}
	}
	return s
}

// OfClaims reads a JWT-SVID's claims as encoding/json decodes them. A claim that is missing or malformed counts as
// zero, so that such a token is covered.
func OfClaims(id spiffeid.ID, claims map[string]any) SVID {
	s := SVID{ID: id, Stamp: stampOfClaims(claims)}
	if iat, ok := claims["iat"].(float64); ok {
		s.Issued = time.Unix(int64(iat), 0)
		s.Signed = s.Issued
	}
	if text, ok := claims["basis"].(string); ok && s.Basis.UnmarshalText([]byte(text)) != nil {
		s.Basis = identity.Basis{}
	}
	if text, ok := claims[MarkClaim].(string); ok {
		if mark, err := strconv.ParseUint(text, 10, 63); err == nil {
			s.Mark = Mark(mark)
		}
	}
	return s
}

// holderOf returns the tag of the agent that an SVID came through, or of the node of a pod without one.
func holderOf(b identity.Basis) (tag uint32, ok bool) {
	o := origin.Origin{Basis: b}
	if tag, ok = o.Agent(); ok {
		return tag, true
	}
	return o.Node()
}

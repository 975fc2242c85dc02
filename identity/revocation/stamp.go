package revocation

import (
	"encoding/asn1"
	"encoding/base64"
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/crypto/cryptobyte"
	cbasn1 "golang.org/x/crypto/cryptobyte/asn1"

	"countersign.io/countersign/identity"
)

// Cluster is the name of one cluster of a trust domain. Zero: it has none yet, or the issuer is no Countersign.
type Cluster uint64

// StampOID names the extension that holds an X.509-SVID's stamp. It is not critical.
func StampOID() asn1.ObjectIdentifier { return append(identity.AdminOnlyOID(), 7) }

// StampClaim holds a JWT-SVID's stamp, in base64url.
const StampClaim = "_stamp"

// Stamp stands beside an SVID's mark, and says where the SVID comes from.
type Stamp struct {
	Cluster Cluster   // the issuer, and so the only cluster for which the mark counts
	Tags    [8]uint32 // see origin.Workload.LastingTags; the rest is zero
	// A downstream cluster that knows its upstream's revocation of the ID adds the mark that outranks that one.
	Upstream     Cluster
	UpstreamMark Mark
}

// StampFor returns the stamp of a new SVID, without its tags. Call it before MarkFor, so that no SVID outranks a
// revocation whose block was not seen.
func (s *Set) StampFor(own Cluster, id spiffeid.ID) Stamp {
	stamp := Stamp{Cluster: own}
	if r := s.Adopted(id); r != nil {
		stamp.Upstream, stamp.UpstreamMark = r.Cluster, r.Upstream.Revision
	}
	return stamp
}

// Encode returns nil for a cluster without a name, and otherwise the DER of this, which may gain fields at its end:
//
//	SEQUENCE { cluster INTEGER, tags OCTET STRING, upstream INTEGER, upstreamMark INTEGER }
func (s Stamp) Encode() []byte {
	if s.Cluster == 0 {
		return nil
	}
	var b cryptobyte.Builder
	b.AddASN1(cbasn1.SEQUENCE, func(b *cryptobyte.Builder) {
		b.AddASN1Uint64(uint64(s.Cluster))
		b.AddASN1(cbasn1.OCTET_STRING, func(b *cryptobyte.Builder) {
			for _, tag := range s.tags() {
				b.AddUint32(tag)
			}
		})
		b.AddASN1Uint64(uint64(s.Upstream))
		b.AddASN1Uint64(uint64(s.UpstreamMark))
	})
	return b.BytesOrPanic() // none of these steps can fail
}

// Claim returns the value of StampClaim, or "".
func (s Stamp) Claim() string { return base64.RawURLEncoding.EncodeToString(s.Encode()) }

func (s *Stamp) tags() []uint32 {
	if n := slices.Index(s.Tags[:], 0); n >= 0 {
		return s.Tags[:n]
	}
	return s.Tags[:]
}

// decodeStamp takes a malformed stamp for none.
func decodeStamp(der cryptobyte.String) (s Stamp) {
	var fields, tags cryptobyte.String
	ok := der.ReadASN1(&fields, cbasn1.SEQUENCE) && fields.ReadASN1Integer((*uint64)(&s.Cluster)) &&
		fields.ReadASN1(&tags, cbasn1.OCTET_STRING) && fields.ReadASN1Integer((*uint64)(&s.Upstream)) &&
		fields.ReadASN1Integer((*uint64)(&s.UpstreamMark))
	if !ok || s.Cluster == 0 {
		return Stamp{}
	}
	for i := range s.Tags {
		if !tags.ReadUint32(&s.Tags[i]) || s.Tags[i] == 0 {
			break
		}
	}
	return s
}

func stampOfClaims(claims map[string]any) Stamp {
	text, _ := claims[StampClaim].(string)
	der, err := base64.RawURLEncoding.DecodeString(text)
	if err != nil {
		return Stamp{}
	}
	return decodeStamp(der)
}

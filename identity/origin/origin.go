// Package origin encodes and decodes what an SVID was issued on. Nothing is stored for an SVID, so it names those
// records itself, by hashes of their names and generations. SVIDs outlive an upgrade, so no hash here may change.
//
// Every SVID of a workload has short hashes, its tags, in its identity.Basis. Whoever can name records can find two
// with the same tag, so tags serve to find a record and to refuse. An SVID that gives power also has the hashes at a
// length that cannot be matched on purpose, its digests, in an extension.
//
// The first byte of a Basis gives its layout:
//
//	workload   0      0x40, the flags ofAgent and watched, and four bits of the tag of a watched pod's kube cluster
//	           1-3    the entry
//	           4-7    the agent, or the node of a pod without one
//	           8-11   a watched pod, or the kube cluster of another pod; 0 for a process
//	provider   0      0x41
//	           1-3    the entry
//	           4-11   identity.Provider.Since
//	person     0      0x42
//	           1-11   the role binding and its provider; digests name further bindings
//	ACME       0      0x44
//	           1-3    the client; below level 5, the account
//	           4-6    the authority
//	           7      the lifetime in seconds, as its binary logarithm in eighths, rounded down
//	           8-11   the time of issue, in seconds since 1970
package origin

import (
	"crypto/x509"
	"encoding/asn1"
	"encoding/binary"
	"math"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

const (
	workloadByte = 0x40
	providerByte = 0x41
	personByte   = 0x42
	ofAgent      = 0x20
	watched      = 0x10
	clusterBits  = 0x0f
	shortTag     = 1<<24 - 1
)

// OID names the extension that holds an SVID's digests, one after the other in an OCTET STRING. It is not critical.
func OID() asn1.ObjectIdentifier { return append(identity.AdminOnlyOID(), 1) }

// Origin is what an SVID says about its own issuance. It counts only once this cluster's signature is verified. Minted
// SVIDs, and those of agents and members, have no Basis.
type Origin struct {
	Basis   identity.Basis
	Digests []byte
}

// OfCertificate reads the origin of an X.509-SVID.
func OfCertificate(c *x509.Certificate) Origin {
	o := Origin{Basis: identity.BasisOfSerial(c.SerialNumber)}
	for _, e := range c.Extensions {
		if len(e.Id) > 4 && e.Id.Equal(OID()) { // the standard extensions have four arcs
			if _, err := asn1.Unmarshal(e.Value, &o.Digests); err != nil || len(o.Digests) == 0 {
				o.Digests = []byte{0} // it matches nothing
			}
		}
	}
	return o
}

// HasDigests reports whether the SVID is judged by its digests.
func (o Origin) HasDigests() bool { return len(o.Digests) > 0 }

// Has reports whether the SVID has the digest.
func (o Origin) Has(d Digest) bool {
	for have := range slices.Chunk(o.Digests, len(d)) {
		if slices.Equal(have, d[:]) {
			return true
		}
	}
	return false
}

// allows reports whether a record whose tag fits is really the SVID's, as far as the SVID tells.
func (o Origin) allows(d Digest) bool { return !o.HasDigests() || o.Has(d) }

func (o Origin) word(at int) uint32 { return binary.BigEndian.Uint32(o.Basis[at:]) }

// IsACME reports whether the certificate was ordered by ACME.
func (o Origin) IsACME() bool { return o.Basis[0] == identity.BasisACME }

// Entry returns the tag of the entry that gave the SVID. A Basis of an unknown layout counts as one of an entry, so
// that it is refused.
func (o Origin) Entry() (tag uint32, ok bool) {
	return o.word(0) & shortTag, o.Basis != identity.Basis{} && o.Basis[0] != personByte && !o.IsACME()
}

// IsEntry reports whether this entry, as it is now, gave the SVID.
func (o Origin) IsEntry(e *identity.Entry) bool {
	tag, ok := o.Entry()
	d := entryDigest(e)
	return ok && d.tag()&shortTag == tag && o.allows(d)
}

// Agent returns the tag of the agent that the SVID came through.
func (o Origin) Agent() (tag uint32, ok bool) { return o.word(4), o.Basis[0]&ofAgent != 0 }

// IsAgent reports whether the SVID came through this agent, in its present generation.
func (o Origin) IsAgent(a *identity.Agent) bool {
	tag, ok := o.Agent()
	d := AgentDigest(a)
	return ok && d.tag() == tag && o.allows(d)
}

// Node returns the tag of the node of a pod that has no agent.
func (o Origin) Node() (tag uint32, ok bool) {
	first := o.Basis[0]
	return o.word(4), first&ofAgent == 0 && (first == workloadByte || first&watched != 0)
}

// Pod returns the tag of a pod whose kube cluster members watch.
func (o Origin) Pod() (tag uint32, ok bool) { return o.word(8), o.Basis[0]&watched != 0 }

// IsPod reports whether the SVID is of this pod, in the kube cluster's present generation.
func (o Origin) IsPod(k *identity.KubeCluster, uid string) bool {
	tag, ok := o.Pod()
	d := podDigest(k, uid)
	return ok && d.tag() == tag && o.allows(d)
}

// InCluster reports whether the SVID is of a pod.
func (o Origin) InCluster() bool {
	first := o.Basis[0]
	return first&watched != 0 || first&^ofAgent == workloadByte && o.word(8) != 0
}

// IsCluster reports whether the SVID may be of a pod of this kube cluster. Without digests, that of a watched pod has
// only four bits of its cluster's name, and IsPod decides.
func (o Origin) IsCluster(k *identity.KubeCluster) bool {
	d := clusterDigest(k)
	if o.Basis[0]&watched != 0 {
		return o.Basis[0]&clusterBits == bitsOf(k) && o.allows(d)
	}
	return o.InCluster() && d.tag() == o.word(8) && o.allows(d)
}

// Provider returns the identity.Provider.Since of the registration whose token was exchanged for the SVID.
func (o Origin) Provider() (since uint64, ok bool) {
	return binary.BigEndian.Uint64(o.Basis[4:]), o.Basis[0] == providerByte
}

// MayRestOn is a quick test that is true for every binding for which RestsOn is.
func (o Origin) MayRestOn(b *identity.RoleBinding) bool {
	if !o.HasDigests() {
		return b.Scope == ""
	}
	sum := nameSum(b.Name)
	for at := 0; at+len(Digest{}) <= len(o.Digests); at += len(Digest{}) {
		if binary.BigEndian.Uint32(o.Digests[at:]) == sum {
			return true
		}
	}
	return false
}

// RestsOn reports whether a person's session rests on the binding.
func (o Origin) RestsOn(p *identity.Provider, b *identity.RoleBinding) bool {
	if !o.HasDigests() {
		return b.Scope == "" && OfPerson(p, b) == o.Basis
	}
	return o.Basis[0] == personByte && o.Has(BindingDigest(p, b))
}

// Account returns the tag of an ACME certificate's client or account.
func (o Origin) Account() (tag uint32, ok bool) { return o.word(0) & shortTag, o.IsACME() }

// IsAuthority reports whether an ACME certificate may be under the authority with this ID.
func (o Origin) IsAuthority(id string) bool { return digest(0, id).tag()&shortTag == o.word(4)>>8 }

// Validity returns when an ACME certificate was issued, and its lifetime, which is up to a tenth too short.
func (o Origin) Validity() (issued time.Time, life time.Duration) {
	seconds := min(math.Exp2(float64(o.Basis[7])/8), identity.MaxACMETTL.Seconds())
	return time.Unix(int64(o.word(8)), 0), time.Duration(seconds * float64(time.Second))
}

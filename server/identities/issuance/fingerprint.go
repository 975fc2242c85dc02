package issuance

import (
	"crypto/sha256"
	"encoding/binary"

	"countersign.io/countersign/identity"
)

// fingerprint works like an HTTP entity tag. It covers all that an SVID and its audit record say, except the key, the
// issuer, the times and what revocations add. An agent shows the fingerprints of the SVIDs that it has, and the member
// signs only those that would differ now. A false fingerprint gets the caller nothing, so it needs no key.
//
// An entry's revision is not enough: names come from templates, the basis changes with the generations of agents and
// kube clusters, and a revision can recur after a restore. The result is never 0.
func fingerprint(e *identity.Entry, iss *identity.Issuance, workload []string) uint64 {
	text := binary.BigEndian.AppendUint64(make([]byte, 0, 1024), e.Revision)
	text = append(text, iss.Basis[:]...)
	single := []string{e.ID, e.Hint, iss.ID.String(), iss.CommonName, string(iss.Digests)}
	for _, list := range [][]string{single, iss.DNSNames, iss.IPAddresses, e.FederatesWith, workload} {
		text = binary.AppendUvarint(text, uint64(len(list)))
		for _, s := range list {
			text = append(binary.AppendUvarint(text, uint64(len(s))), s...)
		}
	}
	for _, tag := range iss.Tags {
		text = binary.BigEndian.AppendUint32(text, tag)
	}
	sum := sha256.Sum256(text)
	return binary.BigEndian.Uint64(sum[:]) | 1
}

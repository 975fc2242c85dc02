package identity

import "github.com/spiffe/go-spiffe/v2/spiffeid"

// SealedValue is one ciphertext in the replicated state, with everything that is needed to reseal it.
type SealedValue struct {
	Record, Key, Field string // the kind of record, its key, and the sealed field
	Revision           uint64 // of the record, if it has one
	Name               string // for messages, such as "key of x509 authority a1"
	Ciphertext         []byte
	AD                 []byte // the additional data with which it was sealed
}

// SealedAD returns the additional data for a sealed field of a replicated record, so that a ciphertext does not open in
// another field, record or trust domain. Authorities use AuthorityAD.
func SealedAD(td spiffeid.TrustDomain, record, key, field string) []byte {
	return []byte("countersign/1|" + td.Name() + "|" + record + "|" + field + "|" + key) // only key may contain "|"
}

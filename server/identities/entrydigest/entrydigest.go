// Package entrydigest tells a harmless edit of an entry from one that changes names or rights.
//
// An agent gets the digest with each SVID, and reports it to every member that it connects to. That member can then
// judge an edit without having seen the entry's earlier revision. A false digest gains an agent nothing, because it
// only decides whether that agent is told to stop serving an SVID that it already has.
package entrydigest

import (
	"crypto/sha256"
	"encoding/binary"
	"strconv"

	"countersign.io/countersign/identity"
)

// Digest is equal for entries that give the same names and rights. The zero value means that they are unknown.
type Digest [sha256.Size]byte

// Of returns an entry's digest. A hint counts as a name, because programs choose their identity by it.
//
// The hash must resist collisions, or an edit that takes a name away could pass as harmless. It must also be the same
// in every release, or a harmless edit during an upgrade would take SVIDs away.
func Of(e *identity.Entry) Digest {
	var generation, powerGeneration uint64
	if e.Powerful() { // an admin's SVID has no role once either has changed
		generation, powerGeneration = e.Generation, e.PowerGeneration
	}

	text := make([]byte, 0, 512)
	for _, n := range []uint64{
		generation, powerGeneration, uint64(e.ExpiresAt.Unix()), uint64(e.ExpiresAt.Nanosecond()),
		uint64(e.PowerSince.Unix()), uint64(e.PowerSince.Nanosecond()),
	} {
		text = binary.AppendUvarint(text, n)
	}
	for _, flag := range []bool{e.Admin, e.Downstream, e.JWTUnique} {
		text = strconv.AppendBool(text, flag)
	}

	single := []string{e.SPIFFEID, e.CommonName, e.Hint, string(e.AdminRole), e.AdminScope, e.KeepDefault}
	for _, list := range [][]string{single, e.DNSNames, e.IPAddresses, e.FederatesWith, e.JWTClaims} {
		text = binary.AppendUvarint(text, uint64(len(list)))
		for _, s := range list {
			text = binary.AppendUvarint(text, uint64(len(s)))
			text = append(text, s...)
		}
	}
	return sha256.Sum256(text)
}

// FromWire returns the digest that an agent has reported. One of another length counts as unknown.
func FromWire(b []byte) Digest {
	if len(b) != sha256.Size {
		return Digest{}
	}
	return Digest(b)
}

// Known reports whether d is the digest of an entry.
func (d Digest) Known() bool { return d != Digest{} }

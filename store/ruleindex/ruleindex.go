// Package ruleindex finds the entry that has given selectors and a given SPIFFE ID, so that the store can refuse a
// second one. The index lives in memory: its keys are hashes, so in a file each new entry would rewrite a page.
package ruleindex

import (
	"crypto/sha256"
	"encoding/binary"

	"countersign.io/countersign/identity"
)

type key = [sha256.Size]byte

// Index holds the IDs of entries. It is for one goroutine at a time.
type Index map[key]string

// keyOf is equal for entries that are duplicates of each other.
func keyOf(e *identity.Entry) key {
	b := make([]byte, 0, 512)
	b = append(binary.BigEndian.AppendUint64(b, uint64(len(e.SPIFFEID))), e.SPIFFEID...)
	for _, s := range e.Selectors {
		b = append(binary.BigEndian.AppendUint64(b, uint64(len(s))), s...)
	}
	return sha256.Sum256(b)
}

// Owner returns the ID of the entry with the same selectors and SPIFFE ID as e; it is empty if there is none.
func (x Index) Owner(e *identity.Entry) string { return x[keyOf(e)] }

// Add makes e the owner of its selectors and SPIFFE ID.
func (x Index) Add(e *identity.Entry) { x[keyOf(e)] = e.ID }

// Remove undoes Add.
func (x Index) Remove(e *identity.Entry) { delete(x, keyOf(e)) }

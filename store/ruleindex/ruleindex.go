// Package ruleindex finds the entry that has given selectors and a given SPIFFE ID, so that the store can refuse a
// second one. The index lives in memory: its keys are hashes, so in a file each new entry would rewrite a page.
package ruleindex

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"maps"
	"slices"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
)

// Bucket holds a copy of the index in the state's file. The store only writes it: see Save.
const Bucket = "entries_by_rule"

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

// Save replaces Bucket. The store calls it before it marks its file as complete, because in that format a complete
// file has a current copy.
func (x Index) Save(tx *bbolt.Tx) error {
	if tx.Bucket([]byte(Bucket)) != nil {
		if err := tx.DeleteBucket([]byte(Bucket)); err != nil {
			return err
		}
	}
	b, err := tx.CreateBucket([]byte(Bucket))
	if err != nil {
		return err
	}
	b.FillPercent = 1
	// Within one transaction bbolt needs quadratic time for unordered keys.
	for _, k := range slices.SortedFunc(maps.Keys(x), func(a, b key) int { return bytes.Compare(a[:], b[:]) }) {
		if err := b.Put(k[:], []byte(x[k])); err != nil {
			return err
		}
	}
	return nil
}

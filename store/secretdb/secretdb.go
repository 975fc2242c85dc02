// Package secretdb keeps secrets in the store's bbolt file. They are too many and too large for the view in memory and
// for JSON, so they have their own buckets and a binary encoding. Everything that writes is deterministic, and checks
// before it changes anything. An error that wraps no identity sentinel means that the file is damaged.
package secretdb

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"strings"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// All buckets lie in one, so that a restore can replace them in one step.
const (
	bucketRoot     = "secrets"
	bucketHeads    = "heads"    // name -> see appendHead
	bucketValues   = "values"   // see valueKey -> ciphertext
	bucketCounters = "counters" // counterBytes, or a term in 4 bytes -> 8 bytes; derived, and absent at zero

	counterBytes = "bytes"
)

// DB is the secrets as one transaction sees them. What its methods return stays valid after the transaction.
type DB struct {
	heads, values, counters *bbolt.Bucket
	observer                *func(name, before, after []byte) // a pointer, so that DB stays comparable
}

// Observed returns a DB that calls f with each head that it changes. A nil head means that the secret is absent.
func (d DB) Observed(f func(name, before, after []byte)) DB {
	d.observer = &f
	return d
}

// EachHead calls f with the encoding of each secret without its values. The bytes are valid only during the call.
func (d DB) EachHead(f func(name, head []byte) error) error { return d.heads.ForEach(f) }

// Create makes the buckets, if they are absent.
func Create(tx *bbolt.Tx) error {
	root, err := tx.CreateBucketIfNotExists([]byte(bucketRoot))
	if err != nil {
		return err
	}
	return createIn(root)
}

func createIn(root *bbolt.Bucket) error {
	for _, name := range []string{bucketHeads, bucketValues, bucketCounters} {
		if _, err := root.CreateBucketIfNotExists([]byte(name)); err != nil {
			return err
		}
	}
	return nil
}

// In returns the secrets of a file that Create has prepared.
func In(tx *bbolt.Tx) DB { return open(tx.Bucket([]byte(bucketRoot))) }

func open(root *bbolt.Bucket) DB {
	return DB{
		heads: root.Bucket([]byte(bucketHeads)), values: root.Bucket([]byte(bucketValues)),
		counters: root.Bucket([]byte(bucketCounters)),
	}
}

func valueKey(name string, number uint64) []byte {
	return binary.BigEndian.AppendUint64(append([]byte(name), 0), number)
}

// find returns nil if there is no such secret.
func (d DB) find(name string) (*secret.Secret, error) {
	raw := d.heads.Get([]byte(name))
	if raw == nil {
		return nil, nil
	}
	s, _, err := parseHead(name, raw)
	return s, err
}

// Get returns a secret, or ErrNotFound.
func (d DB) Get(name string) (*secret.Secret, error) {
	s, err := d.find(name)
	if s == nil && err == nil {
		err = fmt.Errorf("%w: secret %.256s", identity.ErrNotFound, name)
	}
	return s, err
}

func noVersion(s *secret.Secret, number uint64) error {
	return fmt.Errorf("%w: version %d of secret %s. The oldest version is %d, and the newest is %d",
		identity.ErrNotFound, number, s.Name, s.Versions[0].Number, s.Newest().Number)
}

// Sealed returns a version (0: the newest), or ErrNotFound.
func (d DB) Sealed(name string, number uint64) (*secret.Sealed, error) {
	s, err := d.Get(name)
	if err != nil {
		return nil, err
	}
	v, ok := s.Version(number)
	if !ok {
		return nil, noVersion(s, number)
	}
	raw, err := d.value(name, v)
	if err != nil {
		return nil, err
	}
	return &secret.Sealed{Name: name, Version: v, WrappedKey: s.WrappedKey, Ciphertext: bytes.Clone(raw)}, nil
}

func (d DB) value(name string, v secret.Version) ([]byte, error) {
	raw := d.values.Get(valueKey(name, v.Number))
	if len(raw) != v.Size+secret.Overhead {
		return nil, fmt.Errorf("version %d of secret %s is damaged in the state file", v.Number, name)
	}
	return raw, nil
}

// Names returns at most limit names that the prefix covers and that follow after. If there are more, next is the last
// of them. Under secret.Root it omits the reserved names.
func (d DB) Names(prefix, after string, limit int) (page []string, next string) {
	start := strings.TrimPrefix(prefix, secret.Root)
	c := d.heads.Cursor()
	for k, _ := c.Seek([]byte(max(start, after+"\x00"))); k != nil; {
		name := string(k)
		switch {
		case !secret.Covers(prefix, name):
			return page, ""
		case prefix == secret.Root && secret.Reserved(name):
			first, _, _ := strings.Cut(name, "/")
			k, _ = c.Seek([]byte(first + "0")) // "0" follows "/"
			continue
		case len(page) == limit:
			return page, page[limit-1]
		}
		page = append(page, name)
		k, _ = c.Next()
	}
	return page, ""
}

// KeysNotUnder returns the first wrapped keys after a name that are under another term. It returns fewer than limit
// only at the end.
func (d DB) KeysNotUnder(term uint32, after string, limit int) (out []secret.WrappedKey, _ error) {
	c := d.heads.Cursor()
	for k, raw := c.Seek([]byte(after + "\x00")); k != nil && len(out) < limit; k, raw = c.Next() {
		s, _, err := parseHead(string(k), raw)
		if err != nil {
			return nil, err
		}
		if n, _ := identity.SealedUnder(s.WrappedKey); n != term {
			out = append(out, secret.WrappedKey{Name: s.Name, Key: s.WrappedKey})
		}
	}
	return out, nil
}

// Usage reads the counters.
func (d DB) Usage() secret.Usage {
	u := secret.Usage{ByTerm: map[uint32]int{}}
	c := d.counters.Cursor()
	for k, v := c.First(); k != nil; k, v = c.Next() {
		if n := int64(binary.BigEndian.Uint64(v)); string(k) == counterBytes {
			u.Bytes = n
		} else {
			u.ByTerm[binary.BigEndian.Uint32(k)] = int(n)
			u.Secrets += int(n)
		}
	}
	return u
}

// count adds a secret to the counters, or with sign -1 takes it off.
func (d DB) count(s *secret.Secret, sign int64) error {
	term, _ := identity.SealedUnder(s.WrappedKey)
	return errors.Join(
		d.add(binary.BigEndian.AppendUint32(nil, term), sign), d.add([]byte(counterBytes), sign*size(s.Versions)))
}

func (d DB) add(counter []byte, n int64) error {
	if raw := d.counters.Get(counter); raw != nil {
		n += int64(binary.BigEndian.Uint64(raw))
	}
	if n == 0 {
		return d.counters.Delete(counter)
	}
	return d.counters.Put(counter, binary.BigEndian.AppendUint64(nil, uint64(n)))
}

func size(versions []secret.Version) (n int64) {
	for _, v := range versions {
		n += int64(v.Size)
	}
	return n
}

package secretdb

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"time"

	"countersign.io/countersign/secrets/secret"
)

// A head is, with numbers as varints, strings behind their length, and times as Unix seconds (0: none) and nanoseconds:
//
//	format, wrapped key, last number, last ID, revision, number of versions
//	per version: number, ID, created, expires, writer, size
//
// A snapshot's record is the head, followed by the versions' ciphertexts.
const headFormat = 1

func appendHead(b []byte, s *secret.Secret) []byte {
	b = appendString(append(b, headFormat), string(s.WrappedKey))
	b = appendString(binary.AppendUvarint(b, s.Last), s.LastID)
	b = binary.AppendUvarint(binary.AppendUvarint(b, s.Revision), uint64(len(s.Versions)))
	for _, v := range s.Versions {
		b = appendString(binary.AppendUvarint(b, v.Number), v.ID)
		b = appendTime(appendTime(b, v.CreatedAt), v.ExpiresAt)
		b = binary.AppendUvarint(appendString(b, v.By), uint64(v.Size))
	}
	return b
}

func appendString(b []byte, s string) []byte {
	return append(binary.AppendUvarint(b, uint64(len(s))), s...)
}

func appendTime(b []byte, t time.Time) []byte {
	if t.IsZero() {
		return append(b, 0, 0)
	}
	return binary.AppendUvarint(binary.AppendUvarint(b, uint64(t.Unix())), uint64(t.Nanosecond()))
}

// parseHead copies what it keeps, and returns what follows the head.
func parseHead(name string, raw []byte) (*secret.Secret, []byte, error) {
	r := reader{rest: raw}
	format := r.number()
	s := &secret.Secret{
		Name: name, WrappedKey: bytes.Clone(r.bytes()), Last: r.number(), LastID: string(r.bytes()),
		Revision: r.number(),
	}
	n := r.number()
	for range min(n, secret.MaxVersions) {
		s.Versions = append(s.Versions, secret.Version{
			Number: r.number(), ID: string(r.bytes()), CreatedAt: r.time(), ExpiresAt: r.time(), By: string(r.bytes()),
			Size: int(r.number()),
		})
	}
	if r.failed || format != headFormat || n == 0 || n > secret.MaxVersions {
		return nil, nil, fmt.Errorf("the record of secret %+.256q is damaged, or was written by a newer version", name)
	}
	return s, r.rest, nil
}

// reader returns zero values for what it cannot read.
type reader struct {
	rest   []byte
	failed bool
}

func (r *reader) number() uint64 {
	v, n := binary.Uvarint(r.rest)
	if n <= 0 {
		r.failed = true
		return 0
	}
	r.rest = r.rest[n:]
	return v
}

func (r *reader) bytes() (b []byte) {
	n := r.number()
	if n > uint64(len(r.rest)) {
		r.failed = true
		return nil
	}
	b, r.rest = r.rest[:n], r.rest[n:]
	return b
}

func (r *reader) time() time.Time {
	sec, nsec := r.number(), r.number()
	if sec == 0 {
		return time.Time{}
	}
	return time.Unix(int64(sec), int64(nsec)).UTC()
}

// Export calls f with the snapshot's record of each secret, ordered by name. The bytes are valid only during the call.
func (d DB) Export(f func(name, record []byte) error) error {
	var record []byte
	return d.heads.ForEach(func(name, head []byte) error {
		s, _, err := parseHead(string(name), head)
		if err != nil {
			return err
		}
		record = append(record[:0], head...)
		for _, v := range s.Versions {
			raw, err := d.value(s.Name, v)
			if err != nil {
				return err
			}
			record = append(record, raw...)
		}
		return f(name, record)
	})
}

// Record is a secret of a snapshot.
type Record struct {
	*secret.Secret
	ciphertexts []byte
}

// Parse checks a record that Export wrote. The result refers to raw.
func Parse(name string, raw []byte) (Record, error) {
	s, rest, err := parseHead(name, raw)
	if err == nil {
		err = s.Check()
	}
	if err != nil {
		return Record{}, err
	}
	if int64(len(rest)) != size(s.Versions)+int64(len(s.Versions))*secret.Overhead ||
		!bytes.Equal(appendHead(nil, s), raw[:len(raw)-len(rest)]) {
		return Record{}, fmt.Errorf("the record of secret %s is damaged (unexpected length or encoding)", name)
	}
	return Record{s, rest}, nil
}

// Sealed returns the newest version. It does not refer to the parsed bytes.
func (r Record) Sealed() *secret.Sealed {
	v := r.Newest()
	return &secret.Sealed{
		Name: r.Name, Version: v, WrappedKey: bytes.Clone(r.WrappedKey),
		Ciphertext: bytes.Clone(r.ciphertexts[len(r.ciphertexts)-v.Size-secret.Overhead:]),
	}
}

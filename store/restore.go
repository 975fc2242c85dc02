package store

import (
	"bufio"
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"hash/crc32"
	"io"
	"strings"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/secretdb"
)

// Restore replaces the state with that of a snapshot, in one transaction: a snapshot that is truncated, damaged, of
// another trust domain or of a newer version changes nothing. After such an error the state is behind what raft
// believes it to be, so the next start rebuilds it.
func (s *Store) Restore(r io.Reader) error {
	s.applying.Lock()
	defer s.applying.Unlock()
	err := s.Err()
	if err == nil {
		err = s.restore(r)
	}
	if err != nil {
		s.discard = true
		return fmt.Errorf("restoring a snapshot: %w", err)
	}
	return nil
}

// Reset implements raft.Comparable. The member needs the old authorities and members' keys to reach its peers, so they
// stay in use as after Know.
func (s *Store) Reset() error {
	known := s.Known()
	var empty bytes.Buffer
	out := newSnapshotWriter(&empty)
	out.header(s.td.Name(), 0, 0)
	out.trailer()
	if err := s.Restore(&empty); err != nil {
		return err
	}
	s.Know(known)
	return s.db.Sync() // a power cut must not bring back the old file and its clean-shutdown marker
}

func (s *Store) restore(r io.Reader) (err error) {
	in := newSnapshotReader(r)
	h, err := in.header()
	if err != nil {
		return err
	}
	if h.trustDomain != s.td.Name() {
		return fmt.Errorf("%w: the snapshot belongs to trust domain %q, but this member is configured for %q",
			identity.ErrInvalid, h.trustDomain, s.td.Name())
	}
	l, staging, hadSecrets := newLoader(state{}), secretdb.NewStaging(s.db), false
	defer func() {
		if l.tx != nil {
			l.tx.Rollback() // does nothing once committed
		}
		if err != nil {
			err = errors.Join(err, staging.Abandon())
		}
	}()
	begin := func() (err error) { // the transaction, once the secrets are staged
		if l.tx != nil {
			return nil
		}
		if err = staging.Flush(); err == nil {
			l.tx, err = s.db.Begin(true)
		}
		if err != nil {
			return err
		}
		hadSecrets = secretdb.In(l.tx).Usage().Secrets > 0
		if err := clearBuckets(l.tx); err != nil {
			return err
		}
		return errors.Join(l.setCounter(metaApplied, h.revision), l.setCounter(metaSequence, h.sequence))
	}
	var fault error // of this member, which each would report as damage to the snapshot
	err = in.each(func(k kind, key string, value []byte) error {
		if k != kindSecret {
			if fault = begin(); fault != nil {
				return fault
			}
			return l.load(k, key, value)
		}
		r, err := l.decode(k, key, value)
		if err == nil {
			fault = staging.Add(r.(secretRecord).Record)
		}
		return cmp.Or(err, fault)
	})
	if err = cmp.Or(fault, err); err == nil {
		err = begin()
	}
	if err == nil {
		err = errors.Join(l.end(), l.finish(), staging.Install(l.tx))
	}
	if err != nil {
		return err
	}
	v, err := loadView(l.tx, s.td)
	if err != nil {
		return err
	}
	if err := l.tx.Commit(); err != nil {
		return err
	}
	s.applied = v.revision
	s.replace(v)
	if hadSecrets {
		s.erased()
	}
	if hadSecrets || s.SecretUsage().Secrets > 0 { // the snapshot may have skipped a destruction
		s.erasures.Add(1)
	}
	return nil
}

func clearBuckets(tx *bbolt.Tx) error {
	var names [][]byte
	err := tx.ForEach(func(name []byte, _ *bbolt.Bucket) error {
		if string(name) != secretdb.StagingBucket {
			names = append(names, bytes.Clone(name))
		}
		return nil
	})
	for _, name := range names {
		err = errors.Join(err, tx.DeleteBucket(name))
	}
	return errors.Join(err, createBuckets(tx))
}

// snapshotReader tracks its offset for error messages.
type snapshotReader struct {
	r     io.Reader
	hash  hash.Hash
	buf   []byte
	sum   [4]byte
	off   int64 // read so far
	start int64 // of the current block
	crc   uint32
}

func newSnapshotReader(r io.Reader) *snapshotReader {
	return &snapshotReader{r: bufio.NewReaderSize(r, 1<<16), hash: sha256.New()}
}

func (in *snapshotReader) bad(format string, args ...any) error {
	return fmt.Errorf("%w: snapshot damaged at offset %d: "+format,
		append([]any{identity.ErrInvalid, in.start}, args...)...)
}

// read returns exactly n bytes, which are valid until the next read. The caller bounds n.
func (in *snapshotReader) read(n int) ([]byte, error) {
	if n > len(in.buf) {
		in.buf = make([]byte, max(n, 4096))
	}
	return in.buf[:n], in.fill(in.buf[:n])
}

func (in *snapshotReader) fill(p []byte) error {
	got, err := io.ReadFull(in.r, p)
	in.off += int64(got)
	if err == io.EOF || err == io.ErrUnexpectedEOF {
		return fmt.Errorf("%w: snapshot truncated at offset %d", identity.ErrInvalid, in.off)
	}
	if err != nil {
		return fmt.Errorf("reading at offset %d: %w", in.off, err)
	}
	in.hash.Write(p)
	in.crc = crc32.Update(in.crc, crc32.MakeTable(crc32.Castagnoli), p)
	return nil
}

func (in *snapshotReader) begin() { in.start, in.crc = in.off, 0 }

func (in *snapshotReader) checkCRC() error {
	want := in.crc
	err := in.fill(in.sum[:]) // the block stays in buf
	if err == nil && binary.BigEndian.Uint32(in.sum[:]) != want {
		err = in.bad("checksum mismatch")
	}
	return err
}

// each verifies every record's checksum, calls f with the record, and checks the end of the snapshot. The value is
// valid only during the call.
func (in *snapshotReader) each(f func(k kind, key string, value []byte) error) error {
	lastKind := kindSecret
	var lastKey string
	for {
		in.begin()
		p, err := in.read(1)
		if err != nil {
			return err
		}
		k := kind(p[0])
		if k == kindEnd {
			return in.trailer()
		}
		key, value, err := in.record()
		if err != nil {
			return err
		}
		if k+1 < lastKind+1 || k == lastKind && key <= lastKey { // kindSecret+1 is 0
			return in.bad("records out of order")
		}
		lastKind, lastKey = k, key
		if err := f(k, key, value); err != nil {
			return in.bad("%s", strings.TrimPrefix(err.Error(), identity.ErrInvalid.Error()+": "))
		}
	}
}

// snapshotHeader is what a snapshot begins with.
type snapshotHeader struct {
	trustDomain        string
	revision, sequence uint64
}

func (in *snapshotReader) header() (snapshotHeader, error) {
	p, err := in.read(len(snapshotMagic) + 4)
	if err != nil {
		return snapshotHeader{}, err
	}
	if string(p[:len(snapshotMagic)]) != snapshotMagic {
		return snapshotHeader{}, in.bad("this is not a snapshot of a Countersign cluster")
	}
	if v := binary.BigEndian.Uint32(p[len(snapshotMagic):]); v != snapshotVersion {
		return snapshotHeader{}, fmt.Errorf("%w: the snapshot has format %d, but this version reads format %d. "+
			"Upgrade this member to the version that the other members run", identity.ErrInvalid, v, snapshotVersion)
	}
	in.begin()
	if p, err = in.read(4); err != nil {
		return snapshotHeader{}, err
	}
	n := binary.BigEndian.Uint32(p)
	if n > 255 { // SPIFFE-ID section 2.1
		return snapshotHeader{}, in.bad("the trust domain name is too long (%d bytes)", n)
	}
	if p, err = in.read(int(n) + 16); err != nil {
		return snapshotHeader{}, err
	}
	h := snapshotHeader{
		trustDomain: string(p[:n]), revision: binary.BigEndian.Uint64(p[n:]),
		sequence: binary.BigEndian.Uint64(p[n+8:]),
	}
	return h, in.checkCRC()
}

func (in *snapshotReader) record() (key string, value []byte, err error) {
	p, err := in.read(6)
	if err != nil {
		return "", nil, err
	}
	klen, vlen := binary.BigEndian.Uint16(p), binary.BigEndian.Uint32(p[2:])
	if klen == 0 || klen > maxKeyBytes || vlen > maxValueBytes {
		return "", nil, in.bad("a record has an invalid size (key: %d bytes, value: %d bytes). The snapshot cannot "+
			"be used", klen, vlen)
	}
	p, err = in.read(int(klen) + int(vlen))
	if err != nil {
		return "", nil, err
	}
	return string(p[:klen]), p[klen:], in.checkCRC()
}

func (in *snapshotReader) trailer() error {
	want := in.hash.Sum(nil)
	have, err := in.read(sha256.Size)
	if err != nil {
		return err
	}
	if !bytes.Equal(have, want) {
		return in.bad("the snapshot's SHA-256 checksum does not match")
	}
	switch _, err := io.ReadFull(in.r, make([]byte, 1)); err {
	case io.EOF:
		return nil
	case nil:
		return in.bad("unexpected data after the end of the snapshot")
	default:
		return fmt.Errorf("reading at offset %d: %w", in.off, err)
	}
}

package disk

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"path/filepath"

	bolt "go.etcd.io/bbolt"

	"countersign.io/countersign/internal/durable"
)

// Applied records a state machine's progress: the index of its last command, and the checksum of that record, which
// distinguishes it from an entry of another log. It is saved in the file "applied", which the first release ignores.
type Applied struct {
	Index uint64
	Sum   uint32
}

const appliedFormat = "version 1, entry %d, record %08x"

// Marshal returns the contents of the file.
func (a Applied) Marshal() []byte {
	body := fmt.Appendf(nil, appliedFormat, a.Index, a.Sum)
	return fmt.Appendf(body, ", crc32c %08x\n", Checksum(body))
}

// ParseApplied decodes the file. The encoding is canonical, so any deviation is damage.
func ParseApplied(b []byte) (a Applied, err error) {
	var sum uint32
	var version int
	if n, _ := fmt.Sscanf(string(b), "version %d,", &version); n == 1 && version > 1 {
		return Applied{}, fmt.Errorf("the file that records the last applied Raft entry has format version %d, but "+
			"this release reads version 1", version)
	}
	if _, err := fmt.Sscanf(string(b), appliedFormat+", crc32c %08x\n", &a.Index, &a.Sum, &sum); err != nil {
		return Applied{}, fmt.Errorf("%w: %w", err, ErrCorrupt)
	}
	if !bytes.Equal(a.Marshal(), b) {
		return Applied{}, fmt.Errorf("the checksum does not match: %w", ErrCorrupt)
	}
	return a, nil
}

// AppliedAt returns the Applied for the entry at index; ok is false if the log has none there.
func (s *Log) AppliedAt(index uint64) (a Applied, ok bool) {
	err := s.db.View(func(tx *bolt.Tx) error {
		if v := tx.Bucket(bucketLog()).Get(indexKey(index)); len(v) >= recordFixed+recordSum {
			a, ok = Applied{index, binary.BigEndian.Uint32(v[len(v)-recordSum:])}, true
		}
		return nil
	})
	return a, ok && err == nil
}

// AppliedPath returns the path of the file that holds the Applied.
func (f *Folder) AppliedPath() string { return filepath.Join(f.dir, "applied") }

// ReadApplied reads the file. The error wraps fs.ErrNotExist if there is none.
func (f *Folder) ReadApplied() (Applied, error) {
	b, err := durable.ReadPrivateFile(f.AppliedPath(), 256)
	if err != nil {
		return Applied{}, err
	}
	return ParseApplied(b)
}

// WriteApplied replaces the file atomically.
func (f *Folder) WriteApplied(a Applied) error {
	return durable.WriteFile(f.AppliedPath(), a.Marshal(), 0o600)
}

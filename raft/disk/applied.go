package disk

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"path/filepath"

	bolt "go.etcd.io/bbolt"

	"countersign.io/countersign/internal/durable"
)

// Applied is how far a state machine had got: the index of the last command that it had applied, and the sum of that
// command's record, so that it is not taken for an entry of another log. The file "applied" beside the log has the
// newest that was written down; releases that do not know it leave it alone.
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

// ParseApplied decodes the file. There is one way to write each, so that any other byte is damage.
func ParseApplied(b []byte) (a Applied, err error) {
	var sum uint32
	var version int
	if n, _ := fmt.Sscanf(string(b), "version %d,", &version); n == 1 && version > 1 {
		return Applied{}, fmt.Errorf("version %d, this program reads version 1", version)
	}
	if _, err := fmt.Sscanf(string(b), appliedFormat+", crc32c %08x\n", &a.Index, &a.Sum, &sum); err != nil {
		return Applied{}, fmt.Errorf("%w: %w", err, ErrCorrupt)
	}
	if !bytes.Equal(a.Marshal(), b) {
		return Applied{}, fmt.Errorf("the checksum does not match: %w", ErrCorrupt)
	}
	return a, nil
}

// AppliedAt is the entry at an index as Applied has it; ok is false if the log has none there.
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

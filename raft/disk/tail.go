package disk

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	bolt "go.etcd.io/bbolt"

	"countersign.io/countersign/internal/durable"
)

const (
	// TailFile holds the newest commands after a crash of release 457e2a63. OpenLog moves them into LogFile.
	TailFile = "log.tail"
	// tailFormat is the format of a log that goes on in TailFile. A program that would miss those entries refuses it.
	tailFormat = "2"
	// keyRound is the stable value that names the tail's round.
	keyRound = "TailRound"
)

func (s *Log) tailPath() string { return filepath.Join(filepath.Dir(s.db.Path()), TailFile) }

func setFormat(tx *bolt.Tx, format string) error {
	return tx.Bucket(bucketMeta()).Put([]byte("format"), []byte(format))
}

// endTail moves the last entries of the tail into bbolt, which is then the whole log again, and removes the file.
func (s *Log) endTail(first uint64, records [][]byte) error {
	err := s.db.Update(func(tx *bolt.Tx) error {
		return errors.Join(putRecords(tx, first, records...), setFormat(tx, logFormat),
			tx.Bucket(bucketStable()).Delete([]byte(keyRound)))
	})
	if err != nil {
		return err
	}
	return os.Remove(s.tailPath())
}

// recoverTail takes over the tail that a crash has left, so that everything else at a start sees only bbolt.
func (s *Log) recoverTail(format string) error {
	path := s.tailPath()
	name, err := s.Get([]byte(keyRound))
	switch {
	case err != nil:
		return err
	case format != tailFormat && name == nil:
		return os.RemoveAll(path) // if it is there, a crash came before its first round or after its last
	case format != tailFormat || len(name) != len(round{}):
		return fmt.Errorf("the Raft log's metadata is damaged. Its format %q is inconsistent with its stored %s "+
			"value (%w); "+rejoin,
			format, keyRound, ErrCorrupt)
	}
	file, err := durable.ReadPrivateFile(path, 2*tailSize)
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("the write-ahead log %s is missing (%w); "+rejoin, path, ErrCorrupt)
	} else if err != nil {
		return err
	}
	first, records, err := parseTail(file, round(name))
	if err != nil {
		return fmt.Errorf("%s: %w; "+rejoin, path, err)
	}
	if len(records) > 0 && first != s.last+1 {
		return fmt.Errorf("this member's Raft log files do not fit together. %s begins with entry %d, but the "+
			"previous entry is %d (%w); "+rejoin,
			path, first, s.last, ErrCorrupt)
	}
	for i, r := range records {
		if err := s.noteRecord(first+uint64(i), r); err != nil {
			return fmt.Errorf("%s: %w", path, err)
		}
	}
	return s.endTail(first, records)
}

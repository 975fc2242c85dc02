package disk

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"syscall"

	hraft "github.com/hashicorp/raft"
	bolt "go.etcd.io/bbolt"

	"countersign.io/countersign/internal/durable"
)

const (
	// TailFile is beside LogFile while a member runs, and after a crash. It holds the newest commands.
	TailFile = "log.tail"
	// tailFormat is the format of a log that goes on in TailFile. A program that would miss those entries refuses it.
	tailFormat = "2"
	// keyRound is the stable value that names the tail's round.
	keyRound = "TailRound"
)

// AllowTail lets commands go into the tail file from when allowed first returns true. A batch then costs one sync
// instead of bbolt's two. It is called before the first write. If the file cannot be made, log gets one warning.
func (s *Log) AllowTail(allowed func() bool, log *slog.Logger) { s.tailAllowed, s.log = allowed, log }

func (s *Log) tailPath() string { return filepath.Join(filepath.Dir(s.db.Path()), TailFile) }

// inTail returns the record at an index if only the tail has it. Readers ask it before bbolt: a record leaves the tail
// after it has arrived there.
func (s *Log) inTail(index uint64) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	if index < s.pendingFrom || index-s.pendingFrom >= uint64(len(s.pending)) {
		return nil
	}
	return s.pending[index-s.pendingFrom]
}

// continuesWithCommands reports whether the tail may take these entries. The caller holds s.writing, as for all below.
func (s *Log) continuesWithCommands(logs []*hraft.Log) bool {
	for i, l := range logs {
		if l.Type != hraft.LogCommand || l.Index != s.last+1+uint64(i) {
			return false
		}
	}
	return len(logs) > 0
}

// write makes entries durable: in the tail if it can take them, or else in bbolt, together with all of the tail.
func (s *Log) write(logs []*hraft.Log, records [][]byte) error {
	commands := s.continuesWithCommands(logs)
	if commands && s.tail == nil && s.tailAllowed != nil && s.tailAllowed() {
		if err := s.beginTail(); err != nil {
			return err
		}
	}
	if commands && s.tail != nil && s.tail.fits(records) {
		if err := s.tail.append(logs[0].Index, records); err != nil {
			return err
		}
		s.mu.Lock()
		defer s.mu.Unlock()
		if len(s.pending) == 0 {
			s.pendingFrom = logs[0].Index
		}
		s.pending = append(s.pending, records...)
		return nil
	}
	return s.update(func(tx *bolt.Tx) error {
		for i, l := range logs {
			if err := putRecords(tx, l.Index, records[i]); err != nil {
				return err
			}
		}
		return nil
	})
}

func putRecords(tx *bolt.Tx, first uint64, records ...[]byte) error {
	b := tx.Bucket(bucketLog())
	b.FillPercent = 1 // keys only grow: full pages, half the writes
	for i, r := range records {
		if err := b.Put(indexKey(first+uint64(i)), r); err != nil {
			return err
		}
	}
	return nil
}

func setFormat(tx *bolt.Tx, format string) error {
	return tx.Bucket(bucketMeta()).Put([]byte("format"), []byte(format))
}

// update changes the entries in bbolt. The same transaction takes over those of the tail.
func (s *Log) update(change func(*bolt.Tx) error) error {
	if len(s.pending) == 0 {
		return s.db.Update(change)
	}
	return s.nextRound(change)
}

func (s *Log) beginTail() (err error) {
	s.tail, err = s.createTail(s.tailPath(), s.stepped)
	if errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) ||
		errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE) {
		s.tailAllowed = nil // until the next start; bbolt's file is open, and may still have free pages
		s.log.Warn("cannot make the Raft log's tail file, so writes are slower: "+
			"free disk space or file descriptors, and restart this member", "error", err)
		return os.RemoveAll(s.tailPath())
	} else if err != nil {
		return err
	}
	_, _ = rand.Read(s.tail.round[:]) // it never fails
	return s.nextRound(func(tx *bolt.Tx) error { return setFormat(tx, tailFormat) })
}

// nextRound moves the tail's entries into bbolt, makes a change there, and empties the tail, all in one transaction.
func (s *Log) nextRound(change func(*bolt.Tx) error) error {
	var next round
	_, _ = rand.Read(next[:])
	if err := s.tail.announce(next); err != nil {
		return err
	}
	err := s.db.Update(func(tx *bolt.Tx) error {
		key := []byte(keyRound)
		if err := errors.Join(putRecords(tx, s.pendingFrom, s.pending...),
			tx.Bucket(bucketStable()).Put(key, marshalStable(key, next[:]))); err != nil {
			return err
		}
		return change(tx)
	})
	if err != nil {
		return err
	}
	s.stepped()
	s.tail.round, s.tail.end = next, tailBlock
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pending = nil
	return nil
}

// moveTail leaves nothing in the tail that counts.
func (s *Log) moveTail() error {
	if len(s.pending) == 0 {
		return nil
	}
	return s.nextRound(func(*bolt.Tx) error { return nil })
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
	s.stepped()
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
		return fmt.Errorf("its format %q does not fit its %s: %w; "+rejoin, format, keyRound, ErrCorrupt)
	}
	file, err := durable.ReadPrivateFile(path, 2*tailSize)
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%s is missing, which has the newest entries: %w; "+rejoin, path, ErrCorrupt)
	} else if err != nil {
		return err
	}
	first, records, err := parseTail(file, round(name))
	if err != nil {
		return fmt.Errorf("%s: %w; "+rejoin, path, err)
	}
	if len(records) > 0 && first != s.last+1 {
		return fmt.Errorf("%s begins with entry %d, and the log before it ends with %d: %w; "+rejoin,
			path, first, s.last, ErrCorrupt)
	}
	for i, r := range records {
		if err := s.noteRecord(first+uint64(i), r); err != nil {
			return fmt.Errorf("%s: %w", path, err)
		}
	}
	return s.endTail(first, records)
}

// wipeTail overwrites what earlier rounds have left in the file.
func (s *Log) wipeTail() error {
	s.writing.Lock()
	defer s.writing.Unlock()
	if s.tail == nil {
		return nil
	}
	return s.guarded(func() error {
		if err := s.moveTail(); err != nil {
			return err
		}
		return s.tail.zero(tailBlock)
	})
}

// guarded runs a write unless one has failed. After a failure it is unknown which round counts, and what the kernel has
// kept of the file, so only the next start may touch the log.
func (s *Log) guarded(write func() error) error {
	if s.failed != nil {
		return s.failed
	}
	s.failed = write()
	return s.failed
}

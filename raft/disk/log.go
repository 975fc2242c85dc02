package disk

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io/fs"
	"runtime/debug"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"
	bolt "go.etcd.io/bbolt"
)

const logFormat = "1"

// deleteBatch bounds how long compaction keeps an append waiting.
const deleteBatch = 1024

// Log keeps raft's log, term and vote in one bbolt file, each write synced before it returns. The log
// may have a gap below a snapshot, if an earlier release wrote it (see Folder.Superseded).
//
// After a crash the file holds each write whole or not at all: bbolt writes the pages, syncs, then a
// checksummed meta page. A record that does not fit its checksum is therefore damage, never a torn write
// that may be dropped, and the store refuses to open.
type Log struct {
	db      *bolt.DB
	writing sync.Mutex // held over a write and its effect on the indexes below; taken before mu

	failed error // of the first write that failed; guarded by writing

	mu      sync.Mutex
	first   uint64 // 0 when empty
	last    uint64
	term    uint64 // of the last entry
	command uint64 // index of the last command in the log, 0 if none

	runFrom uint64 // as found on opening: from here to the last entry there is no gap
}

var (
	_ hraft.LogStore    = (*Log)(nil)
	_ hraft.StableStore = (*Log)(nil)
)

func bucketLog() []byte    { return []byte("log") }
func bucketStable() []byte { return []byte("stable") }
func bucketMeta() []byte   { return []byte("meta") }

// OpenLog opens or makes the log of the named member and checks every record in it.
func OpenLog(path, member string) (s *Log, err error) {
	// bbolt panics on a damaged page, and reading a truncated file's map is a fault: both become errors here.
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			s, err = nil, fmt.Errorf("reading %s: %v: %w; "+rejoin, path, p, ErrCorrupt)
		}
	}()
	if err := checkLayout(path); err != nil {
		return nil, fmt.Errorf("checking %s: %w; "+rejoin, path, err)
	}
	db, err := bolt.Open(path, 0o600, &bolt.Options{
		Timeout:      time.Second, // our own lock is held already
		FreelistType: bolt.FreelistMapType,
		// Not NoFreelistSync: rebuilding the free list reads the file in a goroutine of bbolt's, where a
		// fault in a truncated file ends the process.
	})
	if err != nil {
		return nil, fmt.Errorf("opening %s: %w", path, err)
	}
	if err := db.View(checkTree); err != nil { // before the first write
		db.Close()
		return nil, fmt.Errorf("checking %s: %w; "+rejoin, path, err)
	}
	s = &Log{db: db}
	if err := s.load(member); err != nil {
		db.Close()
		return nil, fmt.Errorf("reading %s: %w", path, err)
	}
	return s, nil
}

func (s *Log) load(member string) error {
	var format string
	err := s.db.Update(func(tx *bolt.Tx) error {
		for _, name := range [][]byte{bucketLog(), bucketStable()} {
			if _, err := tx.CreateBucketIfNotExists(name); err != nil {
				return err
			}
		}
		meta, err := tx.CreateBucketIfNotExists(bucketMeta())
		if err != nil {
			return err
		}
		format = string(meta.Get([]byte("format")))
		return checkMeta(meta, member)
	})
	if err != nil {
		return err
	}
	err = s.db.View(func(tx *bolt.Tx) error {
		err := tx.Bucket(bucketLog()).ForEach(func(k, v []byte) error {
			if len(k) != 8 {
				return fmt.Errorf("invalid log key %x: %w", k, ErrCorrupt)
			}
			return s.noteRecord(binary.BigEndian.Uint64(k), v)
		})
		if err != nil {
			return err
		}
		return tx.Bucket(bucketStable()).ForEach(func(k, v []byte) error {
			_, err := parseStable(k, v)
			return err
		})
	})
	if err != nil {
		return err
	}
	return s.recoverTail(format)
}

// noteRecord checks a record that is found on opening, and updates the cached indexes.
func (s *Log) noteRecord(index uint64, record []byte) error {
	var l hraft.Log
	if err := parseRecord(index, record, &l); err != nil {
		return fmt.Errorf("%w; "+rejoin, err)
	}
	if l.Index != s.last+1 || s.runFrom == 0 {
		s.runFrom = l.Index
	}
	s.noteLocked(&l)
	return nil
}

// checkMeta writes the format and the member's name into a new file, or checks those of an existing file.
func checkMeta(meta *bolt.Bucket, member string) error {
	err := meta.ForEach(func(k, _ []byte) error {
		if string(k) != "format" && string(k) != "member" {
			return fmt.Errorf("unknown meta key %q: %w", k, ErrCorrupt)
		}
		return nil
	})
	if err != nil {
		return err
	}
	for _, f := range []struct{ key, want string }{{"format", logFormat}, {"member", member}} {
		got := meta.Get([]byte(f.key))
		switch {
		case got == nil:
			if err := meta.Put([]byte(f.key), []byte(f.want)); err != nil {
				return err
			}
		case string(got) == f.want, f.key == "format" && string(got) == tailFormat:
		case f.key == "format":
			return fmt.Errorf("the Raft log has format %q, but this release only reads formats up to %s. Use the "+
				"newer release that wrote it",
				got, tailFormat)
		default:
			return fmt.Errorf(
				"%w: the Raft log was written by member %q, but this is member %q. Give each member its own data "+
					"directory", ErrForeign, got, member)
		}
	}
	return nil
}

// noteLocked updates the cached indexes for a stored entry. Entries come in order.
func (s *Log) noteLocked(l *hraft.Log) {
	if s.first == 0 {
		s.first = l.Index
	}
	s.last, s.term = l.Index, l.Term
	if l.Type == hraft.LogCommand {
		s.command = l.Index
	}
}

// Close closes the file.
func (s *Log) Close() error {
	s.writing.Lock()
	defer s.writing.Unlock()
	if s.failed == nil {
		s.failed = fs.ErrClosed
	}
	if err := s.db.Close(); err != nil {
		return fmt.Errorf("closing raft log: %w", err)
	}
	return nil
}

// FirstIndex implements hraft.LogStore.
func (s *Log) FirstIndex() (uint64, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.first, nil
}

// LastIndex implements hraft.LogStore.
func (s *Log) LastIndex() (uint64, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.last, nil
}

// LastCommand is the index of the newest command in the log, 0 if it holds none.
func (s *Log) LastCommand() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.command
}

// typeOf is the type of the entry at index; ok is false if there is none.
func (s *Log) typeOf(b *bolt.Bucket, index uint64) (t hraft.LogType, ok bool) {
	v := b.Get(indexKey(index))
	if len(v) < recordFixed {
		return 0, false
	}
	return hraft.LogType(v[1]), true
}

// CommandUpTo is the index of the newest command in the log that is not above the given index, 0 if it has none.
func (s *Log) CommandUpTo(index uint64) (command uint64, err error) {
	if newest := s.LastCommand(); newest <= index {
		return newest, nil
	}
	err = s.db.View(func(tx *bolt.Tx) error {
		b := tx.Bucket(bucketLog())
		for i := index; i > 0; i-- { // mostly one step: under load nearly every entry is a command
			t, ok := s.typeOf(b, i)
			if !ok {
				return nil
			}
			if t == hraft.LogCommand {
				command = i
				return nil
			}
		}
		return nil
	})
	return command, err
}

// LastTerm is the term of the last entry, or other if the log is empty.
func (s *Log) LastTerm(other uint64) uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.last == 0 {
		return other
	}
	return s.term
}

// GetLog implements hraft.LogStore.
func (s *Log) GetLog(index uint64, l *hraft.Log) error {
	return s.db.View(func(tx *bolt.Tx) error {
		v := tx.Bucket(bucketLog()).Get(indexKey(index))
		if v == nil {
			return hraft.ErrLogNotFound // raft compares with ==
		}
		return parseRecord(index, v, l)
	})
}

// Holds reports whether the log has an entry of the term at the index.
func (s *Log) Holds(index, term uint64) bool {
	var l hraft.Log
	return s.GetLog(index, &l) == nil && l.Term == term
}

// StoreLog implements hraft.LogStore.
func (s *Log) StoreLog(l *hraft.Log) error { return s.StoreLogs([]*hraft.Log{l}) }

// StoreLogs implements hraft.LogStore: all of them or none, on disk when it returns.
func (s *Log) StoreLogs(logs []*hraft.Log) error {
	s.writing.Lock()
	defer s.writing.Unlock()
	records := make([][]byte, len(logs))
	for i, l := range logs {
		var err error
		if records[i], err = marshalRecord(l); err != nil {
			return err
		}
	}
	err := s.update(func(tx *bolt.Tx) error {
		for i, l := range logs {
			if err := putRecords(tx, l.Index, records[i]); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return fmt.Errorf("storing log entries: %w", err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, l := range logs {
		s.noteLocked(l)
	}
	return nil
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

// update runs a transaction unless one has failed. After a failure it is unknown what the kernel has kept of the file,
// so only the next start may touch the log. The caller holds s.writing.
func (s *Log) update(change func(*bolt.Tx) error) error {
	if s.failed == nil {
		s.failed = s.db.Update(change)
	}
	return s.failed
}

// DeleteRange implements hraft.LogStore; both ends are included. Compaction deletes a prefix in batches, so that
// appends can proceed; a crash leaves part of the prefix. A conflicting suffix is deleted in one transaction, because a
// crash must not leave a gap.
func (s *Log) DeleteRange(from, to uint64) error { return s.deleteInSteps(from, to, s.deleteOnce) }

func (s *Log) deleteInSteps(from, to uint64, deleteOnce func(from, to uint64) error) error {
	first, _ := s.FirstIndex()
	last, _ := s.LastIndex()
	step := uint64(deleteBatch)
	if from > first || to >= last {
		step = to - from + 1
	}
	for from <= to {
		end := min(to, from+step-1)
		if err := deleteOnce(from, end); err != nil {
			return fmt.Errorf("deleting log entries %d to %d: %w", from, end, err)
		}
		from = end + 1
	}
	return nil
}

func (s *Log) deleteOnce(from, to uint64) error {
	s.writing.Lock()
	defer s.writing.Unlock()
	var first, last, term, command uint64
	remove := func(tx *bolt.Tx) error {
		c := tx.Bucket(bucketLog()).Cursor()
		start, end := indexKey(from), indexKey(to)
		for k, _ := c.Seek(start); k != nil && bytes.Compare(k, end) <= 0; k, _ = c.Seek(start) {
			if err := c.Delete(); err != nil {
				return err
			}
		}
		k, _ := c.First()
		if k == nil {
			return nil // bbolt's Last would loop for ever if all pages are empty
		}
		first = binary.BigEndian.Uint64(k)
		k, v := c.Last()
		last = binary.BigEndian.Uint64(k)
		if len(v) >= recordFixed {
			term = binary.BigEndian.Uint64(v[2:10])
		}
		// Backwards to the newest command: mostly one step, at most the uncommitted end of the log.
		for ; k != nil && command == 0; k, v = c.Prev() {
			if len(v) > 1 && hraft.LogType(v[1]) == hraft.LogCommand {
				command = binary.BigEndian.Uint64(k)
			}
		}
		return nil
	}
	if err := s.update(remove); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.first, s.last, s.term, s.command = first, last, term, command
	return nil
}

package disk

import (
	"encoding/binary"
	"errors"
	"fmt"

	hraft "github.com/hashicorp/raft"
	bolt "go.etcd.io/bbolt"
)

// Summary describes what a folder holds.
type Summary struct {
	// Configuration lists the members as this member last knew them.
	Configuration hraft.Configuration
	// Last and Term are the index and the term of the last entry. Snapshot is the index of the newest readable
	// snapshot, or 0.
	Last, Term, Snapshot uint64
}

// Summarize says what a folder holds, and checks that it is all there.
func (f *Folder) Summarize() (found Summary, err error) {
	list, err := f.Snapshots.List()
	if err != nil {
		return found, fmt.Errorf("listing snapshots: %w", err)
	}
	var errs []error
	for _, meta := range list {
		err := f.Snapshots.Verify(meta.ID)
		if err == nil {
			found.Snapshot, found.Last, found.Term = meta.Index, meta.Index, meta.Term
			found.Configuration = meta.Configuration
			break
		}
		errs = append(errs, fmt.Errorf("snapshot %s: %w", meta.ID, err))
	}
	if err := errors.Join(errs...); err != nil && found.Snapshot == 0 {
		return found, fmt.Errorf("%w: %w", err, ErrCorrupt)
	}
	last, err := f.Log.LastIndex()
	if err != nil {
		return found, err
	}
	if err := f.Log.checkContinues(found.Snapshot); err != nil {
		return found, err
	}
	if last > found.Last {
		found.Last, found.Term = last, f.Log.LastTerm(0)
	}
	if c, ok, err := f.Log.lastConfiguration(); err != nil {
		return found, err
	} else if ok {
		found.Configuration = c
	}
	if found.Last == 0 || len(found.Configuration.Servers) == 0 {
		return found, errors.New("the directory contains no cluster data, because this member never joined a cluster")
	}
	return found, nil
}

// lastConfiguration is the newest configuration in the log.
func (s *Log) lastConfiguration() (c hraft.Configuration, ok bool, err error) {
	err = s.db.View(func(tx *bolt.Tx) error {
		cur := tx.Bucket(bucketLog()).Cursor()
		for k, v := cur.Last(); k != nil; k, v = cur.Prev() {
			if len(v) < recordFixed || hraft.LogType(v[1]) != hraft.LogConfiguration {
				continue
			}
			var l hraft.Log
			if err := parseRecord(binary.BigEndian.Uint64(k), v, &l); err != nil {
				return err
			}
			if c, err = DecodeConfiguration(l.Data); err != nil {
				return fmt.Errorf("log entry %d: %w", l.Index, err)
			}
			ok = true
			return nil
		}
		return nil
	})
	return c, ok, err
}

// DecodeConfiguration wraps hraft's function, which panics on bad input.
func DecodeConfiguration(b []byte) (c hraft.Configuration, err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("reading a configuration: %v: %w", p, ErrCorrupt)
		}
	}()
	return hraft.DecodeConfiguration(b), nil
}

// ForceConfiguration stores a configuration and its term, all or nothing.
func (s *Log) ForceConfiguration(l *hraft.Log) error {
	v, err := marshalRecord(l)
	if err != nil {
		return err
	}
	err = s.db.Update(func(tx *bolt.Tx) error {
		term := []byte(keyTerm)
		if err := tx.Bucket(bucketStable()).Put(term, marshalStable(term, fmt.Append(nil, l.Term))); err != nil {
			return err
		}
		return tx.Bucket(bucketLog()).Put(indexKey(l.Index), v)
	})
	if err != nil {
		return fmt.Errorf("storing the new configuration: %w", err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.noteLocked(l)
	return nil
}

package disk

import (
	"fmt"
	"strconv"

	bolt "go.etcd.io/bbolt"
)

// hashicorp/raft keeps the term and the last vote under these keys.
const (
	keyTerm     = "CurrentTerm"
	keyVoteTerm = "LastVoteTerm"
	keyVoteFor  = "LastVoteCand"
)

// Set implements hraft.StableStore.
func (s *Log) Set(key, val []byte) error { return s.setAll(map[string][]byte{string(key): val}) }

// setAll stores all values or none. It writes and syncs the file even if there are none.
func (s *Log) setAll(values map[string][]byte) error {
	s.writing.Lock()
	defer s.writing.Unlock()
	err := s.update(func(tx *bolt.Tx) error {
		for key, val := range values {
			if err := tx.Bucket(bucketStable()).Put([]byte(key), marshalStable([]byte(key), val)); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return fmt.Errorf("updating %s: %w", LogFile, err)
	}
	return nil
}

// Get implements hraft.StableStore: nil when there is no such key.
func (s *Log) Get(key []byte) (val []byte, err error) {
	err = s.db.View(func(tx *bolt.Tx) error {
		v := tx.Bucket(bucketStable()).Get(key)
		if v == nil {
			return nil
		}
		val, err = parseStable(key, v)
		return err
	})
	return val, err
}

// SetUint64 implements hraft.StableStore.
func (s *Log) SetUint64(key []byte, val uint64) error {
	return s.Set(key, strconv.AppendUint(nil, val, 10))
}

// GetUint64 implements hraft.StableStore: 0 when there is no such key.
func (s *Log) GetUint64(key []byte) (uint64, error) {
	v, err := s.Get(key)
	if err != nil || v == nil {
		return 0, err
	}
	n, err := strconv.ParseUint(string(v), 10, 64)
	if err != nil {
		return 0, fmt.Errorf("the stored Raft value %q is %q, not a number: %w", key, v, ErrCorrupt)
	}
	return n, nil
}

// CurrentTerm returns the stored term, or 0 if there is none.
func (s *Log) CurrentTerm() (uint64, error) { return s.GetUint64([]byte(keyTerm)) }

// SetCurrentTerm stores the term. It is for a log that raft does not use yet.
func (s *Log) SetCurrentTerm(term uint64) error { return s.SetUint64([]byte(keyTerm), term) }

// UndoPartialBootstrap clears term 1 from a store that holds nothing else.
func (s *Log) UndoPartialBootstrap() error {
	term, err := s.CurrentTerm()
	if err != nil {
		return err
	}
	vote, err := s.GetUint64([]byte(keyVoteTerm))
	if err != nil {
		return err
	}
	if last, _ := s.LastIndex(); term != 1 || vote != 0 || last != 0 {
		return nil
	}
	return s.SetCurrentTerm(0)
}

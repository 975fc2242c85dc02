package disk

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"

	bolt "go.etcd.io/bbolt"

	"countersign.io/countersign/internal/durable"
)

const (
	rebuildFile = "rebuild.json"
	doubtsFile  = "doubts.json"
	termsFile   = "terms.json"
)

// Position identifies a log entry.
type Position struct {
	Term  uint64 `json:"term"`
	Index uint64 `json:"index"`
}

// Before reports whether a log that ends at p is less up to date than one that ends at q (Raft, section 5.4.1).
func (p Position) Before(q Position) bool {
	return p.Term < q.Term || p.Term == q.Term && p.Index < q.Index
}

// Rebuild is on disk from the decision to rebuild a diverged member until that member has caught up again.
type Rebuild struct {
	// Discarded says that the old log, snapshots and state are gone.
	Discarded bool `json:"discarded"`
	// Floor is where the old log ended. The member may have acknowledged every entry up to there.
	Floor Position `json:"floor"`
}

// ReadRebuild returns nil if no rebuild is under way.
func (f *Folder) ReadRebuild() (r *Rebuild, _ error) {
	if err := f.readChecked(rebuildFile, &r); err != nil {
		return nil, fmt.Errorf("%w; "+rejoin, err)
	}
	return r, nil
}

// WriteRebuild replaces the record atomically.
func (f *Folder) WriteRebuild(r Rebuild) error { return f.writeChecked(rebuildFile, r) }

// EndRebuild removes the record.
func (f *Folder) EndRebuild() error { return f.removeFiles(rebuildFile) }

// Doubts is what a member must remember about its state's reliability across a restart.
type Doubts struct {
	// Diverged says how the state was found to be wrong. Empty: it was not.
	Diverged string `json:"diverged,omitempty"`
	// Era is the era of the term in which that was found. A recovery begins a new one.
	Era uint64 `json:"era,omitempty"`
	// Snapshot is the index of a leader's snapshot that the other voters have not confirmed yet, or zero.
	Snapshot uint64 `json:"snapshot,omitempty"`
	// Joining is the index that a log which began empty must reach before the member campaigns, or zero.
	Joining uint64 `json:"joining,omitempty"`
}

// ReadDoubts returns what WriteDoubts wrote, or zero.
func (f *Folder) ReadDoubts() (d Doubts, _ error) {
	if err := f.readChecked(doubtsFile, &d); err != nil {
		return d, fmt.Errorf("%w; "+rejoin, err)
	}
	return d, nil
}

// WriteDoubts replaces the record atomically. A member without doubts has none.
func (f *Folder) WriteDoubts(d Doubts) error {
	if d == (Doubts{}) {
		return f.removeFiles(doubtsFile)
	}
	return f.writeChecked(doubtsFile, d)
}

// ForgetComparisons removes the doubts and the terms, for a member that begins another history.
func (f *Folder) ForgetComparisons() error { return f.removeFiles(doubtsFile, termsFile) }

// ReadTerms returns what WriteTerms wrote, or nothing.
func (f *Folder) ReadTerms() (terms []Position, err error) {
	err = f.readChecked(termsFile, &terms)
	return terms, err
}

// WriteTerms saves where the terms of the compacted log began.
func (f *Folder) WriteTerms(terms []Position) error { return f.writeChecked(termsFile, terms) }

// NewestSnapshot returns the last entry in the newest snapshot, or zero.
func (f *Folder) NewestSnapshot() (Position, error) {
	list, err := f.Snapshots.List()
	if err != nil || len(list) == 0 {
		return Position{}, err
	}
	return Position{list[0].Term, list[0].Index}, nil
}

// End returns the last entry in the log or in a snapshot.
func (f *Folder) End() (Position, error) {
	end, err := f.NewestSnapshot()
	if last, _ := f.Log.LastIndex(); last > end.Index {
		end = Position{f.Log.LastTerm(0), last}
	}
	return end, err
}

// Discard removes all entries and snapshots. It keeps the term, the vote and the members' addresses. A crash leaves
// part of the data, so the caller must repeat it. Nothing else may use the folder meanwhile.
func (f *Folder) Discard() error {
	first, _ := f.Log.FirstIndex()
	if last, _ := f.Log.LastIndex(); last > 0 {
		if err := f.Log.DeleteRange(first, last); err != nil {
			return err
		}
	}
	if err := f.Snapshots.RemoveBefore(math.MaxUint64); err != nil {
		return err
	}
	clear(f.Snapshots.damaged)
	return f.removeFiles(filepath.Base(f.AppliedPath()), doubtsFile, termsFile)
}

// WriteTo writes a consistent copy of the log's file.
func (s *Log) WriteTo(w io.Writer) (n int64, err error) {
	err = s.db.View(func(tx *bolt.Tx) error {
		n, err = tx.WriteTo(w)
		return err
	})
	return n, err
}

func (f *Folder) removeFiles(names ...string) error {
	for _, name := range names {
		if err := os.RemoveAll(filepath.Join(f.dir, name)); err != nil {
			return err
		}
	}
	return durable.SyncDir(f.dir)
}

// checkedFile is a JSON value with a version and a checksum.
type checkedFile struct {
	Version int             `json:"version"`
	Data    json.RawMessage `json:"data"`
	CRC32C  uint32          `json:"crc32c"`
}

func (f *Folder) writeChecked(name string, v any) error {
	raw, err := json.Marshal(v)
	if err != nil {
		return err
	}
	return durable.WriteJSON(filepath.Join(f.dir, name), checkedFile{1, raw, Checksum(raw)}, 0o600)
}

// readChecked leaves v alone if there is no such file.
func (f *Folder) readChecked(name string, v any) error {
	path := filepath.Join(f.dir, name)
	raw, err := durable.ReadPrivateFile(path, 1<<20)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err == nil {
		err = parseChecked(raw, v)
	}
	if err != nil {
		return fmt.Errorf("reading %s: %w", path, err)
	}
	return nil
}

func parseChecked(raw []byte, v any) error {
	var c checkedFile
	err := durable.DecodeJSON(raw, &c, 1)
	if errors.Is(err, durable.ErrNewer) {
		return err
	}
	if err != nil || c.CRC32C != Checksum(c.Data) || json.Unmarshal(c.Data, v) != nil {
		return ErrCorrupt
	}
	return nil
}

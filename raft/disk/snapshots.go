package disk

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"
	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/durable"
)

// keepSnapshots: the newest, and one to fall back on.
const keepSnapshots = 2

// Snapshots wraps hraft's file store. Hraft has a checksum over the state but none over meta.json, which holds the
// snapshot's index and the members. So this type adds meta.sum. That file may be absent, because a crash can come
// between the two writes.
type Snapshots struct {
	*hraft.FileSnapshotStore
	path    string
	log     hclog.Logger
	damaged map[string]error // by name; found when the folder was opened, never changed after
}

var _ hraft.SnapshotStore = (*Snapshots)(nil)

// OpenSnapshots opens the folder of snapshots, removes unfinished ones, and checks the metadata of the others.
func OpenSnapshots(dir string, log hclog.Logger) (*Snapshots, error) {
	path := filepath.Join(dir, "snapshots") // the name is hashicorp/raft's
	if err := durable.PrivateDir(path); err != nil {
		return nil, err
	}
	names, err := os.ReadDir(path)
	if err != nil {
		return nil, err
	}
	s := &Snapshots{path: path, log: log, damaged: map[string]error{}}
	for _, e := range names {
		switch {
		case strings.HasSuffix(e.Name(), ".tmp"):
			if err := os.RemoveAll(filepath.Join(path, e.Name())); err != nil {
				return nil, fmt.Errorf("removing unfinished snapshot: %w", err)
			}
		case e.IsDir():
			if _, ours := s.indexOf(e.Name()); !ours {
				continue
			}
			if err := s.checkMeta(e.Name()); err != nil {
				s.damaged[e.Name()] = fmt.Errorf("snapshot %s: %w", e.Name(), err)
			}
		}
	}
	if err := s.setCopiesAside(); err != nil {
		return nil, err
	}
	s.FileSnapshotStore, err = hraft.NewFileSnapshotStoreWithLogger(dir, keepSnapshots, storeLog{log})
	return s, err
}

// storeLog leaves out hraft's warning about an unfinished snapshot. Those of earlier runs are removed at the start, so
// it would only ever be about one that is being written or received.
type storeLog struct{ hclog.Logger }

func (l storeLog) Warn(msg string, args ...any) {
	if msg != "found temporary snapshot" {
		l.Logger.Warn(msg, args...)
	}
}

// has tells whether the snapshot is still there.
func (s *Snapshots) has(name string) bool {
	_, err := os.Stat(filepath.Join(s.path, name))
	return err == nil
}

const maxMeta = 1 << 20

// checkMeta checks the files beside the state of a snapshot.
func (s *Snapshots) checkMeta(name string) error {
	meta, err := readFile(filepath.Join(s.path, name, "meta.json"), maxMeta)
	if err != nil {
		return fmt.Errorf("%w: %w", err, ErrCorrupt)
	}
	var m hraft.SnapshotMeta
	if err := json.Unmarshal(meta, &m); err != nil {
		return fmt.Errorf("meta.json: %w: %w", err, ErrCorrupt)
	}
	if m.ID != name || !strings.HasPrefix(name, fmt.Sprintf("%d-%d-", m.Term, m.Index)) {
		return fmt.Errorf("meta.json describes a different snapshot (%q, entry %d, term %d): %w",
			m.ID, m.Index, m.Term, ErrCorrupt)
	}
	sum, err := readFile(filepath.Join(s.path, name, "meta.sum"), 64)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("%w: %w", err, ErrCorrupt)
	}
	if string(sum) != metaSum(meta) {
		return fmt.Errorf("meta.json and its checksum in meta.sum do not match: %w", ErrCorrupt)
	}
	return nil
}

// metaSum is what is in meta.sum.
func metaSum(meta []byte) string {
	return fmt.Sprintf("crc32c %08x\n", Checksum(meta))
}

// readFile reads a file that must not be longer than limit.
func readFile(path string, limit int64) ([]byte, error) {
	info, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	if info.Size() > limit {
		return nil, fmt.Errorf("the file %s is too large (%d bytes, the limit is %d)",
			filepath.Base(path), info.Size(), limit)
	}
	return os.ReadFile(path)
}

// damage is all damage that was found on opening, nil if none.
func (s *Snapshots) damage() error {
	var errs []error
	for _, err := range s.damaged {
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// RemoveDamaged removes the snapshots that List hides. One whose metadata claims a later term would otherwise stay, in
// the place of a sound one.
func (s *Snapshots) RemoveDamaged() error {
	var errs []error
	for name := range s.damaged {
		errs = append(errs, s.remove(name))
	}
	return errors.Join(errs...)
}

// remove deletes a snapshot's folder. A crash leaves an unfinished snapshot, which the next start removes, and not a
// damaged one.
func (s *Snapshots) remove(name string) error {
	path := filepath.Join(s.path, name)
	doomed := strings.TrimSuffix(path, ".tmp") + ".tmp"
	if doomed != path {
		if err := os.Rename(path, doomed); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return os.RemoveAll(doomed)
}

// List implements hraft.SnapshotStore, without what is damaged.
func (s *Snapshots) List() ([]*hraft.SnapshotMeta, error) {
	all, err := s.FileSnapshotStore.List()
	if err != nil {
		return nil, err
	}
	out := all[:0]
	for _, m := range all {
		if s.damaged[m.ID] == nil {
			out = append(out, m)
		}
	}
	return out, nil
}

// Create implements hraft.SnapshotStore.
func (s *Snapshots) Create(
	v hraft.SnapshotVersion, index, term uint64, c hraft.Configuration, at uint64, t hraft.Transport,
) (hraft.SnapshotSink, error) {
	s.awaitFreeName(term, index)
	sink, err := s.FileSnapshotStore.Create(v, index, term, c, at, t)
	if err != nil {
		return nil, err
	}
	return &snapshotSink{SnapshotSink: sink, s: s}, nil
}

// awaitFreeName waits until the name that hraft would give a new snapshot is unused. The name ends with the current
// millisecond, and on a fast disk a spare snapshot can begin in the same millisecond as the one that it repeats.
func (s *Snapshots) awaitFreeName(term, index uint64) {
	for {
		name := fmt.Sprintf("%d-%d-%d", term, index, time.Now().UnixMilli())
		if !s.has(name+".tmp") && !s.has(name) {
			return
		}
		time.Sleep(time.Millisecond)
	}
}

// snapshotSink adds meta.sum once the snapshot is in its place.
type snapshotSink struct {
	hraft.SnapshotSink
	s         *Snapshots
	cancelled bool
	closed    bool
}

// Cancel implements hraft.SnapshotSink.
func (k *snapshotSink) Cancel() error {
	k.cancelled = true
	return k.SnapshotSink.Cancel()
}

// Close implements hraft.SnapshotSink.
func (k *snapshotSink) Close() error {
	if !k.cancelled && !k.closed { // hraft is about to choose the two that it keeps
		if err := k.s.setCopiesAside(); err != nil {
			k.s.log.Warn("cannot move a copied snapshot out of the snapshots directory; move it yourself, or Raft "+
				"may delete a real snapshot in its place", "error", err)
		}
	}
	if err := k.SnapshotSink.Close(); err != nil || k.cancelled || k.closed {
		return err
	}
	k.closed = true
	dir := filepath.Join(k.s.path, k.ID())
	meta, err := readFile(filepath.Join(dir, "meta.json"), maxMeta)
	if errors.Is(err, fs.ErrNotExist) {
		return nil // a newer one has pushed it out already
	}
	if err == nil {
		err = durable.WriteFile(filepath.Join(dir, "meta.sum"), []byte(metaSum(meta)), 0o600)
	}
	if err != nil {
		return fmt.Errorf("writing the checksum of a snapshot: %w", err)
	}
	return nil
}

// Verify reads the state of a snapshot and compares it with its checksum.
func (s *Snapshots) Verify(id string) error {
	_, r, err := s.Open(id)
	if err != nil {
		return err
	}
	return r.Close()
}

// VerifyAll verifies every snapshot. It returns all damage, including what was found on opening, and err if it could
// not list the snapshots.
func (s *Snapshots) VerifyAll() (damage, err error) {
	damage = s.damage()
	list, err := s.List()
	for _, meta := range list {
		if err := s.Verify(meta.ID); err != nil && s.has(meta.ID) { // a newer one may have replaced it meanwhile
			damage = errors.Join(damage, fmt.Errorf("snapshot %s: %w: %w", meta.ID, err, ErrCorrupt))
		}
	}
	return damage, err
}

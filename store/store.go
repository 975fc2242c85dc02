// Package store is the replicated state: entries, intentions, kube clusters, agents, join tokens, authorities, members,
// the terms of the seal, and what other clusters of the trust domain publish. schema.go declares the tables and the
// commands. Each kind of record has a file with its reads, writes and commands, such as tokens.go. The larger ones keep
// the deterministic half in a second file, such as agents_apply.go.
//
// A write is a command that a Writer proposes to the log. Every member's Store, which is raft's StateMachine, applies
// the same commands in the same order. Apply uses no clock, randomness or network, so the same log gives the same bytes
// on every member. The Writer validates a command before it enters the log, and those checks may change between
// versions. Apply's own refusals depend only on the state and the command; changing them takes a new command version or
// a new Level. An unknown command stops the store, because a member that skipped it would silently diverge from its
// peers. New features therefore wait for the cluster's level, which lets two versions run in one cluster.
//
// On disk the state is a bbolt file without fsyncs. The file is used again only if a clean shutdown left a marker;
// after a crash raft rebuilds it from its newest snapshot and its log. Memory holds the values and their indexes,
// which change under a short lock after each batch. Values returned by reads are shared: never
// modify them.
package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/raft"
)

var _ interface {
	raft.StateMachine
	raft.Eraser
	raft.Comparable
} = (*Store)(nil)

// Config is what a Store needs.
type Config struct {
	Dir         string // of the state alone; made (0700) if absent
	TrustDomain spiffeid.TrustDomain
	Log         *slog.Logger // nil: silent
}

// Store is the state of one member. Its methods may be called from any goroutine.
type Store struct {
	dir  string
	td   spiffeid.TrustDomain
	log  *slog.Logger
	db   *bbolt.DB
	lock io.Closer

	// applying serializes batches, restores and Close.
	applying applyLock
	applied  uint64 // index of the last applied command; guarded by applying
	discard  bool   // the next start must rebuild the file; guarded by applying

	mu       sync.RWMutex // guards what follows; never held over I/O
	view     *view
	assumed  *revocation.Set // see AssumeRevocations
	watchers map[*watcher]struct{}
	fault    error // why the store stopped applying

	wiping  sync.Mutex  // serializes wipes; taken before applying
	unwiped atomic.Bool // see erased
	wipeDue retry.Signal

	erasures atomic.Uint64

	stopped   chan struct{} // closed when fault is set
	closed    chan struct{}
	closeOnce sync.Once
	closeErr  error
}

// Open takes the folder's lock and loads the state that a clean shutdown left there. A state that was not closed
// cleanly, or that is damaged, is discarded: the store is then empty (AppliedIndex 0) and raft fills it again. A
// folder of another trust domain or of a newer version is an error.
func Open(c Config) (*Store, error) {
	if c.Dir == "" || c.TrustDomain.IsZero() {
		return nil, fmt.Errorf("%w: the store needs a directory and a trust domain. This is a bug in the calling "+
			"program", identity.ErrInvalid)
	}
	s := &Store{
		dir: c.Dir, td: c.TrustDomain, log: c.Log, wipeDue: retry.NewSignal(),
		watchers: make(map[*watcher]struct{}), stopped: make(chan struct{}), closed: make(chan struct{}),
	}
	s.log = cmp.Or(s.log, slog.New(slog.DiscardHandler))
	if err := durable.PrivateDir(c.Dir); err != nil {
		return nil, fmt.Errorf("opening the state directory: %w", err)
	}
	lock, err := durable.Lock(filepath.Join(c.Dir, "lock"))
	if err != nil {
		return nil, fmt.Errorf("opening the state directory: %w", err)
	}
	s.lock = lock
	if err := s.open(); err != nil {
		if s.db != nil {
			s.db.Close()
		}
		lock.Close()
		return nil, fmt.Errorf("opening the state in %s: %w", c.Dir, err)
	}
	return s, nil
}

// mapBytes has room for two states with 2 GiB of secrets each, as during a restore. With 32 bits it is 1 GiB.
const mapBytes = min(16<<30, math.MaxInt/2+1)

func (s *Store) open() error {
	if err := checkHeader(s.dir, s.td); err != nil {
		return err
	}
	path := filepath.Join(s.dir, dbFile)
	clean, why := verifyMarker(s.dir)
	if !clean {
		if _, err := os.Lstat(path); err == nil {
			s.log.Warn("discarding the state file and rebuilding it from the Raft snapshot and log",
				"file", path, "reason", why)
		}
		if err := os.Remove(path); err != nil && !errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("discarding the state (%s): %w", why, err)
		}
	}
	// From here on the file may differ from what the marker vouches for. A crash before the removal is on disk
	// does no harm: the marker has the file's checksum.
	if err := os.Remove(filepath.Join(s.dir, markerFile)); err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("removing the clean-shutdown marker: %w", err)
	}
	options := &bbolt.Options{
		NoSync: true, NoGrowSync: true, NoFreelistSync: true, FreelistType: bbolt.FreelistMapType,
		// A write that has to grow the mapping waits for every open read, such as a snapshot being streamed.
		// This much address space (it costs no memory) keeps that from happening.
		InitialMmapSize: mapBytes,
	}
	db, err := bbolt.Open(path, 0o600, options)
	if errors.Is(err, syscall.ENOMEM) { // the address space is limited: take what the first release took
		options.InitialMmapSize = 1 << 30
		db, err = bbolt.Open(path, 0o600, options)
	}
	if err != nil {
		return fmt.Errorf("cannot open %s (%w). Empty the directory that contains this file, and the member will "+
			"rebuild its state from the Raft log",
			path, err)
	}
	s.db = db
	if err := db.Update(createBuckets); err != nil {
		return fmt.Errorf("preparing %s: %w", path, err)
	}
	return db.View(func(tx *bbolt.Tx) error {
		v, err := loadView(tx, s.td)
		if err != nil {
			return fmt.Errorf("cannot load %s (%w). Empty the directory that contains this file, and the member will "+
				"rebuild its state from the Raft log",
				path, err)
		}
		s.view, s.applied = v, v.revision
		return nil
	})
}

// Run returns nil when ctx ends, or the reason when the store stops applying. The member must then exit, because it
// would miss bans. Meanwhile Run wipes destroyed secrets from the file.
func (s *Store) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	var wiper sync.WaitGroup
	defer wiper.Wait()
	defer cancel()
	wiper.Go(func() { s.keepWiping(ctx) })
	select {
	case <-ctx.Done():
		return nil
	case <-s.stopped:
		return s.Err()
	}
}

// Err says why the store stopped applying; nil while it applies.
func (s *Store) Err() error {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.fault
}

// stop makes the store refuse all further commands.
func (s *Store) stop(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.fault != nil {
		return
	}
	s.fault = fmt.Errorf("the store has stopped applying changes: %w", err)
	close(s.stopped)
	s.log.Error("this member is stopping because it cannot apply a change to its state; fix the cause and restart it",
		"error", err)
}

// Close waits for the batch being applied and for snapshots not yet released, ends all watches, and leaves the state
// for the next Open. Close raft first.
func (s *Store) Close() error {
	s.closeOnce.Do(func() {
		close(s.closed)
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		wipeErr := s.wipe(ctx)
		s.applying.Lock()
		defer s.applying.Unlock()
		s.discard = s.discard || wipeErr != nil // the next start then removes the file
		s.closeErr = errors.Join(s.closeState(), s.lock.Close())
	})
	return s.closeErr
}

// closeState writes the marker last: a crash or an error before it only costs the rebuild.
func (s *Store) closeState() error {
	if err := s.db.Sync(); err != nil {
		s.discard = true
		return errors.Join(fmt.Errorf("syncing the state: %w", err), s.db.Close())
	}
	if err := s.db.Close(); err != nil {
		return fmt.Errorf("closing the state: %w", err)
	}
	if s.discard {
		return nil
	}
	return writeMarker(s.dir, s.Level())
}

package state

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/agent/hostclock"
	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/internal/task/retry"
)

const (
	retrySave    = time.Second // after the first failure; then twice as long each time
	MaxRetrySave = time.Minute
	// PostponeFor is how long a workload's first file waits during a burst of new pods. Writing it costs a
	// quarter as much as getting the SVID.
	PostponeFor = 2 * time.Second
)

// StoreConfig configures a Store. All fields are mandatory, but only Restore, Run and Flush need Dir.
type StoreConfig struct {
	Dir   *Dir
	Cache *cache.Cache
	Log   *slog.Logger
	// Trust returns the current bundles (nil: none yet), the name of the configured anchors, and the members.
	Trust func() (t *trust.Bundles, anchor string, members []string)
	// Compromised may be newer than the saved bundle. Nothing that depends on its keys is restored. It may be nil.
	Compromised *distrust.List
	// Own returns the agent's own SVID, or nil.
	Own func() *trust.AgentSVID
	// Busy reports whether many workloads wait for their first SVID. Their files are then written a little later.
	Busy func() bool
	// SawRevision receives the entry revision of each restored SVID, with the sequence of the bundle.
	SawRevision func(revision, sequence uint64)
	// Clock is the node's. It may be nil.
	Clock *hostclock.Clock
}

// Store restores the state directory and keeps it up to date. It retries failed writes, as on a full tmpfs.
type Store struct {
	cfg     StoreConfig
	wake    retry.Signal
	summary atomic.Pointer[unwritten]

	restoredDigests entryDigests // never changed after Restore

	mu                       sync.Mutex // guards the next six fields
	ownChanged, trustChanged bool
	// early lists the files whose SVIDs are not valid yet. They stay, because this node's clock may be corrected.
	early         []string
	position      epoch.Position
	pushed        epoch.Position // the newest that SawPush got
	positionWaits bool           // for positionDue

	// Run owns the rest.
	faults  map[string]failedWrite // by path
	backoff retry.Backoff          // between retries
	again   <-chan time.Time       // nil: there is nothing to retry

	savedPosition epoch.Position
	positionDue   <-chan time.Time // nil: a new revision is written at once
	savedDigests  entryDigests
	savedUses     []byte // what the file of uses holds; nil: unknown

	postponed     []string             // keys of workloads
	postponedUses map[string]time.Time // the latest expiry of their SVIDs, by authority; the file of uses has it too
	resume        <-chan time.Time     // nil: nothing is postponed
}

// NewStore returns a Store. It reads and starts nothing.
func NewStore(cfg StoreConfig) *Store {
	return &Store{cfg: cfg, wake: retry.NewSignal(), backoff: retry.Backoff{Min: retrySave, Max: MaxRetrySave}}
}

// OwnChanged schedules a write of the agent's own SVID.
func (s *Store) OwnChanged() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ownChanged = true
	s.wake.Notify()
}

// TrustChanged schedules a write of the bundles and members.
func (s *Store) TrustChanged() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.trustChanged = true
	s.wake.Notify()
}

// Failures returns how many files could not be written, and one of the errors.
func (s *Store) Failures() (files int, why error) {
	if u := s.summary.Load(); u != nil {
		return u.files, u.why
	}
	return 0, nil
}

// unsaved lists the changes that are not in the state dir yet.
type unsaved struct {
	keys                        map[string]struct{} // of workloads
	own, bundles, uses, digests bool
}

// TakeUnsaved returns what changed since the last call. It asks the cache first, so that a pass that writes an SVID
// also sees a change of the bundles that came before that SVID.
func (s *Store) takeUnsaved() (u unsaved) {
	u.keys, u.uses = s.cfg.Cache.TakeUnsaved()
	s.mu.Lock()
	defer s.mu.Unlock()
	u.own, u.bundles = s.ownChanged, s.trustChanged
	s.ownChanged, s.trustChanged = false, false
	return u
}

func (s *Store) postpone(w *cache.Snapshot) {
	if s.resume == nil {
		s.postponedUses, s.resume = map[string]time.Time{}, time.After(PostponeFor)
	}
	s.postponed = append(s.postponed, w.Key)
	cache.AddUses(s.postponedUses, w.SVIDs)
}

type failedWrite struct {
	err  error
	mark func(*unsaved) // marks the file for another write
}

// unwritten summarizes the faults for other goroutines; nil: there are none.
type unwritten struct {
	files int
	why   error // one of the errors, with its file name; the agent's own files take precedence
}

// Run writes changes until ctx ends.
func (s *Store) Run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-s.wake:
			s.writeChanges(false)
		case <-s.cfg.Cache.Unsaved():
			s.writeChanges(false)
		case <-s.again:
			s.writeChanges(true)
		case <-s.resume:
			s.writeChanges(true)
		case <-s.positionDue:
			s.pausePosition(nil)
			s.writeChanges(false)
		}
	}
}

// Flush writes everything that is pending. It must not be called while Run runs.
func (s *Store) Flush() {
	s.pausePosition(nil)
	s.writeChanges(true)
}

// writeChanges writes the changed files and, with all, the failed and postponed ones. Only one goroutine runs it at a
// time, and it reads the current state, so a later pass always removes the file of a dropped workload.
func (s *Store) writeChanges(all bool) {
	dirty := s.takeUnsaved()
	unsure, postponed := len(s.faults) > 0, len(s.postponed)
	if all {
		for _, f := range s.faults {
			f.mark(&dirty)
		}
		clear(s.faults)
		for _, key := range s.postponed {
			dirty.keys[key] = struct{}{}
		}
	}
	if dirty.bundles { // first: the others mean nothing without it
		if t, anchor, members := s.cfg.Trust(); t != nil {
			data, err := EncodeTrust(t, anchor, members)
			s.saveFile(s.cfg.Dir.TrustPath(), data, err, func(u *unsaved) { u.bundles = true })
		}
	}
	if o := s.cfg.Own(); dirty.own && o != nil {
		data, err := EncodeOwn(o)
		s.saveFile(s.cfg.Dir.OwnPath(), data, err, func(u *unsaved) { u.own = true })
	}
	if (dirty.uses || dirty.bundles) && !unsure {
		s.saveUses()
	}
	crowded := !all && s.cfg.Busy()
	for key := range dirty.keys {
		path, mark := s.cfg.Dir.SVIDPath(key), func(u *unsaved) { u.keys[key] = struct{}{} }
		w, first := s.cfg.Cache.Snapshot(key, s.cfg.Clock.Now())
		if first && crowded {
			s.postpone(w)
			w = nil // a file under that name is a dropped workload's
		}
		if w == nil {
			if !unsure && s.cfg.Cache.TakeUnsavedUses() { // before the file that it takes over from is gone
				s.saveUses()
			}
			s.recordResult(path, removeFile(path), mark)
			continue
		}
		data, err := EncodeWorkload(w)
		s.saveFile(path, data, err, mark)
		dirty.digests = dirty.digests || s.savedDigests.lacksAny(w.SVIDs)
	}
	if dirty.digests {
		s.saveDigests()
	}
	if all {
		s.postponed, s.postponedUses, s.resume = nil, nil, nil
	}
	if (s.cfg.Cache.ForgetChanged() || unsure || len(s.postponed) != postponed) && len(s.faults) == 0 {
		s.saveUses()
	}
	if len(s.faults) > 0 { // a restart must not assume that it knows every SVID in use; see restoreUses
		s.savedUses = nil
		if err := removeFile(s.cfg.Dir.UsesPath()); err != nil {
			s.recordResult(s.cfg.Dir.UsesPath(), err, func(u *unsaved) { u.uses = true })
		}
	}
	s.savePosition()
	s.reportFaults(all)
}

// saveUses writes the file of SVIDs in use. The file's presence asserts that the state is complete, so there is none
// while unknown SVIDs of an earlier process may be live.
func (s *Store) saveUses() {
	before := s.savedUses
	s.savedUses = nil
	if s.cfg.Cache.UsesUnknown(s.cfg.Clock.Now()) {
		s.recordResult(s.cfg.Dir.UsesPath(), removeFile(s.cfg.Dir.UsesPath()), func(u *unsaved) { u.uses = true })
		return
	}
	uses := s.cfg.Cache.DetachedUses(s.cfg.Clock.Now())
	for id, until := range s.postponedUses {
		if until.After(uses[id]) {
			uses[id] = until
		}
	}
	data, err := EncodeUses(uses)
	if err == nil && !bytes.Equal(data, before) {
		err = s.cfg.Dir.Write(s.cfg.Dir.UsesPath(), data, 0o600)
	}
	if err == nil {
		s.savedUses = data
	}
	s.recordResult(s.cfg.Dir.UsesPath(), err, func(u *unsaved) { u.uses = true })
}

// saveFile writes data unless encoding it failed. mark schedules another write.
func (s *Store) saveFile(path string, data []byte, err error, mark func(*unsaved)) {
	if err == nil {
		err = s.cfg.Dir.Write(path, data, 0o600)
	}
	clear(data)
	s.recordResult(path, err, mark)
}

// recordResult notes how the writing or removal of a file ended.
func (s *Store) recordResult(path string, err error, mark func(*unsaved)) {
	if err == nil {
		delete(s.faults, path)
		return
	}
	if s.faults == nil {
		s.faults = map[string]failedWrite{}
	}
	s.faults[path] = failedWrite{fmt.Errorf("saving the agent's state: %w", err), mark}
}

// reportFaults schedules a retry of the failed files and logs the problem once. retried says that this pass was a
// retry.
func (s *Store) reportFaults(retried bool) {
	before := s.summary.Load()
	if len(s.faults) == 0 {
		s.backoff.Reset()
		if s.again = nil; before != nil {
			s.summary.Store(nil)
			s.cfg.Log.Info("the agent can write its state again")
		}
		return
	}
	now := &unwritten{files: len(s.faults)}
	for _, f := range s.faults {
		now.why = f.err
	}
	for _, path := range []string{s.cfg.Dir.UsesPath(), s.cfg.Dir.OwnPath(), s.cfg.Dir.TrustPath()} {
		if f, ok := s.faults[path]; ok {
			now.why = f.err
		}
	}
	s.summary.Store(now)
	if before == nil {
		s.cfg.Log.Error("could not write the agent's state: trying again. Until then, a restart may lose its SVIDs",
			"files", now.files, "error", now.why)
	}
	if retried || s.again == nil {
		s.again = time.After(s.backoff.Next())
	}
}

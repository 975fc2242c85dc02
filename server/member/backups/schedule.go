package backups

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/idle"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/cluster/backup"
)

// Schedule makes backups periodically and on request, and keeps the newest. Each member runs its own schedule.
type Schedule struct {
	at     Location
	member string
	every  time.Duration
	keep   int // scheduled backups of this member
	save   func(context.Context, io.Writer) error
	log    *slog.Logger
	record func(file string, err error) // called after each attempt

	maxCovered      uint64
	risksCredential func(error) bool // may be nil

	now    func() time.Time
	sleep  func(context.Context, time.Duration) bool // reports whether ctx lasted
	jitter func(most time.Duration) time.Duration
	create func(ctx context.Context, name string, replace bool) (File, error) // at.Create, except in tests
	limit  time.Duration                                                      // without progress
	// after limit, until an attempt counts as hung
	grace time.Duration

	mu     sync.Mutex
	since  time.Time // start of the running or hung attempt; zero if there is none
	fault  error     // of the last try
	next   time.Time // of the next try, if the last one failed
	newest dated     // the newest complete backup of either kind; zero if there is none
	// onlyPruning says that the last try stored its backup, so that its fault is about the older ones.
	onlyPruning bool
	// covered is a revision that the newest backup includes, and required one that it should include.
	covered, required uint64
	interrupt         context.CancelFunc // ends the current wait for the next backup; may be nil

	// The rest belongs to resume, and then to the one attempt that may run at a time.
	owner     Owner
	adoptUpTo *uint64                  // the state's revision at the start; nil if it is unknown or not needed
	read      map[string]backup.Header // cached headers by name
}

const (
	// pauseFactor makes the pause between triggered backups a multiple of their duration, so that a script that creates
	// many keys does not keep the member busy with backups.
	pauseFactor = 4
	// A backup holds on to the state as it was at its beginning, and the state's file grows meanwhile.
	minTimeout, maxTimeout = 5 * time.Minute, time.Hour
	hangGrace              = 5 * time.Second
)

// ScheduleConfig configures a Schedule.
type ScheduleConfig struct {
	Location Location
	Member   string // part of each file's name
	Every    time.Duration
	Keep     int                                    // how many scheduled backups of this member stay
	Owner    Owner                                  // says which backups the schedule may delete
	Save     func(context.Context, io.Writer) error // writes one backup
	Record   func(file string, err error)           // called after each attempt
	Log      *slog.Logger
	// MaxCovered limits the revision that an existing backup is taken to include. The backup may be of a history that a
	// recovery or rebuild has discarded, and whose revisions are being used again.
	MaxCovered uint64
	// RisksCredential reports whether repeating the attempt that failed with an error could lock or use up a
	// credential. Such attempts are repeated rarely. It may be nil.
	RisksCredential func(error) bool
}

// NewSchedule returns a schedule that does nothing until Run is called.
func NewSchedule(c ScheduleConfig) *Schedule {
	return &Schedule{
		at: c.Location, member: c.Member, every: c.Every, keep: c.Keep, save: c.Save, record: c.Record, log: c.Log,
		now: time.Now, sleep: retry.Sleep, jitter: func(most time.Duration) time.Duration { return rand.N(most + 1) },
		create: c.Location.Create, limit: max(min(c.Every, maxTimeout), minTimeout), grace: hangGrace,
		maxCovered: c.MaxCovered, risksCredential: c.RisksCredential,
		owner: c.Owner, read: map[string]backup.Header{},
	}
}

// Run makes backups until ctx ends. A failure does not stop the member; it is logged and reported by Health.
func (s *Schedule) Run(ctx context.Context) error {
	wait := s.resume(ctx)
	due := s.now().Add(wait) // of the next scheduled backup, which triggered ones do not postpone
	wait += s.jitter(min(s.every/10, 20*time.Second))
	retries := newRetries(s.every)
	pause := time.Second // names have a resolution of one second
	for tried := uint64(0); s.waitUntilDue(ctx, wait, pause, tried); {
		s.mu.Lock()
		tried = s.required
		s.mu.Unlock()
		at := s.now()
		next := s.backupAt(at, kindScheduled)
		if at.Before(due) {
			next = s.backupAt(at, kindTriggered)
		}
		err := s.attempt(ctx, next)
		if ctx.Err() != nil {
			return nil
		}

		s.mu.Lock()
		stored := s.newest.name == next.name
		s.mu.Unlock()

		now := s.now()
		pause = min(max(pauseFactor*now.Sub(at), time.Second), maxRetry)
		if err == nil || stored {
			// Another backup would not repair a failure to prune, and would only fill the storage.
			retries = newRetries(s.every)
			if next.kind == kindScheduled {
				// Jitter spreads out the backups of members that started together.
				due = now.Add(s.every - s.jitter(s.every/10))
			}
			wait = max(due.Sub(now), 0)
		} else {
			wait = retries.next(errors.Is(err, errMayBeStored) || (s.risksCredential != nil && s.risksCredential(err)))
		}

		s.mu.Lock()
		s.fault, s.onlyPruning, s.next = err, stored, s.now().Add(wait)
		if stored {
			s.covered = max(s.covered, tried)
		}
		s.mu.Unlock()

		s.record(s.at.Path(next.name), err)
		switch {
		case err != nil && stored:
			s.log.Error("old backups could not be removed after a scheduled backup",
				"dir", s.at.Path(""), "error", err, "again_in", wait)
		case err != nil:
			s.log.Error("a scheduled backup failed; earlier backups are kept",
				"dir", s.at.Path(""), "error", err, "again_in", wait)
		}
	}
	return nil
}

// Require triggers a backup, unless the newest one includes the revision. The state must have reached it.
func (s *Schedule) Require(revision uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if revision > max(s.required, s.covered) && s.interrupt != nil {
		s.interrupt()
	}
	s.required = max(s.required, revision)
}

// Covered returns a revision that the newest backup is known to include.
func (s *Schedule) Covered() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.covered
}

// waitUntilDue waits for the delay, or until a backup is required and the pause has passed. tried is the revision that
// was required at the last attempt: if that failed, the retry keeps its delay. It reports whether ctx lasted.
func (s *Schedule) waitUntilDue(ctx context.Context, delay, pause time.Duration, tried uint64) bool {
	waiting, interrupt := context.WithCancel(ctx)
	defer interrupt()
	s.mu.Lock()
	s.interrupt = interrupt
	due := s.required > s.covered && (s.fault == nil || s.required > tried)
	s.mu.Unlock()
	if !due {
		if elapsed := s.sleep(waiting, delay); elapsed || waiting.Err() == nil {
			return elapsed
		}
	}
	return s.sleep(ctx, pause)
}

// resume finds the member's earlier backups, and returns the time until a scheduled one is due. A restart neither skips
// a backup nor adds one. Other files under the member's name do not count, because they may be of another CA.
func (s *Schedule) resume(ctx context.Context) time.Duration {
	ctx, cancel := context.WithTimeout(ctx, s.limit/4)
	defer cancel()
	s.prepareAdoption(ctx)
	s.adopt(ctx)
	own, others, _ := s.listComplete(ctx) // after an error, the first backup is due and reports it
	if len(others) > 0 {
		s.log.Info("backups under this member's name were not made from its data directory, so it never deletes them",
			"count", len(others), "newest", s.at.Path(others[len(others)-1].name))
	}
	if len(own) == 0 {
		return 0
	}

	newest := own[len(own)-1]
	h, _ := HeaderOf(ctx, s.at, newest.name) // an unreadable backup covers nothing
	s.mu.Lock()
	s.newest, s.covered = newest, min(h.Revision, s.maxCovered)
	s.mu.Unlock()

	scheduled := ofKind(own, kindScheduled)
	if len(scheduled) == 0 {
		return 0
	}
	// A backup dated in the future means that a clock was or is wrong.
	due := scheduled[len(scheduled)-1].at.Add(s.every)
	return min(max(due.Sub(s.now()), 0), s.every)
}

// Newest returns the interval between backups and the time of the newest, which is zero if there is none.
func (s *Schedule) Newest() (every time.Duration, at time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.every, s.newest.at
}

func (s *Schedule) newestName() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.newest.name
}

// FindNewest returns the name of the newest backup that the schedule has made or found, or "" if there was none yet.
// It fails if that backup is no longer there.
func (s *Schedule) FindNewest(ctx context.Context) (string, error) {
	before := s.newestName()
	if before == "" {
		return "", nil
	}
	names, err := s.at.list(ctx)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", err
	}

	name := s.newestName() // a backup that was made meanwhile may have replaced the one before
	if name == before && !slices.Contains(names, name) {
		return "", probe.Certain.On(fmt.Errorf("the newest backup, %s, is missing. Check that its volume is mounted, "+
			"and that nothing else deletes backups. If it is lost, restart the member to make a new one",
			s.at.Path(name)))
	}
	return name, nil
}

// Health says why backups are not made as they should be; nil if they are.
func (s *Schedule) Health() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.fault == nil {
		if s.since.IsZero() || s.now().Sub(s.since) < s.limit/4 {
			return nil
		}
		return fmt.Errorf("the scheduled backup is slow. It has been running since %s, and will be aborted if it "+
			"makes no progress for %v",
			s.since.UTC().Format(time.RFC3339), s.limit)
	}

	next := s.next.UTC().Format(time.RFC3339)
	if s.onlyPruning {
		return fmt.Errorf("the last scheduled backup was stored, but old backups could not be removed (the next "+
			"attempt follows the backup at %s): %w", next, s.fault)
	}
	newest := "there is no earlier backup"
	if s.newest.name != "" {
		newest = "the newest backup is from " + s.newest.at.UTC().Format(time.RFC3339)
	}
	return fmt.Errorf("the last scheduled backup failed (%s; the next attempt is at %s): %w", newest, next, s.fault)
}

// attempt makes one backup and gives up if that stalls for limit. A file system can hang for ever, whatever the context
// says, so another goroutine writes the file. When time is up, attempt releases the state even if that goroutine hangs.
func (s *Schedule) attempt(ctx context.Context, b dated) error {
	s.mu.Lock()
	hangs := s.since
	if hangs.IsZero() {
		s.since = b.at
	}
	s.mu.Unlock()
	if !hangs.IsZero() {
		return fmt.Errorf("%w: the backup that started at %s is stuck. Check the file system of %s",
			identity.ErrUnavailable, hangs.UTC().Format(time.RFC3339), s.at.Path(""))
	}
	ctx, cancel := idle.WithTimeout(ctx, s.limit,
		fmt.Errorf("%w: the backup made no progress for %v. Check the storage at %s",
			identity.ErrUnavailable, s.limit, s.at.Path("")))
	defer cancel()
	r, w := io.Pipe()
	stop := context.AfterFunc(ctx, func() { r.CloseWithError(context.Cause(ctx)) })
	defer stop()
	open, done := make(chan struct{}), make(chan error, 1)
	go func() {
		err := s.writeFile(ctx, b, open, r)
		s.mu.Lock()
		s.since = time.Time{}
		s.mu.Unlock()
		done <- err
	}()
	select {
	case <-open:
		w.CloseWithError(s.save(ctx, w)) // nil: it is whole
	case err := <-done:
		return err
	case <-ctx.Done():
	}
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
	}
	t := time.NewTimer(s.grace)
	defer t.Stop()
	select {
	case err := <-done:
		return err
	case <-t.C:
		return fmt.Errorf("%w (the backup's write is stuck and could not be cancelled)", context.Cause(ctx))
	}
}

// writeFile writes content into one backup and then removes surplus backups. It closes open when it is ready to read
// content. After an error all earlier backups are still there.
func (s *Schedule) writeFile(ctx context.Context, b dated, open chan<- struct{}, content *io.PipeReader) (err error) {
	defer func() { content.CloseWithError(err) }()
	ours := func(name string) bool { _, ok := s.parseName(name); return ok }
	if err := s.at.prepare(ctx, ours); err != nil {
		return err
	}
	name := b.name
	f, err := s.create(ctx, name, false)
	if errors.Is(err, identity.ErrExists) {
		return nil // a backup was already made in this second
	}
	if err != nil {
		return err
	}
	defer f.Abort()
	close(open)
	if _, err := io.Copy(idle.Writer(ctx, f), content); err != nil {
		if ctx.Err() != nil {
			err = context.Cause(ctx)
		}
		return fmt.Errorf("writing %s: %w", s.at.Path(name), err)
	}

	// The name is recorded first. A crash then leaves a name without a file, which does no harm, whereas a file without
	// its name would never be deleted.
	s.saveOwned(append(s.owner.Owned.Names, name))
	if err := f.Commit(); err != nil {
		if errors.Is(err, identity.ErrExists) { // somebody else has taken the name meanwhile
			s.saveOwned(s.owner.Owned.Names[:len(s.owner.Owned.Names)-1])
		}
		return s.markIfStored(ctx, name, err)
	}
	h, _ := HeaderOf(ctx, s.at, name) // credentials that may only write leave it empty
	s.mu.Lock()
	s.newest, s.covered = b, max(s.covered, h.Revision)
	s.mu.Unlock()
	s.log.Info("scheduled backup made", "file", s.at.Path(name), "triggered", b.kind == kindTriggered)

	s.adopt(ctx) // if the storage was unavailable at the start
	return s.retain(ctx, b)
}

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
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/backup"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/idle"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/internal/task/retry"
)

// Schedule makes backups periodically and keeps the newest. Each member runs its own schedule.
type Schedule struct {
	at     Location
	member string
	every  time.Duration
	keep   int // complete backups of this member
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
	newest time.Time // of the newest complete backup; zero if there is none
	// onlyPruning says that the last try stored its backup, so that its fault is about the older ones.
	onlyPruning bool
	// covered is a revision that the newest backup includes, and required one that it should include.
	covered, required uint64
	interrupt         context.CancelFunc // ends the current wait for the next backup; may be nil

	read map[string]backup.Header // cached headers by name; only retain uses it
}

const (
	backupTimeFormat = "20060102T150405Z"
	backupSuffix     = ".backup"
	// A backup holds on to the state as it was at its beginning, and the state's file grows meanwhile.
	minTimeout, maxTimeout = 5 * time.Minute, time.Hour
	hangGrace              = 5 * time.Second
)

// ScheduleConfig configures a Schedule.
type ScheduleConfig struct {
	Location Location
	Member   string // part of each file's name
	Every    time.Duration
	Keep     int                                    // how many complete backups of this member stay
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
	}
}

// Run makes backups until ctx ends. A failure does not stop the member; it is logged and reported by Health.
func (s *Schedule) Run(ctx context.Context) error {
	wait := s.firstDelay(ctx)
	retries := newRetries(s.every)
	for tried := uint64(0); s.waitUntilDue(ctx, wait, tried); {
		s.mu.Lock()
		tried = s.required
		s.mu.Unlock()
		at := s.now()
		err := s.attempt(ctx, at)
		if ctx.Err() != nil {
			return nil
		}

		s.mu.Lock()
		stored := s.newest.Equal(at)
		s.mu.Unlock()

		if err == nil || stored {
			// Another backup would not repair a failure to prune, and would only fill the storage.
			retries = newRetries(s.every)
			// Jitter spreads out the backups of members that started together.
			wait = s.every - s.jitter(s.every/10)
		} else {
			wait = retries.next(errors.Is(err, errMayBeStored) || (s.risksCredential != nil && s.risksCredential(err)))
		}

		s.mu.Lock()
		s.fault, s.onlyPruning, s.next = err, stored, s.now().Add(wait)
		if stored {
			s.covered = max(s.covered, tried)
		}
		s.mu.Unlock()

		s.record(s.at.Path(s.name(at)), err)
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

// Require asks for a backup now, unless the newest one includes the revision. The state must have reached it.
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

// waitUntilDue waits for the delay, or until a backup is required. tried is the revision that was required at the last
// attempt: if that failed, the retry keeps its delay. It reports whether ctx lasted.
func (s *Schedule) waitUntilDue(ctx context.Context, delay time.Duration, tried uint64) bool {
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
	return s.sleep(ctx, time.Second) // names have a resolution of one second
}

// firstDelay returns the wait before this run's first backup. A restart neither skips a backup nor adds one.
func (s *Schedule) firstDelay(ctx context.Context) time.Duration {
	ctx, cancel := context.WithTimeout(ctx, s.limit/4)
	defer cancel()
	list, err := s.listComplete(ctx)
	due := s.now()
	if err == nil && len(list) > 0 {
		at := list[len(list)-1].at
		due = at.Add(s.every)
		h, _ := HeaderOf(ctx, s.at, list[len(list)-1].name) // an unreadable backup covers nothing
		s.mu.Lock()
		s.newest, s.covered = at, min(h.Revision, s.maxCovered)
		s.mu.Unlock()
	}
	// A backup dated in the future means that a clock was or is wrong.
	return min(max(due.Sub(s.now()), 0), s.every) + s.jitter(min(s.every/10, 20*time.Second))
}

// Newest returns the interval between backups and the time of the newest, which is zero if there is none.
func (s *Schedule) Newest() (every time.Duration, at time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.every, s.newest
}

// FindNewest returns the name of the newest backup that the schedule has made or found, or "" if there was none yet.
// It fails if that backup is no longer there.
func (s *Schedule) FindNewest(ctx context.Context) (string, error) {
	_, newest := s.Newest()
	if newest.IsZero() {
		return "", nil
	}
	names, err := s.at.list(ctx)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", err
	}

	_, latest := s.Newest() // a backup that was made meanwhile may have replaced the one before
	name := s.name(latest)
	if latest.Equal(newest) && !slices.Contains(names, name) {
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
	if !s.newest.IsZero() {
		newest = "the newest backup is from " + s.newest.UTC().Format(time.RFC3339)
	}
	return fmt.Errorf("the last scheduled backup failed (%s; the next attempt is at %s): %w", newest, next, s.fault)
}

// attempt makes one backup and gives up if that stalls for limit. A file system can hang for ever, whatever the context
// says, so another goroutine writes the file. When time is up, attempt releases the state even if that goroutine hangs.
func (s *Schedule) attempt(ctx context.Context, at time.Time) error {
	s.mu.Lock()
	hangs := s.since
	if hangs.IsZero() {
		s.since = at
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
		err := s.writeFile(ctx, at, open, r)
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
func (s *Schedule) writeFile(
	ctx context.Context, at time.Time, open chan<- struct{}, content *io.PipeReader,
) (err error) {
	defer func() { content.CloseWithError(err) }()
	ours := func(name string) bool { _, ok := s.timeOf(name); return ok }
	if err := s.at.prepare(ctx, ours); err != nil {
		return err
	}
	name := s.name(at)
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
	if err := f.Commit(); err != nil {
		return s.markIfStored(ctx, name, err)
	}
	s.mu.Lock()
	s.newest = at
	s.mu.Unlock()
	s.log.Info("scheduled backup made", "file", s.at.Path(name))
	return s.retain(ctx, name)
}

func (s *Schedule) name(at time.Time) string {
	return "countersign-" + s.member + "-" + at.UTC().Format(backupTimeFormat) + backupSuffix
}

// dated is a complete backup of this member.
type dated struct {
	name string
	at   time.Time
}

// listComplete lists the backups that have their final name, oldest first.
func (s *Schedule) listComplete(ctx context.Context) ([]dated, error) {
	list, err := s.at.list(ctx)
	if err != nil {
		return nil, err
	}
	var out []dated
	for _, name := range list {
		if at, ok := s.timeOf(name); ok {
			out = append(out, dated{name, at})
		}
	}
	slices.SortFunc(out, func(a, b dated) int { return a.at.Compare(b.at) })
	return out, nil
}

// timeOf parses only this member's backup names. The folder may also hold other files and other members' backups.
func (s *Schedule) timeOf(name string) (time.Time, bool) {
	rest, ok := strings.CutPrefix(name, "countersign-"+s.member+"-")
	if !ok {
		return time.Time{}, false
	}
	if rest, ok = strings.CutSuffix(rest, backupSuffix); !ok {
		return time.Time{}, false
	}
	at, err := time.Parse(backupTimeFormat, rest)
	return at, err == nil && s.name(at) == name
}

// retain removes surplus backups. It keeps the newest confirmed backups up to the configured number, and fills the
// remaining room with unconfirmed ones, so these never push out a confirmed one. It always keeps the backup just made.
// It also keeps any backup with a higher revision than that one: the member's folder was then rolled back, as with a
// virtual machine, and the backup may be the only copy of what was lost.
func (s *Schedule) retain(ctx context.Context, made string) error {
	list, err := s.listComplete(ctx)
	if err != nil || len(list) <= s.keep {
		return err
	}
	at, _ := s.timeOf(made)
	headers, err := s.headers(ctx, list)
	if err != nil {
		s.log.Warn("some backups cannot be read, so no old backups were deleted; cleanup is retried after the next "+
			"backup",
			"error", err)
		return nil
	}
	var lost []dated
	kinds := map[bool][]dated{} // confirmed or not, the oldest first
	// All others were made earlier. One with a later date comes from a wrong clock and would never expire, so it counts
	// as the oldest.
	for _, later := range []bool{true, false} {
		for _, t := range list {
			switch h := headers[t.name]; {
			case t.at.After(at) != later:
			// pods have the same names everywhere, and may have the same share
			case h.TrustDomain != "" && h.TrustDomain != headers[made].TrustDomain:
			case h.Revision > headers[made].Revision:
				lost = append(lost, t)
			default:
				kinds[h.Confirmed] = append(kinds[h.Confirmed], t)
			}
		}
	}
	if len(lost) > 0 {
		s.log.Warn("earlier backups have newer data than this member, and are kept until it catches up; check "+
			"whether its data directory was rolled back",
			"newest", s.at.Path(lost[len(lost)-1].name))
	}
	room := max(s.keep-len(kinds[true]), 0)
	if slices.ContainsFunc(kinds[false], func(t dated) bool { return t.name == made }) {
		room = max(room, 1)
	}
	var errs []error
	for _, t := range slices.Concat(allButLast(lost, s.keep), allButLast(kinds[true], s.keep),
		allButLast(kinds[false], room)) {
		if err := s.at.remove(ctx, t.name); err != nil {
			errs = append(errs, fmt.Errorf("removing an old backup: %w", err))
			continue
		}
		s.log.Info("old backup removed", "file", s.at.Path(t.name))
	}
	return errors.Join(errs...)
}

// headers returns the backups' headers by name. It reads each only once, as there may be thousands. An error means that
// a bucket did not answer; it is then unknown which backups are safe to remove.
func (s *Schedule) headers(ctx context.Context, list []dated) (map[string]backup.Header, error) {
	out, known := make(map[string]backup.Header, len(list)), make(map[string]backup.Header, len(list))
	var unavailable error
	for _, t := range list {
		h, ok := s.read[t.name]
		if !ok && unavailable == nil {
			var err error
			h, err = HeaderOf(ctx, s.at, t.name)
			ok = err == nil
			if errors.Is(err, identity.ErrUnavailable) {
				unavailable = err
			}
		}
		if out[t.name] = h; ok {
			known[t.name] = h
		}
	}
	s.read = known
	return out, unavailable
}

// allButLast returns list without its last keep elements.
func allButLast(list []dated, keep int) []dated { return list[:max(len(list)-keep, 0)] }

package databases

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/secrets/databases/internal/renewals"
)

const (
	sweepBatch = 100
	// maxLost bounds the leases that a database keeps only for a warning. They count towards MaxLeases, so a client
	// that loses one login after another could otherwise keep out the workloads of every database.
	maxLost = 1000
	// settleTime lets a session appear that had passed the password check when its login was disabled.
	settleTime = 100 * time.Millisecond
	// reportEvery bounds the writes about a trouble whose text keeps changing, such as by a port number.
	reportEvery = time.Minute
	// definerRetryMost paces the search for a definer's objects, which only a person removes.
	definerRetryMost = 5 * time.Minute
	// checkName is the check that runs Examine.
	checkName = "databases"
)

// sweeper ends the marked leases of one database, so that a dead database holds up no other.
type sweeper struct {
	*Service
	name   string
	work   retry.Signal
	logins retry.Signal // wakes handOver
	swept  retry.Signal // wakes endOrphanedSessions
	stop   context.CancelFunc

	compared atomic.Bool // recoverExtensions has ended

	// These belong to run.
	stuck    map[string]*attempt // by lease ID
	reported time.Duration       // the uptime of the last report about the database
}

// attempt paces the retries for one login. Its times are uptimes.
type attempt struct {
	backoff       retry.Backoff
	due, reported time.Duration
	ending        string // a more severe one is acted on at once
}

func (w *sweeper) run(ctx context.Context) {
	// The task has no log, because report warns less often of an error whose text keeps changing. It has no Wake,
	// because every event would then end the backoff from a database that is down.
	task.Task{
		Name: "end database logins", Subject: "database " + w.name,
		Backoff: retry.Backoff{Min: retryFirst, Max: retryMost},
	}.Run(ctx, func(ctx context.Context, healthy func()) error {
		for {
			next, err := w.sweep(ctx)
			if ctx.Err() != nil {
				return ctx.Err()
			}
			if unrecorded := w.report(ctx, err); unrecorded != nil {
				return errors.Join(err, unrecorded)
			}
			if err != nil {
				return w.markReported(w.name, err)
			}
			healthy()
			retry.SleepOrWake(ctx, next, w.work)
		}
	})
}

// markReported marks a task's error if Examine already reports that the database cannot be used.
func (s *Service) markReported(name string, err error) error {
	if d, ok := s.cfg.State.Database(name); ok && err != nil {
		stuck := func(l *secret.Lease) bool { return s.trouble(l) != "" }
		if d.Restored || slices.ContainsFunc(s.cfg.State.Leases(name), stuck) {
			return task.Reported(checkName, err)
		}
	}
	return err
}

// sweep ends a batch of logins, and returns when the next is due. An error is about the database as a whole.
func (w *sweeper) sweep(ctx context.Context) (next time.Duration, _ error) {
	d, known := w.cfg.State.Database(w.name)
	if known && d.Restored {
		return never, nil
	}
	all := w.cfg.State.Leases(w.name)
	if len(all) == 0 && known && d.Deleting {
		return never, w.forget(ctx, w.name)
	}
	keptFor, err := w.deleteDropped(ctx, all)
	if err != nil {
		return 0, err
	}
	all = slices.DeleteFunc(all, func(l *secret.Lease) bool { return l.Dropped })
	due, next := w.choose(all)
	if len(due) == 0 {
		return min(next, keptFor), nil
	}
	if !known { // it was abandoned, or deleted before these logins could be made
		for _, l := range due {
			if err := w.cfg.State.DeleteLease(ctx, l.Key()); unlessGone(err) != nil {
				return 0, err
			}
		}
		return 0, nil
	}
	c, err := w.load(w.name)
	if err != nil {
		return 0, err
	}
	session, err := w.open(ctx, c)
	if errors.Is(err, dblogin.ErrTurnedAway) {
		w.shutFromOutside(ctx, *c, all)
	}
	if err != nil {
		return 0, failedToConnect(w.name, err)
	}
	defer session.Close()
	// Disabling is the urgent part, so no drop comes before the last of it. After a failure the session may be broken,
	// so the rest waits for the next.
	for i, l := range due {
		if err := shut(ctx, session, l, c.Engine); err != nil {
			w.postpone(ctx, l, err.Error(), retryMost)
			if i == 0 {
				return 0, nil
			}
			due = due[:i]
			break
		}
	}
	retry.Sleep(ctx, settleTime)
	defer w.swept.Notify()
	return 0, w.dropAll(ctx, session, due, c.Engine)
}

// deleteDropped deletes the leases that were kept for a warning which is now over, and returns when the next one is.
func (w *sweeper) deleteDropped(ctx context.Context, all []*secret.Lease) (next time.Duration, _ error) {
	next, now := never, w.cfg.Now()
	for _, l := range all {
		switch {
		case !l.Dropped:
		case isWorthKeeping(l, now):
			next = min(next, l.ExpiresAt.Add(renewals.LossTime).Sub(now))
		default:
			if err := w.cfg.State.DeleteLease(ctx, l.Key()); unlessGone(err) != nil {
				return 0, err
			}
			next = 0 // the database itself may now be ready to be forgotten
		}
	}
	return next, nil
}

// closeLease deletes the lease of a login that has been dropped. lost is the same lease from unextended, or nil. If
// there is one, it is stored instead.
func (w *sweeper) closeLease(ctx context.Context, l, lost *secret.Lease) error {
	if lost == nil {
		return unlessGone(w.cfg.State.DeleteLease(ctx, l.Key()))
	}

	lost.Dropped, lost.Trouble = true, ""
	_, err := w.cfg.State.PutLease(ctx, *lost)
	if errors.Is(err, identity.ErrPrecondition) { // it has changed meanwhile, so the next sweep has it again
		return nil
	}
	return unlessGone(err)
}

// shutFromOutside shuts the marked logins of a database that turns the management account away. Those logins may be the
// cause, by using all of its connections or by changing its settings. Only their drop needs the database itself, so the
// sweep still counts as failed, and reports and repeats whatever fails here.
func (w *sweeper) shutFromOutside(ctx context.Context, c settings, leases []*secret.Lease) {
	c.Database = dblogin.MaintenanceDatabase
	session, err := w.open(ctx, &c)
	if err != nil {
		return
	}
	defer session.Close()
	for _, l := range leases {
		if l.Ending != "" {
			_ = shut(ctx, session, l, c.Engine)
		}
	}
}

// shut locks a login and ends its sessions.
func shut(ctx context.Context, session Session, l *secret.Lease, engine string) error {
	switch {
	case l.Waits() && engine == dblogin.PostgreSQL: // elsewhere a restored snapshot could unlock it for good
		return nil
	case keepsRights(l, engine):
		return session.LockOut(ctx, l.ID)
	}
	return session.Disable(ctx, l.ID)
}

// dropAll drops logins that are shut, except those that must wait for their objects.
func (w *sweeper) dropAll(ctx context.Context, session Session, due []*secret.Lease, engine string) error {
	longestPause := definerRetryMost
	if engine == dblogin.PostgreSQL {
		longestPause = retryMost
	}
	var lost map[string]*secret.Lease
	if kept := len(w.cfg.State.Leases(w.name)) - len(w.Service.logins(w.name)); kept < maxLost {
		lost = w.unextendedByID(w.name)
	}
	for _, l := range due {
		var waitsFor string
		var err error
		if severityOf(l.Ending) == deleted {
			err = session.Drop(ctx, l.ID)
		} else {
			waitsFor, err = session.Retire(ctx, l.ID, keepsRights(l, engine))
		}
		if err != nil {
			w.postpone(ctx, l, err.Error(), retryMost)
			return nil
		}
		if waitsFor == "" {
			if err := w.closeLease(ctx, l, lost[l.ID]); err != nil {
				return err
			}
			w.noteEnd(l)
			continue
		}
		if !l.Waits() {
			w.noteEnd(l, audit.Detail{Key: "waits", Value: waitsFor})
		}
		w.postpone(ctx, l, secret.LeaseWaits+waitsFor, longestPause)
		if len(w.work) > 0 { // it may be a withdrawal, which must not queue behind the waiting logins
			return nil
		}
	}
	return nil
}

func (w *sweeper) noteEnd(l *secret.Lease, more ...audit.Detail) {
	details := audit.Details{{Key: "username", Value: dblogin.Username(l.ID)}, {Key: "why", Value: l.Ending}}
	w.cfg.Note("", audit.Event{
		Action: audit.LoginEnd, Outcome: audit.OK, Who: audit.Who{Kind: "self"},
		Subjects: []string{secret.DatabasePrefix + w.name, l.Identity}, Details: append(details, more...),
	})
}

// choose returns the marked leases that are due, with those first that have not failed yet.
func (w *sweeper) choose(all []*secret.Lease) (due []*secret.Lease, next time.Duration) {
	var again []*secret.Lease
	stuck, now, next := map[string]*attempt{}, w.cfg.Clock.Uptime(), never
	for _, l := range all {
		switch a := w.stuck[l.ID]; {
		case l.Ending == "":
		case a == nil && l.Waits(): // an earlier leader has shut it
			again = append(again, l)
		case a == nil || a.ending != l.Ending:
			due = append(due, l)
		case a.due <= now:
			stuck[l.ID], again = a, append(again, l)
		default:
			stuck[l.ID], next = a, min(next, a.due-now)
		}
	}
	w.stuck, due = stuck, append(due, again...)
	return due[:min(len(due), sweepBatch)], next
}

// postpone schedules another attempt, and puts the reason on record for the operator.
func (w *sweeper) postpone(ctx context.Context, l *secret.Lease, trouble string, longestPause time.Duration) {
	a, now := w.stuck[l.ID], w.cfg.Clock.Uptime()
	if a == nil {
		a = &attempt{backoff: retry.Backoff{Min: retryFirst}, ending: l.Ending}
		w.stuck[l.ID] = a
	}
	a.backoff.Max = longestPause
	a.due = now + a.backoff.Next()
	noted := *l
	noted.Trouble = trouble
	justReported := l.Trouble != "" && l.Waits() == noted.Waits() && now-a.reported < reportEvery
	if ctx.Err() != nil || l.Trouble == trouble || justReported {
		return
	}
	if !noted.Waits() {
		w.cfg.Log.Warn("cannot drop a database login, which may still work; retrying",
			"database", w.name, "error", trouble)
	}
	a.reported = now
	_, _ = w.cfg.State.PutLease(ctx, noted) // the next attempt repeats it
}

// report puts on record why the database cannot be swept, or that it can again.
func (w *sweeper) report(ctx context.Context, cause error) error {
	d, ok := w.cfg.State.Database(w.name)
	text, now := "", w.cfg.Clock.Uptime()
	if cause != nil {
		text = checks.Reason(cause)
	}
	if !ok || d.Trouble == text || (d.Trouble != "" && text != "" && now-w.reported < reportEvery) {
		return nil
	}
	if cause != nil {
		w.cfg.Log.Warn("cannot drop database logins, which may still work; retrying",
			"database", w.name, "error", cause)
	}
	noted := *d
	noted.Trouble, w.reported = text, now
	_, err := w.cfg.State.PutDatabase(ctx, noted)
	return err
}

// forget removes the settings before the record, so that a crash leaves something to see and to delete again.
func (s *Service) forget(ctx context.Context, name string) error {
	if err := unlessGone(s.cfg.Secrets.DeleteInternal(ctx, secret.DatabasePrefix+name, "")); err != nil {
		return err
	}
	return unlessGone(s.cfg.State.DeleteDatabase(ctx, name))
}

func unlessGone(err error) error {
	if errors.Is(err, identity.ErrNotFound) {
		return nil
	}
	return err
}

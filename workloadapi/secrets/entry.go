package secrets

import (
	"cmp"
	"time"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/internal/task/retry"
)

type entryKey struct {
	workload, name string
	private        uint64 // 0: all callers of the workload share the entry; see logins.go
}

// entry is what one workload has of one name. Store.mu guards all but the first three fields.
type entry struct {
	entryKey
	account *account
	reading chan struct{} // held during a read, so that answers apply in order and one lease is made at a time

	content
	demand
	grant grant
	reads schedule
	doubt *time.Timer // calls Store.checkHeld unless a read is answered first; nil: no answer is awaited
	job   bool        // the login was made for one job
	timer *time.Timer // calls Store.settle

	revision   uint64                        // of the last answer
	copyStates map[string]secretv1.CopyState // of the last answer, by the versions' IDs; see copies.go
	failure    error                         // why the last read got no answer
}

// phase is the state of an entry, on which Store.settle acts. A followed entry goes round this cycle:
//
//	due -> busy -> current or backingOff -> due
//
// When its last caller has left and its last read has ended, the entry is cached or obsolete.
type phase int

const (
	phaseDue        phase = iota // A read for the followers must start now.
	phaseBusy                    // That read is under way, or the only callers are Gets, which do their own reads.
	phaseCurrent                 // The last answer stands until a change, the refresh time or the expiry.
	phaseBackingOff              // The followers need a read, but the pause after the last one is not over.
	phaseCached                  // Nobody uses the entry, but a later caller may need its value or lease.
	phaseObsolete                // Nobody uses the entry, and it has nothing for a later caller.
)

// phase is computed and not stored, because time alone can change it.
func (e *entry) phase() phase {
	reusable := e.secret != nil && !e.idleEnd.Passed() && (e.private == 0 || e.job)
	switch {
	case e.idle() && reusable:
		return phaseCached
	case e.idle():
		return phaseObsolete
	case e.reads.running || len(e.followers) == 0:
		return phaseBusy
	case !e.reads.stale && !e.refresh.Passed():
		return phaseCurrent
	case e.reads.pauseLeft() > 0:
		return phaseBackingOff
	default:
		return phaseDue
	}
}

func (e *entry) idle() bool { return len(e.followers) == 0 && e.gets == 0 && !e.reads.running }

// usableBy reports whether a caller can settle for the held value when a member is slow. A login that is due for
// replacement does not count, because it may expire before the caller has finished with it.
func (e *entry) usableBy(c caller) bool {
	due := isLogin(e.name) && e.refresh.Passed()
	return len(e.secret.GetValue()) > 0 && !due && !e.expires.Passed() && !e.grant.lostIdentity(c) &&
		!At(c.until).Passed()
}

// content is a secret with its deadlines, or the reason why there is none. Before the first answer it has neither.
type content struct {
	secret           *secretv1.Secret // never modified; nil: none
	expires, refresh Deadline
	withdrawn        error // why the workload must not use the name

	claimed  string // the lease that the followers have from an earlier stream, until a member has answered
	previous string // the lease that the login has replaced
}

// lease returns the ID of what the workload has, or "".
func (c *content) lease() string { return cmp.Or(c.secret.GetId(), c.claimed) }

// replace is only for Store.set, which also charges the account and wakes the followers.
func (c *content) replace(secret *secretv1.Secret, withdrawn error) {
	if old := c.lease(); old != "" && old != secret.GetId() {
		c.previous = old
	}
	c.secret, c.withdrawn, c.claimed = secret, withdrawn, ""
	if secret == nil {
		c.expires, c.refresh = Deadline{}, Deadline{}
	}
}

// extendDeadlines takes the new times of a login that was already held.
func (c *content) extendDeadlines() {
	c.expires = c.expires.shifted(api.TimeFromWire(c.secret.ExpiresAt))
	c.refresh = c.refresh.shifted(api.TimeFromWire(c.secret.RefreshAt))
}

// setDeadlines takes the secret's times. isNew says that a member has sent the value, and not just confirmed it.
func (c *content) setDeadlines(svidStart time.Time, isNew bool) {
	expires, refresh := api.TimeFromWire(c.secret.ExpiresAt), api.TimeFromWire(c.secret.RefreshAt)
	made := api.TimeFromWire(c.secret.CreatedAt)
	past := made
	if svidStart.After(past) { // a secret may be months old
		past = svidStart
	}
	c.expires, c.refresh = c.expires.moved(expires, past), c.refresh.moved(refresh, past)
	if isNew && !made.IsZero() {
		// A clock that is behind must not make it last longer than its whole life.
		c.expires, c.refresh = c.expires.within(expires.Sub(made)), c.refresh.within(refresh.Sub(made))
	}
}

// demand says who uses an entry, or when it was last used.
type demand struct {
	followers map[*follower]struct{}
	gets      int // under way
	used      time.Time
	idleEnd   Deadline // without followers, the entry ends with the SVID of its last caller
}

func (d *demand) touch(c caller) { d.used, d.idleEnd = time.Now(), At(c.until) }

func (d *demand) wake() {
	for f := range d.followers {
		f.wake.Notify()
	}
}

// schedule says when an entry is read for its followers.
type schedule struct {
	stale        bool     // the last answer may be out of date
	running      bool     // Store.readFor is under way
	begun, ended uint64   // the numbers of the last reads that began and ended, including those of Gets
	lostIDs      []string // that a follower has lost since the last read began
	notBefore    time.Time
	backoff      retry.Backoff
}

// request asks for a read after the current pause, if there is one.
func (s *schedule) request() { s.stale = true }

// requestNow asks for a read, and ends the pause.
func (s *schedule) requestNow() { s.stale, s.notBefore = true, time.Time{} }

func (s *schedule) endPause() { s.notBefore = time.Time{} }

func (s *schedule) pauseLeft() time.Duration { return time.Until(s.notBefore) }

// begin takes up the requests so far. One that comes during the read causes another read.
func (s *schedule) begin() {
	s.stale, s.lostIDs = false, nil
	s.begun++
}

// end completes a read. If the read must be repeated, that happens after a pause, which grows each time.
func (s *schedule) end(repeat bool) {
	s.ended = s.begun
	if repeat {
		s.stale, s.notBefore = true, time.Now().Add(retry.Jitter(s.backoff.Next()))
		return
	}
	s.endPause()
	s.backoff.Reset()
}

// Package renewals records what became of the workloads' requests to create, extend and replace database logins. A
// probe can only try what is known to go wrong, whereas the outcome of real requests covers every cause.
//
// Failures are kept in the memory of the member that saw them, because the cause may be that it cannot write. A success
// at any member shows in the replicated leases, and ends the report here too. The leases of Vault
// clients also store why they are not extended (clients.go).
package renewals

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

const (
	// grace is how long requests must keep failing before they are reported. A login that expires soon gets less.
	grace = 30 * time.Second
	// quietTime ends the report of a failure that nobody has repeated. It outlasts the restart delay of a pod.
	quietTime = 10 * time.Minute
)

// Tracker is safe for concurrent use.
type Tracker struct {
	state  state.Reader
	now    func() time.Time
	stored func() []*secret.Lease

	mu         sync.Mutex                    // guards what follows
	failures   map[string]map[string]failure // by database and lease ID; requests without a lease share the empty ID
	uncompared map[string]uncompared         // by database
	unstored   map[string]*secret.Lease      // by the lease's key
	prunedAt   time.Time
}

// failure is a series of failed requests.
type failure struct {
	first, last time.Time
	expiresAt   time.Time // of the lease, if there is one
	reason      string
	renewOnly   bool // of the lease
}

// uncompared is the last extension in a database, if it was granted without a complete comparison.
type uncompared struct {
	lease  *secret.Lease
	reason string
}

// New starts nothing. stored returns the Vault clients' leases that are not extended, or whose logins were lost for
// that reason within LossTime. Each MUST have a Refusal or a Failure.
func New(st state.Reader, now func() time.Time, stored func() []*secret.Lease) *Tracker {
	return &Tracker{
		state: st, now: now, stored: stored,
		failures: map[string]map[string]failure{}, uncompared: map[string]uncompared{},
		unstored: map[string]*secret.Lease{},
	}
}

// Record notes the outcome of a request. held is the workload's lease before the request, or nil.
func (t *Tracker) Record(database string, held *secret.Lease, err error) {
	if _, ok := t.state.Database(database); !ok { // the caller chooses the name
		return
	}
	if held == nil {
		held = &secret.Lease{}
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	now := t.now()
	if now.Sub(t.prunedAt).Abs() >= time.Second { // a burst of requests must not read all leases each time
		t.prune(now)
	}
	if err == nil {
		delete(t.failures[database], held.ID)
		return
	}

	if t.failures[database] == nil {
		t.failures[database] = map[string]failure{}
	}
	f, ok := t.failures[database][held.ID]
	if !ok {
		f.first = now
	}
	f.last, f.expiresAt, f.reason = now, held.ExpiresAt, checks.Reason(err)
	f.renewOnly = held.RenewOnly
	t.failures[database][held.ID] = f
}

// RecordComparison notes why an extended lease's login could not be fully compared with a new one, or that it was.
func (t *Tracker) RecordComparison(extended *secret.Lease, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if err == nil {
		delete(t.uncompared, extended.Database)
	} else {
		t.uncompared[extended.Database] = uncompared{extended, err.Error()}
	}
}

// prune forgets what the leases show to be over.
func (t *Tracker) prune(now time.Time) {
	t.prunedAt = now
	for database, failures := range t.failures {
		t.pruneFailures(database, now)
		if d, ok := t.state.Database(database); !ok || d.Deleting || len(failures) == 0 {
			delete(t.failures, database)
		}
	}
	maps.DeleteFunc(t.uncompared, func(database string, u uncompared) bool {
		l, ok := t.state.Lease(database, u.lease.ID)
		return !ok || l.Revision > u.lease.Revision
	})
	t.pruneUnstored(now)
}

func (t *Tracker) pruneFailures(database string, now time.Time) {
	var lastCreated time.Time
	replaced := map[string]bool{}
	for _, l := range t.state.Leases(database) {
		if !l.Made {
			continue
		}
		if l.Replaces != "" {
			replaced[l.Replaces] = true
		}
		lastCreated = times.Later(lastCreated, l.CreatedAt)
	}

	maps.DeleteFunc(t.failures[database], func(id string, f failure) bool {
		l, ok := t.state.Lease(database, id)
		switch {
		case replaced[id], ok && l.ExpiresAt.After(f.expiresAt):
			return true
		case now.Before(f.expiresAt):
			return !ok || l.Ending != "" // it was revoked
		case f.renewOnly: // examineClients reports the loss
			return true
		}
		// The workload has no login now. The report must not fall silent just when the harm is done.
		return lastCreated.After(f.last) || min(now.Sub(f.last), now.Sub(f.expiresAt)) > quietTime
	})
}

// lasting sums up a database's recent failures, and reports whether they have gone on for too long. It judges them
// together, because a single Vault client repeats its request only after many minutes.
func (t *Tracker) lasting(database string, now time.Time) (sum failure, _ bool) {
	lastSuccess, anyOverdue := t.lastSuccess(database), false
	for _, f := range t.failures[database] {
		overdue := f.isOverdue(now) && !lastSuccess.After(f.last)
		if !overdue && now.Sub(f.last) > quietTime {
			continue
		}

		anyOverdue = anyOverdue || overdue
		sum.first = times.EarlierNonZero(sum.first, f.first)
		sum.expiresAt = times.EarlierNonZero(sum.expiresAt, f.expiresAt)
		if f.last.After(sum.last) {
			sum.last, sum.reason = f.last, f.reason
		}
	}

	allowed := grace
	if !sum.expiresAt.IsZero() {
		allowed = min(grace, max(0, sum.expiresAt.Sub(sum.first)/4))
	}
	return sum, anyOverdue || sum.last.Sub(sum.first) > allowed
}

// isOverdue reports whether the login has used half of the time that it had left at the first failure. Its holder may
// try again too late, at another member, or never.
func (f failure) isOverdue(now time.Time) bool {
	return !f.expiresAt.IsZero() && now.Sub(f.first) > f.expiresAt.Sub(now)
}

// lastSuccess returns when any member last created or extended one of the database's logins.
func (t *Tracker) lastSuccess(database string) (last time.Time) {
	for _, l := range t.state.Leases(database) {
		if l.Made {
			last = slices.MaxFunc([]time.Time{last, l.CreatedAt, l.ExtendedAt}, time.Time.Compare)
		}
	}
	return last
}

// CountFailing returns the number of databases in which requests keep failing, or in which a Vault client has lost its
// login or is about to.
func (t *Tracker) CountFailing() int {
	clients := append(t.stored(), t.unstoredLeases()...)

	t.mu.Lock()
	defer t.mu.Unlock()
	now := t.now()
	t.prune(now)

	databases := map[string]bool{}
	for database := range t.failures {
		if _, failing := t.lasting(database, now); failing {
			databases[database] = true
		}
	}
	for _, l := range clients {
		if isUrgent(l, now) {
			databases[l.Database] = true
		}
	}
	return len(databases)
}

// Examine reports what only this member knows: failing requests, logins that were extended without a complete
// comparison, and the Vault clients whose leases could not be written.
func (t *Tracker) Examine(ctx context.Context, x *checks.Report) {
	t.examineFailures(ctx, x)
	t.examineClients(ctx, x, t.unstoredLeases())
}

func subject(database string) any { return checks.Secret(secret.DatabasePrefix + database) }

func (t *Tracker) examineFailures(ctx context.Context, x *checks.Report) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := t.now()
	t.prune(now)

	for database := range checks.Each(ctx, x, slices.Sorted(maps.Keys(t.failures)), subject) {
		if sum, failing := t.lasting(database, now); failing {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.Database(database),
				Problem:  sum.describe(now),
				Remedy: "fix the cause now, because a program loses the database when its login expires. " +
					"Agents retry by themselves. The list of leases shows when each login expires",
				Command: "countersign database leases " + database,
			})
		}
	}
	for database := range checks.Each(ctx, x, slices.Sorted(maps.Keys(t.uncompared)), subject) {
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Database(database),
			Problem:  "a login was extended, although " + t.uncompared[database].reason,
			Remedy: "fix the cause, so that changes to the group reach running programs. The next extension " +
				"compares again",
		})
	}
}

func (f failure) describe(now time.Time) string {
	if f.expiresAt.IsZero() {
		return "creating logins keeps failing. The last error was: " + f.reason
	}

	harm := "A login has already expired"
	if now.Before(f.expiresAt) {
		harm = "The first login expires in " + prose.Duration(f.expiresAt.Sub(now))
	}
	return fmt.Sprintf("extending or replacing the logins of running workloads keeps failing. %s. The last error "+
		"was: %s", harm, f.reason)
}

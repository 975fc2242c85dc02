package renewals

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/internal/checks/finding"
	"countersign.io/countersign/internal/checks/place"
	"countersign.io/countersign/internal/secrets/dblogin"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secret"
	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/internal/checks"
)

// An agent replaces a login that is out of date, but many Vault clients can only renew the one that they have. Such a
// renewal either copies the group's settings, which open sessions do not notice, or is refused. A refusal is not like a
// failure: it will not pass by itself, and the success of other clients says nothing about it. So check reports the
// first one at once.

// sessionsTime bounds how long dead databases hold up a check or the metrics.
const sessionsTime = 2 * time.Second

// Sessions asks a database when the oldest open session of each login began, by lease ID and the database's clock. It
// MUST omit the logins without a session.
type Sessions func(ctx context.Context, database string) (map[string]time.Time, error)

// refusal is a series of refused renewals of one lease.
type refusal struct {
	failure
	lease    *secret.Lease
	replaced bool // set only by standingRefusals
	// stillUsed says that the login had an open session in spite of a new login, when the database was last asked
	// before the expiry. The expiry ends the sessions, so their absence means nothing afterwards.
	stillUsed bool
}

// harms reports whether a client seems to depend on the login. The new login may be another instance's, since instances
// can share a SPIFFE ID, or its client may not have passed it to the connection pool.
func (r refusal) harms() bool { return !r.replaced || r.stillUsed }

// settingsCopy is the last time that a login got its group's settings.
type settingsCopy struct {
	lease                *secret.Lease
	byMember, byDatabase time.Time // that time by each of the two clocks
}

// RecordRefusal notes that a Vault client's lease was not extended, and how its login differs from a new one.
func (t *Tracker) RecordRefusal(l *secret.Lease, difference string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := t.now()

	r, ok := t.refusals[l.Key()]
	if !ok || l.ExpiresAt.After(r.expiresAt) {
		r.first, r.stillUsed = now, false
	}
	r.lease, r.last, r.expiresAt, r.reason = l, now, l.ExpiresAt, difference
	t.refusals[l.Key()] = r
}

// RecordCopy notes that a Vault client's login got the group's settings at this time of the database's clock.
func (t *Tracker) RecordCopy(l *secret.Lease, copiedAt time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.copies[l.Key()] = settingsCopy{lease: l, byMember: t.now(), byDatabase: copiedAt}
}

// Warning returns what to tell the Vault client about the last extension of its lease, or "".
func (t *Tracker) Warning(l *secret.Lease) string {
	t.mu.Lock()
	defer t.mu.Unlock()
	if c, ok := t.copies[l.Key()]; !ok || c.byMember.Before(l.ExtendedAt) {
		return ""
	}
	return "this login's settings differed from those of its database group, and were replaced with the group's. " +
		"Open sessions keep the old settings until they reconnect"
}

func (t *Tracker) pruneOutdated(now time.Time) {
	maps.DeleteFunc(t.copies, func(_ string, c settingsCopy) bool {
		l, ok := t.state.Lease(c.lease.Database, c.lease.ID)
		return !ok || l.Ending != ""
	})

	maps.DeleteFunc(t.refusals, func(_ string, r refusal) bool {
		d, inUse := t.state.Database(r.lease.Database)
		l, ok := t.state.Lease(r.lease.Database, r.lease.ID)
		switch {
		case !inUse, d.Deleting, ok && l.ExpiresAt.After(r.expiresAt):
			return true
		case now.Before(r.expiresAt):
			return !ok || l.Ending != "" // it was revoked
		}
		return now.Sub(r.expiresAt) > quietTime // the report must not fall silent just when the harm is done
	})
}

// standingRefusals returns the refusals in the order of their expiry, and marks those whose client seems to have a new
// login. A Vault client does not say which lease it replaces, so each new login of a SPIFFE ID stands for one refusal.
func (t *Tracker) standingRefusals() []refusal {
	if len(t.refusals) == 0 {
		return nil
	}

	type holder struct{ database, id string }
	created := map[holder][]time.Time{}
	for _, l := range t.state.Leases("") {
		if l.Made && l.Ending == "" && l.Replaces == "" {
			h := holder{l.Database, l.Identity}
			created[h] = append(created[h], l.CreatedAt)
		}
	}
	for _, times := range created {
		slices.SortFunc(times, time.Time.Compare)
	}

	all := slices.SortedFunc(maps.Values(t.refusals), func(a, b refusal) int {
		return cmp.Or(a.expiresAt.Compare(b.expiresAt), cmp.Compare(a.lease.ID, b.lease.ID))
	})
	for i, r := range all {
		h := holder{r.lease.Database, r.lease.Identity}
		// A client that goes on renewing has not switched, so only a login after the last refusal counts.
		if next := slices.IndexFunc(created[h], r.last.Before); next >= 0 {
			created[h] = slices.Delete(created[h], next, next+1)
			all[i].replaced = true
		}
	}
	return all
}

// outdatedLogins is what a check has to look into in one database.
type outdatedLogins struct {
	refusals []refusal
	copies   []settingsCopy
}

func (t *Tracker) outdatedByDatabase() map[string]outdatedLogins {
	t.mu.Lock()
	defer t.mu.Unlock()

	all := map[string]outdatedLogins{}
	for _, r := range t.standingRefusals() {
		o := all[r.lease.Database]
		o.refusals = append(o.refusals, r)
		all[r.lease.Database] = o
	}
	for _, key := range slices.Sorted(maps.Keys(t.copies)) {
		c := t.copies[key]
		o := all[c.lease.Database]
		o.copies = append(o.copies, c)
		all[c.lease.Database] = o
	}
	return all
}

// examineOutdated lets the open sessions decide whether a warning is over. If a database does not answer, its warnings
// stay.
func (t *Tracker) examineOutdated(ctx context.Context, x *checkup.Report) {
	briefly, cancel := context.WithTimeout(ctx, sessionsTime)
	defer cancel()

	all := t.outdatedByDatabase()
	for database := range checks.Each(ctx, x, slices.Sorted(maps.Keys(all)), subject) {
		o := all[database]
		if oldest, err := t.sessions(briefly, database); err == nil {
			o = t.stillInUse(o, oldest)
		}

		if len(o.refusals) > 0 {
			x.Put(describeRefusals(database, o.refusals, t.now()))
		}
		if len(o.copies) > 0 {
			x.Put(describeCopies(database, o.copies))
		}
	}
}

// examineReplaced asks the databases about the refused logins whose open sessions decide whether the alert fires.
func (t *Tracker) examineReplaced() {
	ctx, cancel := context.WithTimeout(context.Background(), sessionsTime)
	defer cancel()

	now := t.now()
	inDoubt := func(r refusal) bool { return r.replaced && r.isOverdue(now) && now.Before(r.expiresAt) }
	for database, o := range t.outdatedByDatabase() {
		if !slices.ContainsFunc(o.refusals, inDoubt) {
			continue
		}
		if oldest, err := t.sessions(ctx, database); err == nil {
			t.stillInUse(o, oldest)
		}
	}
}

// stillInUse leaves out the logins whose old sessions have closed, and forgets their copies. It also notes which of the
// refused logins are still used.
func (t *Tracker) stillInUse(o outdatedLogins, oldest map[string]time.Time) (left outdatedLogins) {
	t.mu.Lock()
	defer t.mu.Unlock()

	for _, r := range o.refusals {
		_, connected := oldest[r.lease.ID]
		if stored, ok := t.refusals[r.lease.Key()]; ok && t.now().Before(r.expiresAt) {
			r.stillUsed = r.replaced && connected
			stored.stillUsed = r.stillUsed
			t.refusals[r.lease.Key()] = stored
		}
		if connected || r.harms() {
			left.refusals = append(left.refusals, r)
		}
	}

	for _, c := range o.copies {
		began, connected := oldest[c.lease.ID]
		if connected && began.Before(c.byDatabase) {
			left.copies = append(left.copies, c)
		} else if t.copies[c.lease.Key()] == c { // there has been no later copy
			delete(t.copies, c.lease.Key())
		}
	}
	return left
}

func describeRefusals(database string, refusals []refusal, now time.Time) finding.Finding {
	first := refusals[0]
	harm := "has already expired"
	if now.Before(first.expiresAt) {
		harm = "expires in " + prose.Duration(first.expiresAt.Sub(now))
	}

	return finding.Finding{
		Severity: checkup.Warning,
		Subject:  place.Database(database),
		Problem: fmt.Sprintf("%s out of date and cannot be extended. The login %s of %s %s, and was not extended "+
			"because %s", prose.Count(len(refusals), "login of a Vault client is", "logins of Vault clients are"),
			dblogin.Username(first.lease.ID), first.lease.Identity, harm, first.reason),
		Remedy: "undo the change before their next renewal, or restart those clients so that they get new logins. " +
			"Before a restart, fix any other finding on this database, because it may prevent new logins. The list " +
			"of leases shows when each login expires",
		Command: "countersign database leases " + database,
	}
}

func describeCopies(database string, copies []settingsCopy) finding.Finding {
	first := copies[0].lease
	return finding.Finding{
		Severity: checkup.Warning,
		Subject:  place.Database(database),
		Problem: fmt.Sprintf("the group's new settings were copied to %s, but open sessions keep the old ones. This "+
			"includes the login %s of %s",
			prose.Count(len(copies), "login of a Vault client", "logins of Vault clients"),
			dblogin.Username(first.ID), first.Identity),
		Remedy: "wait until those clients have reopened their connections, or restart them. Their logins are " +
			"extended as usual",
	}
}

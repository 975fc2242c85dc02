package renewals

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// An agent replaces a login that is not extended, but many Vault clients can only renew the one that they have. So
// their leases say why they are not extended, and this file turns that into findings.
//
// A new login ends no finding, not even one for the same SPIFFE ID. It may be another instance's, and Spring Cloud
// Vault reads a new login without passing it to the connection pool.

// LossTime is how long after its expiry the loss of a Vault client's login is reported. Nothing shows that
// a client without a pod has recovered, so the report must end by itself, but not before somebody has seen it.
const LossTime = 24 * time.Hour

// RecordUnstored keeps a lease whose Refusal or Failure could not be stored, because the cluster has no leader.
func (t *Tracker) RecordUnstored(l *secret.Lease) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.unstored[l.Key()] = l
}

func (t *Tracker) pruneUnstored(now time.Time) {
	maps.DeleteFunc(t.unstored, func(_ string, noted *secret.Lease) bool {
		d, inUse := t.state.Database(noted.Database)
		l, ok := t.state.Lease(noted.Database, noted.ID)
		switch {
		case !inUse, d.Deleting:
			return true
		case ok && (l.ExpiresAt.After(noted.ExpiresAt) || l.Refusal != "" || l.Failure != ""):
			return true // it was extended, or the state now has a reason
		case now.Before(noted.ExpiresAt):
			return !ok || l.Ending != "" // it was revoked
		}
		return now.Sub(noted.ExpiresAt) >= LossTime
	})
}

func (t *Tracker) unstoredLeases() []*secret.Lease {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.prune(t.now())
	return slices.Collect(maps.Values(t.unstored))
}

func isLost(l *secret.Lease, now time.Time) bool { return l.Ending != "" || !now.Before(l.ExpiresAt) }

// isUrgent leaves a client that can switch logins the time for that.
func isUrgent(l *secret.Lease, now time.Time) bool {
	return isLost(l, now) || (l.Refusal != "" && !now.Before(l.RefreshAt()))
}

// ExamineStored reports the Vault clients whose stored leases are not extended. Every member would find the same.
func (t *Tracker) ExamineStored(ctx context.Context, x *checks.Report) {
	t.examineClients(ctx, x, t.stored())
}

func (t *Tracker) examineClients(ctx context.Context, x *checks.Report, leases []*secret.Lease) {
	slices.SortFunc(leases, func(a, b *secret.Lease) int {
		return cmp.Or(a.ExpiresAt.Compare(b.ExpiresAt), cmp.Compare(a.ID, b.ID))
	})

	now := t.now()
	lost, refused := map[string][]*secret.Lease{}, map[string][]*secret.Lease{}
	for _, l := range leases {
		if isLost(l, now) {
			lost[l.Database] = append(lost[l.Database], l)
		} else if l.Refusal != "" { // a Failure may pass, and examineFailures judges it until the expiry
			refused[l.Database] = append(refused[l.Database], l)
		}
	}

	for database := range checks.Each(ctx, x, slices.Sorted(maps.Keys(lost)), subject) {
		x.Put(describeLosses(database, lost[database], now))
	}
	for database := range checks.Each(ctx, x, slices.Sorted(maps.Keys(refused)), subject) {
		x.Put(describeRefusals(database, refused[database], now))
	}
}

// Reason says why a lease is not extended, or returns "".
func Reason(l *secret.Lease) string {
	if l.Refusal == "" && l.Failure != "" {
		return "its last renewal failed: " + l.Failure
	}
	return l.Refusal
}

func describeRefusals(database string, leases []*secret.Lease, now time.Time) finding.Finding {
	first := leases[0]
	return finding.Finding{
		Severity: checks.Warning,
		Subject:  place.Database(database),
		Problem: fmt.Sprintf("%s out of date and cannot be extended. The login %s of %s expires in %s, and is not "+
			"extended because %s",
			prose.Count(len(leases), "login of a Vault client is", "logins of Vault clients are"),
			dblogin.Username(first.ID), first.Identity, prose.Duration(first.ExpiresAt.Sub(now)), first.Refusal),
		Remedy: "undo the change before their next renewal, or restart those clients so that they get new logins. " +
			"Before a restart, fix any other finding on this database, because it may prevent new logins. The list " +
			"of leases shows when each login expires",
		Command: "countersign database leases " + database,
	}
}

func describeLosses(database string, leases []*secret.Lease, now time.Time) finding.Finding {
	last := leases[len(leases)-1]
	return finding.Finding{
		Severity: checks.Warning,
		Subject:  place.Database(database),
		Problem: fmt.Sprintf("%s. The login %s of %s has already expired, and was not extended because %s",
			prose.Count(len(leases), "Vault client has lost its login", "Vault clients have lost their logins"),
			dblogin.Username(last.ID), last.Identity, Reason(last)),
		Remedy: "fix any other finding on this database. Then restart those clients, unless they switch to a new " +
			"login by themselves. The list of leases names them. This warning ends when their pods are deleted or " +
			"they revoke their leases, or else in " + prose.Duration(last.ExpiresAt.Add(LossTime).Sub(now)),
		Command: "countersign database leases " + database,
	}
}

package databases

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/secrets"
	"countersign.io/countersign/server/secrets/databases/internal/renewals"
)

// This file has what is special about Vault clients, many of which can only renew their login and cannot switch to a
// new one. Their leases say so, and say why they are not extended. A lease whose login was lost in that way is kept for
// renewals.LossTime after the login is dropped, so that the warning outlasts it.

// noteTime bounds the write of a reason, because the client is waiting for its answer.
const noteTime = time.Second

// Renewal is the outcome of a Vault client's request to extend its lease.
type Renewal struct {
	*secret.Lease
	// RenewBy is the expiry to announce to the client: see renewBy.
	RenewBy time.Time
	// Warnings are for the client.
	Warnings []string
}

// renewBy keeps the last third of a term in reserve, unless the lease cannot be extended anyway. Spring Cloud Vault
// renews only a minute before the expiry that it is told, so it would otherwise lose its login in any longer outage.
func renewBy(l *secret.Lease, c *settings) time.Time {
	if !c.hasAgeLeft(l) {
		return l.ExpiresAt
	}
	return l.RefreshAt()
}

// Extend gives a Vault client's lease another TTL, within the database's maximum age and the client's credential. It
// refuses as Held does. A lease that stands but cannot be extended is returned together with the reason. The login also
// gets the current connection limit and, in PostgreSQL, the group's settings.
func (s *Service) Extend(ctx context.Context, g secrets.Grant, id string) (*Renewal, error) {
	if _, err := s.Held(g.Principal, databaseOf(g), id); err != nil {
		return nil, err
	}
	l := s.current(g, id)
	if l == nil {
		return nil, fmt.Errorf("%w: the lease has expired", identity.ErrNotFound)
	}

	renewal, err := s.extend(ctx, g, l, vaultClient)
	s.recordOutcome(l.Database, l, err)
	if errors.Is(err, identity.ErrDenied) || errors.Is(err, identity.ErrUnauthenticated) {
		return nil, err
	}
	if err == nil {
		s.noteOutcome(ctx, renewal.Lease, nil)
		return renewal, nil
	}

	latest := s.current(g, id)
	if latest == nil {
		return nil, err
	}
	if latest.ExpiresAt.Equal(l.ExpiresAt) { // otherwise another request has extended it meanwhile
		s.noteOutcome(ctx, latest, err)
	}

	renewal = &Renewal{Lease: latest, RenewBy: latest.ExpiresAt}
	// Vault Agent renews at once, which is too soon for its token to be extended. If it were then told a longer
	// duration than the next extension gives, it would take that one for the last, and replace its login.
	if errors.Is(err, errAtLimit) && s.cfg.Now().Before(latest.RefreshAt()) {
		if c, err := s.load(latest.Database); err == nil {
			renewal.RenewBy = renewBy(latest, c)
		}
	}
	return renewal, err
}

// Unverified is a Vault client whose credential cannot be checked now. It has what its login had proved.
type Unverified struct {
	ID     string
	Basis  identity.Basis // of an SVID
	PodUID string         // of a pod's token
	Limit  time.Time      // beyond which its credential can extend no lease
}

// Postpone records that a renewal could not be decided, and returns the lease as it stands. It extends nothing, and it
// refuses whatever this member can tell to be wrong: a lease that has ended, another workload's, or one that the
// policies no longer allow.
func (s *Service) Postpone(ctx context.Context, who Unverified, database, id string,
	cause error) (*secret.Lease, error) {
	l, ok := s.cfg.State.Lease(database, id)
	if !ok || !l.Made || l.Ending != "" || !s.cfg.Now().Before(l.ExpiresAt) {
		return nil, fmt.Errorf("%w: there is no such lease", identity.ErrNotFound)
	}

	ids := []string{l.Identity}
	if len(l.Selectors) > 0 {
		if now, _, decided := s.cfg.ExpectedIDs(l.Selectors); decided {
			ids = now
		}
	}
	sameWorkload := l.Basis == who.Basis && origin.Value(l.Selectors, "k8s:pod-uid") == who.PodUID
	// A pod may have several IDs, and its Vault token names only the first.
	if !sameWorkload || (who.PodUID == "" && !slices.Contains(ids, who.ID)) {
		return nil, fmt.Errorf("%w: the lease belongs to another workload", identity.ErrDenied)
	}
	allowed := s.cfg.State.DecideSecret(ids, secret.DatabasePrefix+database, secret.Read).Allowed
	if !allowed || !slices.Contains(ids, l.Identity) {
		return nil, fmt.Errorf("%w: the workload may no longer have this login", identity.ErrDenied)
	}

	if c, err := s.load(database); !l.ExpiresAt.Before(who.Limit) || (err == nil && !c.hasAgeLeft(l)) {
		cause = errAtLimit // the renewal would have extended nothing anyway
	}
	s.recordOutcome(database, l, cause)
	s.noteOutcome(ctx, l, cause)
	return l, nil
}

// noteOutcome stores in a lease that its holder is a Vault client, and why a renewal has not extended it.
func (s *Service) noteOutcome(ctx context.Context, l *secret.Lease, outcome error) {
	noted := *l
	noted.RenewOnly = true
	outdated, isOutdated := errors.AsType[outdatedError](outcome)
	switch {
	case outcome == nil:
	case errors.Is(outcome, errAtLimit): // nothing else must be blamed for an expiry that is due anyway
		noted.Refusal, noted.Failure = "", ""
	case isOutdated:
		noted.Refusal, noted.Failure = string(outdated.difference), ""
	case noted.Failure == "": // the text may differ at each attempt, and a retry must not cause a write
		noted.Failure = checks.Reason(outcome)
	}

	toStore := noted
	if toStore.Refusal == string(otherTarget) { // the settings show that, and also show when it is undone
		toStore.Refusal = ""
	}
	if toStore.RenewOnly == l.RenewOnly && toStore.Refusal == l.Refusal && toStore.Failure == l.Failure {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, noteTime)
	defer cancel()
	if _, err := s.cfg.State.PutLease(ctx, toStore); err == nil {
		return
	}
	if renewals.Reason(&noted) != "" {
		s.renewals.RecordUnstored(&noted)
	}
}

// unextended returns copies of the Vault clients' leases that are not extended, or whose logins were lost for that
// reason within renewals.LossTime. Each has a Refusal or a Failure. An empty name stands for all databases.
func (s *Service) unextended(name string) (found []*secret.Lease) {
	refusers, now := map[string]func(*secret.Lease) bool{}, s.cfg.Now()
	for _, l := range s.cfg.State.Leases(name) {
		if !l.RenewOnly || !l.Made || !isWorthKeeping(l, now) {
			continue
		}
		if refusers[l.Database] == nil {
			refusers[l.Database] = func(*secret.Lease) bool { return false }
			if c, err := s.load(l.Database); err == nil { // another finding has the error
				refusers[l.Database] = c.cutsShort()
			}
		}

		noted := *l
		switch {
		case l.Ending == endMissing:
			noted.Refusal = endMissing
		case !l.Dropped && refusers[l.Database](l):
			noted.Refusal = string(otherTarget)
		}
		if renewals.Reason(&noted) != "" {
			found = append(found, &noted)
		}
	}
	return found
}

// isWorthKeeping is false once somebody has ended the lease on purpose, or its pod is gone.
func isWorthKeeping(l *secret.Lease, now time.Time) bool {
	return severityOf(l.Ending) <= routine && now.Before(l.ExpiresAt.Add(renewals.LossTime))
}

// unextendedByID is unextended for one database.
func (s *Service) unextendedByID(name string) map[string]*secret.Lease {
	byID := map[string]*secret.Lease{}
	for _, l := range s.unextended(name) {
		byID[l.ID] = l
	}
	return byID
}

// logins returns a database's leases, without those that are only kept for a warning.
func (s *Service) logins(name string) []*secret.Lease {
	return slices.DeleteFunc(s.cfg.State.Leases(name), func(l *secret.Lease) bool { return l.Dropped })
}

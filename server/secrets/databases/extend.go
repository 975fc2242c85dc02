package databases

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/secrets"
)

const (
	extendTime = 8 * time.Second

	// The first two characters of a lease's ID are its phase, which says how late it is replaced.
	idDigits = "abcdefghijklmnopqrstuvwxyz234567"
	phases   = len(idDigits) * len(idDigits)
	// phaseStep divides the phases in the golden ratio, so any number of consecutive leases lie evenly apart.
	phaseStep = 633
)

var errAtLimit = errors.New("the database lease cannot be extended further. It is limited by its max_ttl and the " +
	"expiry of the caller's token. Renew the lease with a newer token, or request a new login before the lease expires")

var errOutdated = errors.New("the login is out of date")

// otherTarget is the difference that the stamp shows.
const otherTarget dblogin.Difference = "the database's settings in Countersign have changed since it was created"

// outdatedError is an errOutdated that says what differs.
type outdatedError struct{ difference dblogin.Difference }

func (e outdatedError) Error() string {
	return fmt.Sprintf("%v, because %s. Request a new login before this one expires", errOutdated, e.difference)
}

func (outdatedError) Unwrap() error { return errOutdated }

func refuseOutdated(difference dblogin.Difference) error {
	return fmt.Errorf("%w: %w", identity.ErrPrecondition, outdatedError{difference})
}

// holderKind says what happens to a login that differs from a new one in a way that can be corrected or tolerated.
type holderKind int

const (
	// agent gets a new login, because only that makes all of a program's sessions follow the change.
	agent holderKind = iota
	// vaultClient keeps its login, because many such clients cannot switch logins, and would lose the database.
	vaultClient
)

// The warnings for a Vault client whose login is extended.
const (
	warnCopied = "this login's settings differed from those of its database group, and were replaced with the " +
		"group's. Open sessions keep the old settings until they reconnect"
	warnRecreated = "this login's role was created again, for example from a dump, and may have lost its password. " +
		"Request a new login if it cannot connect"
)

// newID returns the ID for a database's next lease: its phase, 70 random bits, and the stamp of the settings.
func (s *Service) newID(database string, c *settings) string {
	rest := dblogin.NewID()[2+stampLength:] + c.stamp()
	s.mu.Lock()
	defer s.mu.Unlock()
	phase, ok := s.nextPhase[database]
	if !ok {
		phase = rand.N(phases)
	}
	s.nextPhase[database] = (phase + phaseStep) % phases
	return fmt.Sprintf("%c%c%s", idDigits[phase/len(idDigits)], idDigits[phase%len(idDigits)], rest)
}

// spread returns the lease's own moment in the last third of a period, so that replicas that started together do not
// restart together. It leaves the last twelfth for retries, and for the program to stop.
func spread(l *secret.Lease, from, to time.Time) time.Time {
	phase := strings.IndexByte(idDigits, l.ID[0])*len(idDigits) + strings.IndexByte(idDigits, l.ID[1])
	period := to.Sub(from)
	return from.Add(period/3*2 + period/4/time.Duration(phases)*time.Duration(phase))
}

// termStart returns when the lease was given its expiry.
func termStart(l *secret.Lease) time.Time {
	if l.ExtendedAt.IsZero() {
		return l.CreatedAt
	}
	return l.ExtendedAt
}

// withinCredential cuts an expiry short. For an SVID and for a provider's token, only Until tells when the workload
// ends.
func withinCredential(g secrets.Grant, expiry time.Time) time.Time {
	provider, _ := identity.ProviderOf(g.Selectors)
	bounded := g.Capped || len(g.Selectors) == 0 || provider != ""
	if bounded && !g.Until.IsZero() {
		return times.Earlier(expiry, g.Until.UTC())
	}
	return expiry
}

// nextStep returns when an agent's lease is due, and whether it is then extended or replaced.
func (s *Service) nextStep(g secrets.Grant, l *secret.Lease) (at time.Time, extend bool) {
	lastMoment := spread(l, termStart(l), l.ExpiresAt)
	c, err := s.load(l.Database)
	if err != nil { // the replacement reports it
		return lastMoment, false
	}
	limit, outdated := l.CreatedAt.Add(c.maxAge()), c.outdates(l)
	replaceAt := spread(l, l.CreatedAt, limit)
	switch {
	case outdated && g.OneOff: // whoever reads now is about to connect, and the old address may be dead
		return termStart(l), false
	case outdated || !g.Extend:
		return lastMoment, false
	case limit.Before(l.ExpiresAt) || replaceAt.Before(termStart(l)): // the maximum was lowered, for all at once
		return lastMoment, false
	case limit.Equal(l.ExpiresAt):
		return replaceAt, false
	case l.RefreshAt().Before(replaceAt) && withinCredential(g, limit).After(l.ExpiresAt):
		return l.RefreshAt(), true
	}
	return times.Earlier(replaceAt, lastMoment), false
}

// keep returns the lease, extended if that is due, or nil if it is to be replaced.
func (s *Service) keep(ctx context.Context, g secrets.Grant, l *secret.Lease) (*secret.Lease, error) {
	now := s.cfg.Now()
	at, extend := s.nextStep(g, l)
	if g.OneOff {
		at = times.Earlier(at, l.RefreshAt())
	}
	if now.Before(at) {
		return l, nil
	}
	if !extend {
		return nil, nil
	}
	extended, err := s.extend(ctx, g, l, agent)
	if errors.Is(err, errOutdated) && g.OneOff {
		return nil, nil
	}
	if err != nil && !now.Before(spread(l, termStart(l), l.ExpiresAt)) {
		return nil, nil // somebody may have dropped the login
	}
	if err != nil {
		return nil, err
	}
	return extended.Lease, nil
}

func (s *Service) extend(ctx context.Context, g secrets.Grant, l *secret.Lease, holder holderKind) (*Renewal, error) {
	_, c, err := s.usable(l.Database)
	if err != nil {
		return nil, err
	}
	next, now, limit := *l, s.cfg.Now().UTC(), l.CreatedAt.Add(c.maxAge())
	next.ExtendedAt, next.ExtendedBy = now, g.Serial
	next.ExpiresAt = withinCredential(g, times.Earlier(now.Add(c.TTL), limit))
	term, gain := next.ExpiresAt.Sub(now), next.ExpiresAt.Sub(l.ExpiresAt)
	switch {
	case gain <= 0: // this comes first, because check must not blame a change for an expiry that was due anyway
		return nil, fmt.Errorf("%w: %w", identity.ErrPrecondition, errAtLimit)
	case holder == agent && c.outdates(l), !c.extendsClient()(l):
		return nil, refuseOutdated(otherTarget)
	case gain < term/10 && now.Before(l.RefreshAt()): // a client in a loop must not cause a write each time
		return &Renewal{Lease: l, RenewBy: renewBy(l, c)}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, extendTime)
	defer cancel()
	release, err := s.takeSlot(ctx, l.Database)
	if err != nil {
		return nil, err
	}
	defer release()
	session, err := s.connect(ctx, l.Database, c)
	if err != nil {
		return nil, err
	}
	defer session.Close()

	warnings, err := s.checkAccount(ctx, session, &next, holder)
	if err != nil {
		return nil, err
	}
	difference, compareErr := session.Compare(ctx, l.ID)
	copies := difference == dblogin.OtherSettings && holder == vaultClient
	switch {
	case errors.Is(compareErr, dblogin.ErrPartlyCompared): // that is no reason to stop a program
		session.Close()
		if session, err = s.connect(ctx, l.Database, c); err != nil {
			return nil, err
		}
		defer session.Close()
	case compareErr != nil:
		return nil, failed(l.Database, compareErr)
	case difference != dblogin.NoDifference && !copies:
		return nil, refuseOutdated(difference)
	}

	// 1. Record it, which also checks that the holder is still allowed.
	if _, err := s.cfg.Secrets.Record(ctx, g, "database.extend",
		audit.Detail{Key: "username", Value: dblogin.Username(l.ID)},
		audit.Detail{Key: "until", Value: next.ExpiresAt.Format(time.RFC3339)}); err != nil {
		return nil, err
	}
	// 2. Bring the login up to date. After a crash here, the next renewal does the rest.
	if copies {
		if err := s.copyGroupSettings(ctx, session, l); err != nil {
			return nil, err
		}
		warnings = append(warnings, warnCopied)
	}
	if c.mayHaveOtherLimit(l) {
		if err := session.LimitConnections(ctx, l.ID, c.Connections); err != nil {
			return nil, failed(l.Database, err)
		}
	}
	// 3. Extend the login. After a crash here, the leader still ends it at the old expiry.
	if err := session.Extend(ctx, l.ID, term); err != nil {
		return nil, failed(l.Database, err)
	}
	// 4. Commit the lease. That fails if the leader has marked it meanwhile.
	next.RenewOnly = holder == vaultClient
	next.Refusal, next.Failure = "", ""
	if next, err = s.cfg.State.PutLease(ctx, next); err != nil {
		return nil, failed(l.Database, fmt.Errorf("extending the lease: %w", err))
	}
	s.renewals.RecordComparison(&next, compareErr)
	return &Renewal{Lease: &next, RenewBy: renewBy(&next, c), Warnings: warnings}, nil
}

// checkAccount refuses a login that cannot connect. It gives l its role's OID, if it has none yet.
func (s *Service) checkAccount(ctx context.Context, session Session, l *secret.Lease,
	holder holderKind) (warnings []string, _ error) {
	accounts, err := session.Accounts(ctx, []string{l.ID})
	if err != nil {
		return nil, failed(l.Database, err)
	}

	account := accounts[l.ID]
	switch {
	case account.Locked:
		return nil, refuseOutdated(dblogin.Locked)
	case isRecreated(l, account) && holder == agent:
		return nil, refuseOutdated(dblogin.Recreated)
	case isRecreated(l, account): // the dump may have had the password, and the client has no other login
		return []string{warnRecreated}, nil
	case l.RoleOID == "":
		l.RoleOID = account.OID
	}
	return nil, nil
}

func isRecreated(l *secret.Lease, account dblogin.Account) bool {
	return l.RoleOID != "" && account.OID != "" && l.RoleOID != account.OID
}

func (s *Service) copyGroupSettings(ctx context.Context, session Session, l *secret.Lease) error {
	remains, err := session.CopySettings(ctx, l.ID)
	switch {
	case err != nil:
		return failed(l.Database, err)
	case remains != dblogin.NoDifference:
		return refuseOutdated(remains)
	}

	s.cfg.Log.Warn("copied the group's settings to a Vault client's database login; open sessions keep the old ones",
		"database", l.Database, "username", dblogin.Username(l.ID), "id", l.Identity)
	return nil
}

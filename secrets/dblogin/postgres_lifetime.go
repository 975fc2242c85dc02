package dblogin

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"
)

const (
	// drainTime is how long a handover waits for the transactions that use a login's tables.
	drainTime = 300 * time.Millisecond
	// urgentDrainTime is that for a login without rights, whose objects may fail until they are handed over.
	urgentDrainTime = 2 * time.Second

	pgLockNotAvailable, pgDeadlock, pgHasDependents = "55P03", "40P01", "2BP01"

	// locksOnOwned lists the locks on the relations of the role $1.
	locksOnOwned = ` FROM pg_locks l JOIN pg_class c ON c.oid = l.relation JOIN pg_roles r ON r.oid = c.relowner
		JOIN pg_database d ON d.oid = l.database WHERE r.rolname = $1 AND d.datname = current_database() AND l.granted`

	// migrating holds if the role r has a session that is new, is in a long transaction, or has just changed the
	// schema. A handover could collide with its next statement. An application that migrates at its start keeps its
	// sessions, so their mere existence does not count.
	migrating = `EXISTS (SELECT FROM pg_stat_activity WHERE usesysid = r.oid AND (backend_start > now() - interval '5s'
		OR xact_start < now() - interval '1s'
		OR (state_change > now() - interval '5s' AND query ~* '\m(create|alter|drop|grant|revoke)\M')))`
)

// validUntil returns the clause that makes a login last for life by the database's clock, or for longer if it already
// does.
func (p *postgres) validUntil(ctx context.Context, user string, life time.Duration) (string, error) {
	end, err := p.column(ctx, `SELECT ceil(extract(epoch FROM greatest(now() + $2::bigint * interval '1 millisecond',
		(SELECT rolvaliduntil FROM pg_roles WHERE rolname = $1 AND isfinite(rolvaliduntil)))))::bigint`,
		user, strconv.FormatInt(life.Milliseconds(), 10))
	if err != nil {
		return "", err
	}
	seconds, err := strconv.ParseInt(strings.Join(end, " "), 10, 64)
	if err != nil {
		return "", fmt.Errorf("reading the database's clock: %w", err)
	}
	return "VALID UNTIL '" + time.Unix(seconds, 0).UTC().Format(time.RFC3339) + "'", nil
}

func (p *postgres) extend(ctx context.Context, user string, life time.Duration) error {
	until, err := p.validUntil(ctx, user, life)
	if err != nil {
		return err
	}
	statements := []string{"ALTER ROLE " + pgQuote(user) + " " + until}
	if !p.hasGrantOptions() { // an existing login may lack the ADMIN OPTION
		statements = append(statements, p.managing(user))
	}
	return blameTransaction(p.exec(ctx, statements...))
}

// timeLeft can be trusted, because a login may change its own password but not its expiry.
func (p *postgres) timeLeft(ctx context.Context) (map[string]time.Duration, error) {
	rows, err := p.column(ctx, `SELECT floor(extract(epoch FROM rolvaliduntil - now()))::bigint || ' ' || rolname
		FROM pg_roles WHERE rolcanlogin AND isfinite(rolvaliduntil) AND rolvaliduntil > now()
		AND oid IN (SELECT member FROM pg_auth_members WHERE pg_get_userbyid(roleid) = $1)`, p.target.Group)
	left := map[string]time.Duration{}
	for _, row := range rows {
		seconds, user, _ := strings.Cut(row, " ")
		if d, err := time.ParseDuration(seconds + "s"); err == nil { // no login of ours lasts for centuries
			left[user] = d
		}
	}
	return left, err
}

func (p *postgres) lockOut(ctx context.Context, user string) error {
	return unlessGone(p.exec(ctx, "ALTER ROLE "+pgQuote(user)+" NOLOGIN"))
}

func (p *postgres) retire(ctx context.Context, user string, keepRights bool) (string, error) {
	if !keepRights {
		if held, _ := p.lastingLock(ctx, user, urgentDrainTime); held != "" {
			return "", errors.New(held)
		}
		return "", p.drop(ctx, user)
	}
	if held, err := p.lastingLock(ctx, user, drainTime); err != nil || held != "" {
		return held, err
	}
	err := p.dropWith(ctx, user, briefLocks)
	if code := pgCode(err); code == pgLockNotAvailable || code == pgDeadlock {
		return "its objects are in constant use", nil
	}
	return "", err
}

// lastingLock describes a lock on one of the login's relations that outlasts patience, such as a backup's, or returns
// "". It requests no lock, because all other queries on that relation would queue behind the request.
func (p *postgres) lastingLock(ctx context.Context, user string, patience time.Duration) (string, error) {
	holders, err := p.column(ctx, "SELECT DISTINCT virtualtransaction"+locksOnOwned, user)
	if err != nil || len(holders) == 0 {
		return "", err
	}
	for end := time.Now().Add(patience); ; {
		held, err := p.column(ctx, `SELECT format('it owns %s, which is locked by %s', c.oid::regclass,
			coalesce('process ' || l.pid, 'a prepared transaction'))`+locksOnOwned+`
			AND virtualtransaction = ANY (string_to_array($2, ',')) ORDER BY c.oid, l.pid LIMIT 1`,
			user, strings.Join(holders, ","))
		if err != nil || len(held) == 0 {
			return "", err
		}
		if time.Now().After(end) {
			return held[0], nil
		}
		time.Sleep(patience / 10)
	}
}

func (p *postgres) handOverFinished(ctx context.Context) (canCreate bool, _ error) {
	owners, err := p.owners(ctx, "NOT "+migrating, handOverBatch)
	if err != nil {
		return false, err
	}
	for _, owner := range owners {
		p.tryHandOver(ctx, owner, briefLocks)
	}
	return p.groupCanCreate(ctx)
}

func (p *postgres) groupCanCreate(ctx context.Context) (bool, error) {
	return p.finds(ctx, `SELECT 1 FROM pg_namespace WHERE has_schema_privilege($1::name, oid, 'CREATE')
		OR has_database_privilege($1::name, current_database(), 'CREATE') LIMIT 1`, p.target.Group)
}

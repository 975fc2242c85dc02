package databases

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
)

// The bounds of the pause between two looks for finished migrations. It grows with the age of the newest login.
const handOverFirst, handOverMost = 2 * time.Second, 10 * time.Second

// handOver gives the group what the logins of a PostgreSQL database create, because only an owner can add a partition
// or bypass row security. It has to poll: nobody tells the members that a migration has ended, and PostgreSQL announces
// new objects only through a superuser's event trigger. It waits for wake while the database has no live login. A group
// that can create nothing is looked at again only when a login is made or extended.
func (s *Service) handOver(ctx context.Context, name string, wake <-chan struct{}) {
	var settled uint64   // the leases up to this revision can create nothing
	var pending []string // the logins that still owned objects after the last attempt
	task.Task{
		Name: "hand over the objects of database logins", Subject: "database " + name,
		// The login's end repeats the handover, and warns of a failure.
		Log: s.cfg.Log.With("database", name), Level: slog.LevelDebug,
		Message: "cannot transfer the objects of database logins to their group",
		Wake:    wake,
	}.Repeat(ctx, func(ctx context.Context) (time.Duration, error) {
		leases := slices.DeleteFunc(s.cfg.State.Leases(name), func(l *secret.Lease) bool { return l.Ending != "" })
		var latest uint64
		for _, l := range leases {
			latest = max(latest, l.Revision)
		}
		if latest <= settled {
			return task.OnWake, nil
		}
		if _, c, err := s.usable(name); err != nil || !slices.ContainsFunc(leases, c.needsHandOver) {
			retry.Sleep(ctx, handOverMost) // not every event is worth opening the settings
			return task.OnWake, nil
		}
		newest := slices.MaxFunc(leases, func(a, b *secret.Lease) int { return a.CreatedAt.Compare(b.CreatedAt) })
		pause := min(max(s.cfg.Now().Sub(newest.CreatedAt)/10, handOverFirst), handOverMost)
		if !retry.Sleep(ctx, pause) {
			return 0, ctx.Err()
		}
		canCreate, owners, err := s.handOverOnce(ctx, name)
		if err == nil {
			err = unfinished(leases, pending, owners)
			pending = owners
		}
		if err == nil && !canCreate {
			settled = latest
		}
		return 0, task.RetryAfter(0, s.markReported(name, err)) // the next step begins with its own pause
	})
}

// needsHandOver reports whether the lease's login may own what it creates. With ActAsGroup, only an earlier login does.
func (c *settings) needsHandOver(l *secret.Lease) bool {
	return c.Engine == dblogin.PostgreSQL && (!c.ActAsGroup || c.outdates(l))
}

// unfinished returns an error if a lease's login owned objects after two attempts in a row. If that lasts, check
// reports it as a failing task.
func unfinished(leases []*secret.Lease, before, now []string) error {
	for _, l := range leases {
		if slices.Contains(before, l.ID) && slices.Contains(now, l.ID) {
			return fmt.Errorf("login %s still owns objects, so other logins cannot alter them. If the objects are "+
				"in constant use, pause that traffic. Use --act-as-group for future migrations", dblogin.Username(l.ID))
		}
	}
	return nil
}

func (s *Service) handOverOnce(ctx context.Context, name string) (canCreate bool, owners []string, _ error) {
	_, c, err := s.usable(name)
	if err != nil {
		return false, nil, err
	}
	session, err := s.connect(ctx, name, c)
	if err != nil {
		return false, nil, err
	}
	defer session.Close()
	canCreate, err = session.HandOver(ctx)
	if err != nil {
		return false, nil, err
	}
	owners, err = session.Owners(ctx)
	return canCreate, owners, err
}

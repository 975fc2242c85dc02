package databases

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// leastLost is the smallest difference that counts as a lost extension. A login always outlasts its lease a little.
const leastLost = 2 * time.Second

// recoverExtensions compares the leases with their logins once, and tries until it succeeds. A cluster that went back
// to a backup or snapshot has lost extensions on which their holders rely, but PostgreSQL still has them. No leader
// knows whether that has happened, so each one asks.
func (w *sweeper) recoverExtensions(ctx context.Context) {
	compared := task.Task{
		Name: "compare database leases with their logins", Subject: "database " + w.name,
		Log: w.cfg.Log.With("database", w.name), Level: slog.LevelDebug,
		Message: "cannot compare the leases with their logins",
		Backoff: retry.Backoff{Min: retryFirst, Max: retryMost},
	}.Retry(ctx, func(ctx context.Context) error {
		return w.markReported(w.name, w.copyExpiries(ctx))
	})
	if compared {
		w.compared.Store(true)
		w.wake.Notify()
	}
}

// copyExpiries gives each live lease the expiry of its login, if that is later.
func (w *sweeper) copyExpiries(ctx context.Context) error {
	c, err := w.load(w.name)
	if err != nil {
		return unlessGone(err)
	}
	leases := slices.DeleteFunc(w.cfg.State.Leases(w.name), func(l *secret.Lease) bool {
		return !l.Made || l.Ending != "" || !l.ExpiresAt.Before(l.CreatedAt.Add(c.maxAge()))
	})
	if len(leases) == 0 || c.Engine != dblogin.PostgreSQL {
		return nil
	}
	if _, _, err := w.usable(w.name); err != nil {
		return err
	}
	session, err := w.connect(ctx, w.name, c)
	if err != nil {
		return err
	}
	defer session.Close()
	clockCtx, cancel := context.WithTimeout(ctx, askClocksFor)
	defer cancel()
	now, err := w.cfg.Clock.KnownTime(clockCtx)
	if err != nil {
		return err
	}
	left, err := session.TimeLeft(ctx)
	if err != nil {
		return err
	}
	for _, l := range leases {
		next := *l
		next.ExtendedAt = now.UTC()
		next.ExpiresAt = times.Earlier(next.ExtendedAt.Add(min(left[l.ID], c.TTL)), l.CreatedAt.Add(c.maxAge()))
		if !next.ExpiresAt.After(now) || next.ExpiresAt.Sub(l.ExpiresAt) < leastLost {
			continue
		}
		if _, err := w.cfg.State.PutLease(ctx, next); err != nil { // it fails if the lease has changed meanwhile
			return err
		}
		w.cfg.Log.Info("extended a lease to match the later expiry of its login in the database",
			"lease", l.Key(), "until", next.ExpiresAt)
	}
	return nil
}

// examineLostExtensions reports a database that cannot tell what a loss of history has taken from its leases, for as
// long as a lost extension can last.
func (s *Service) examineLostExtensions(x *checks.Report, name string) {
	c, err := s.load(name)
	if err != nil || c.Engine == dblogin.PostgreSQL {
		return
	}
	for _, e := range slices.Backward(s.cfg.State.History().Epochs) {
		if end := e.Loss.At.Add(c.TTL); e.Loss.Agent != "" && s.cfg.Now().Before(end) {
			x.Put(finding.Finding{
				Severity: checks.Notice,
				Subject:  place.Database(name),
				Problem: "the cluster has lost recent changes, which may include lease renewals. MariaDB and MySQL " +
					"keep no record of renewals, so a login in this database may expire earlier than its workload " +
					"expects",
				Remedy: "restart the programs that renew their logins through the Vault-compatible API. " +
					"This notice disappears at " + end.UTC().Format(time.RFC3339),
			})
			return
		}
	}
}

package databases

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/secrets/secret"
)

// missingEvery is the pause between two looks for missing logins.
const missingEvery = 15 * time.Second

// watchForMissing ends the leases whose logins the database server has lost, so that their holders read new ones. A
// server that went back to a snapshot lacks the later logins, and PostgreSQL also lacks the later extensions of the
// others. The leader has to poll, because no server announces that. It connects only while there are live leases.
func (s *Service) watchForMissing(ctx context.Context, name string) {
	if !retry.Sleep(ctx, missingEvery) { // a new leader's sweep needs the reserved connections first
		return
	}
	task.Task{
		Name: "look for missing database logins", Subject: "database " + name,
		ReportedBy: checkName, // which connects in the same way, and lists the logins too
		Log:        s.cfg.Log.With("database", name), Level: slog.LevelDebug,
		Message: "cannot look for missing database logins",
		Backoff: retry.Backoff{Min: missingEvery, Max: 2 * missingEvery},
	}.Every(ctx, missingEvery, func(ctx context.Context) error { return s.markMissing(ctx, name) })
}

func (s *Service) markMissing(ctx context.Context, name string) error {
	if d, ok := s.cfg.State.Database(name); !ok || d.Restored {
		return nil
	}
	// 1. Choose the leases before the query. A lease is confirmed after its login is made, so the server must have all
	// of these. Those that are about to expire are left to do so.
	leases, soon := map[string]*secret.Lease{}, s.cfg.Now().Add(missingEvery)
	for _, l := range s.cfg.State.Leases(name) {
		if l.Made && l.Ending == "" && l.ExpiresAt.After(soon) {
			leases[l.ID] = l
		}
	}
	if len(leases) == 0 {
		return nil
	}
	// 2. Ask the server. A failure proves nothing, whatever part of the answer came with it.
	if s.passwordRejected(name) { // the probe reports that, and finds out when the password works again
		return nil
	}
	_, c, err := s.usable(name)
	if err != nil {
		return err
	}
	var missing []string
	err = s.ask(ctx, name, c, func(session Session) (err error) {
		missing, err = session.Missing(ctx, slices.Sorted(maps.Keys(leases)))
		return err
	})
	if err != nil || len(missing) == 0 {
		return err
	}
	s.cfg.Log.Warn("the database server has lost logins, perhaps in a restore; revoking their leases so that the "+
		"workloads get new logins", "database", name, "logins", len(missing))
	// 3. Mark the leases. One that has changed since step 1 is left for the next look, because an extension may have
	// made its login work again.
	for _, id := range missing {
		l, asked := leases[id]
		if !asked {
			continue
		}
		marked := *l
		marked.Ending = endMissing
		_, err := s.cfg.State.PutLease(ctx, marked)
		if unlessGone(err) != nil && !errors.Is(err, identity.ErrPrecondition) {
			return err
		}
	}
	return nil
}

package databases

import (
	"context"
	"time"

	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/secrets/dblogin"
)

// orphansPause is the pause before each look for the sessions of dropped logins.
const orphansPause = 10 * time.Second

// endOrphanedSessions ends the sessions that MariaDB or MySQL listed under another name when their login was dropped.
// The drop cannot wait for them, because then any long routine would hold up every lease. The task looks after each
// sweep, and when the sweeper starts. It has to poll until it finds no statement running.
func (w *sweeper) endOrphanedSessions(ctx context.Context) {
	task.Task{
		Name: "terminate the sessions of dropped database logins", Subject: "database " + w.name,
		Log: w.cfg.Log.With("database", w.name), Message: "cannot terminate the sessions of dropped database logins",
		Wake: w.swept,
	}.Repeat(ctx, func(ctx context.Context) (time.Duration, error) {
		if !retry.Sleep(ctx, orphansPause) {
			return 0, ctx.Err()
		}
		if d, ok := w.cfg.State.Database(w.name); !ok || d.Restored {
			return task.OnWake, nil
		}
		if w.passwordRejected(w.name) { // the probe reports that, and finds out when the password works again
			return 0, nil
		}
		c, err := w.load(w.name)
		if err != nil || c.Engine == dblogin.PostgreSQL {
			return task.OnWake, task.Reported(checkName, err)
		}
		var connected, busy bool
		err = w.ask(ctx, w.name, c, func(session Session) (err error) {
			connected = true
			busy, err = session.EndOrphanedSessions(ctx)
			return err
		})
		switch {
		case !connected:
			return 0, task.Reported(checkName, err)
		case busy:
			return 0, err
		}
		return task.OnWake, err
	})
}

package secrets

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/workloadapi/files"
	"countersign.io/countersign/workloadapi/secrets"
)

// writeFailureNotice is the pause between the log lines that say that the files still cannot be written.
const writeFailureNotice = time.Minute

var errOutdatedEnded = errors.New("the version in the file has expired or was destroyed, and the new version cannot " +
	"be written")

// keep runs every step after every event, and whenever a step asks for it. No step depends on the success of another,
// so a failed write cannot delay the reaction to a withdrawal.
func (s *Supply) keep(ctx context.Context, states <-chan secrets.State) {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-timer.C:
		case name := <-s.replacedEnded:
			if s.reactions[name].spread.take() != "" {
				s.act(name)
			}
		case name := <-s.outdatedEnded:
			s.folder.EndOutdated(name)
		case st := <-states:
			s.apply(st, true)
		}

		nextExpiry := s.env.Expire()
		nextSync := s.syncFiles(ctx)
		nextReaction := s.react(ctx)
		s.noteGivenVersions()
		s.reportMissing(true)
		timer.Reset(min(nextExpiry, nextSync, nextReaction, s.stopWithLogins()))
	}
}

// apply takes the new state of a secret. started says whether the program has its environment already.
func (s *Supply) apply(st secrets.State, started bool) {
	// Only the agent's own answers have Until. The end of a stream, as at its restart, is not worth a line.
	if started && st.Secret == nil && secrets.Passing(st.Err) && !st.Until.IsZero() {
		s.log.Warn("a secret cannot be updated", "secret", st.Name, "reason", st.Err)
	}
	s.env.Apply(st)
	s.folder.Apply(st)
	s.trackLogin(st, started)
	s.held.note(st)
	for _, r := range s.distinctReactions() {
		r.spread.noteError(st, time.Now())
	}
	if st.Secret != nil {
		s.newest[st.Name] = heldVersion{st.Secret.Receipt, api.TimeFromWire(st.Secret.ExpiresAt)}
	}
}

// noteGivenVersions records the versions that the program has been given. It must follow react, which needs the ones
// that they replace.
func (s *Supply) noteGivenVersions() {
	for name, r := range s.reactions {
		if !s.folder.IsOutdated(name) {
			r.spread.last[name] = s.newest[name]
		}
	}
	s.updateHeld()
}

// syncFiles updates and repairs the files, and returns when to call it again.
func (s *Supply) syncFiles(ctx context.Context) time.Duration {
	if s.folder.Dir == "" {
		return task.OnWake
	}

	if s.isTaken() { // the program cannot be told another path, but its next run gets one
		s.stop(s.folder.Dir + " was removed, and another user has taken its place and could forge the secret files")
		return task.OnWake
	}

	wait, err := s.folder.Sync()
	s.reportWrite(err)
	switch {
	case err != nil && time.Since(s.writeFailureLogged) >= writeFailureNotice:
		s.log.Error("the secrets' files are out of date: trying again", "error", err)
		s.writeFailureLogged = time.Now()
	case err == nil && !s.writeFailureLogged.IsZero():
		s.log.Warn("the secrets' files are up to date again")
		s.writeFailureLogged = time.Time{}
	}

	s.folder.WatchOutdated(ctx, func(ctx context.Context, name, receipt string) {
		s.running.Go(func() { s.watchReplaced(ctx, name, receipt, s.outdatedEnded) })
	})
	return min(wait, files.CheckInterval)
}

// values returns the newest values for the environment, and those that the files have.
func (s *Supply) values() map[string][]byte {
	all := s.env.Values()
	maps.Copy(all, s.folder.Delivered())
	return all
}

// react does what --on-change says for each value that differs from the last one. It returns the time until a delayed
// reaction is due.
func (s *Supply) react(ctx context.Context) time.Duration {
	urgent := s.noteChanges(ctx)

	wait := task.OnWake
	for _, r := range s.distinctReactions() {
		due, waits := r.spread.next()
		if urgent[r] != "" || (waits && !time.Now().Before(due)) {
			s.act(cmp.Or(urgent[r], r.spread.take()))
		} else if waits {
			wait = min(wait, time.Until(due))
		}
	}
	return wait
}

// noteChanges logs the changes since its last call, and postpones the reactions to new versions. It returns the
// reactions that must not wait, each with the name of a secret that calls for it.
func (s *Supply) noteChanges(ctx context.Context) (urgent map[*reaction]string) {
	was, now := s.given, s.values()
	s.given = now
	urgent = map[*reaction]string{}
	seen := map[[2]string]bool{} // by output and secret
	for i, it := range slices.Concat(s.inEnv, s.inFiles) {
		r := s.reactions[it.Name]
		old, had := was[it.Key]
		value, has := now[it.Key]
		if (had == has && bytes.Equal(old, value)) || r.action == actionNone {
			continue
		}

		// New certificates come to all replicas at once, so stopping for them would take the whole service down. The
		// login still works, and most clients read the file for each connection.
		if had && has && r.action == actionExit && differsOnlyInCA(it, old, value) {
			if i < len(s.inEnv) {
				s.log.Warn("a login's field ca has changed, but the program's environment has the old value. Restart "+
					"the program, or use --secret-file", "secret", it.Name, "variable", variableOf(it))
			}
			continue
		}

		// A template can use one secret many times, and can still be incomplete because it lacks another.
		_, hadOutput := was[outputOf(it)]
		_, hasOutput := now[outputOf(it)]
		use := [2]string{outputOf(it), it.Name}
		if seen[use] || (!hadOutput && !hasOutput) {
			continue
		}
		seen[use] = true

		// Members spread the replacement of logins.
		if had && has && !strings.HasPrefix(it.Name, secret.DatabasePrefix) {
			s.postpone(ctx, it.Name)
		} else {
			urgent[r] = it.Name
		}
		s.logChange(it, i < len(s.inEnv), has)
	}
	return urgent
}

func (s *Supply) logChange(it secrets.Item, inEnv, held bool) {
	unremoved := cmp.Or(s.folder.RemovalError(outputOf(it)), s.folder.RemovalError(it.Key))
	switch {
	case !held && inEnv:
		s.log.Warn("a secret was withdrawn, but the program's environment still has it",
			"variable", variableOf(it), "reason", s.env.Why(it.Name))
	case !held && unremoved != nil:
		s.log.Error("a secret was withdrawn, but its file could not be removed: trying again",
			"variable", variableOf(it), "reason", cmp.Or(s.folder.Why(it.Name), errOutdatedEnded), "error", unremoved)
	case !held:
		s.log.Warn("a secret was withdrawn, and its file removed",
			"variable", variableOf(it), "reason", cmp.Or(s.folder.Why(it.Name), errOutdatedEnded))
	case inEnv && s.reactions[it.Name].action != actionExit:
		s.log.Warn("a secret has changed, but the program's environment has the old value. Restart the program, "+
			"or use --secret-file or --on-change exit", "secret", it.Name, "variable", variableOf(it))
	}
}

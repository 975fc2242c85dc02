package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

// join starts a member on a free machine. In half of the cases the leader dies meanwhile.
func join(ctx context.Context, w *world, r *rand.Rand) error {
	leader, dies := w.leader(ctx, r).Process, r.IntN(2) == 0
	if t := time.AfterFunc(upTo(r, 2*time.Second), func() {
		if dies {
			leader.Kill()
		}
	}); !dies {
		t.Stop()
	}
	for _, m := range w.machines {
		if m.in {
			continue
		}
		if err := w.empty(ctx, m); err != nil {
			return err
		}
		m.in = true
		return w.launch(m)
	}
	if _, err := w.grow(ctx); err != nil {
		w.say("      joining: %v", err)
	}
	return nil
}

// remove takes a member out for good, and empties its machine.
func remove(ctx context.Context, w *world, r *rand.Rand) error {
	m := one(r, w.members())
	if _, err := w.admin(ctx, "cluster", "remove", m.Name); err != nil {
		w.say("      removing: %v", err)
		return nil // if it was removed after all, it says so and is joined again
	}
	m.in = false
	cut(m.Process)
	return os.RemoveAll(filepath.Join(m.Dir, "data"))
}

// rotateWithoutOne replaces the root while a member is off, which is not waited for.
func rotateWithoutOne(ctx context.Context, w *world, r *rand.Rand) error {
	m := one(r, w.members())
	cut(m.Process)
	kind := one(r, []string{"x509", "x509", "jwt"})
	if _, err := w.admin(ctx, "bundle", "rotate", "--kind", kind, "--taint", "--ack-deadline", "5s",
		"--use-deadline", "20s", "--ignore", m.Name); err != nil {
		w.say("      rotating: %v", err)
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	if out, err := w.Admin(ctx, "bundle", "status", "--kind", kind, "--watch"); err != nil {
		w.say("      rotating: %v: %s", err, out)
	}
	return nil
}

// restore loses every member, and begins anew from a backup.
func restore(ctx context.Context, w *world, r *rand.Rand) error {
	w.quiet.Lock()
	defer w.quiet.Unlock()
	file, key := filepath.Join(w.Dir, "soak.backup"), filepath.Join(w.Dir, "soak.kek")
	of, to := one(r, w.members()), one(r, w.members())
	if _, err := of.Admin(ctx, w.Bin, "backup", "save", "--force", file); err != nil {
		return err
	}
	kek, err := os.ReadFile(filepath.Join(of.Dir, "data", "kek"))
	if err != nil {
		return fmt.Errorf("keeping the backup's key: %w", err)
	}
	if err := os.WriteFile(key, kek, 0o600); err != nil {
		return fmt.Errorf("keeping the backup's key: %w", err)
	}
	w.cutMembers()
	if err := os.RemoveAll(filepath.Join(to.Dir, "data")); err != nil {
		return fmt.Errorf("losing %s: %w", to.Name, err)
	}
	if err := w.command(ctx, r, "backup", "restore", file, "-c", filepath.Join(to.Dir, "server.yaml"),
		"--key", "file:"+key); err != nil {
		return err
	}
	return w.rebuild(ctx, to, r)
}

// recoverFromOne loses all members but one.
func recoverFromOne(ctx context.Context, w *world, r *rand.Rand) error {
	w.quiet.Lock()
	defer w.quiet.Unlock()
	left := one(r, w.members())
	if _, err := entries(ctx, left.admin); err != nil { // once it has answered, it has all that was acknowledged
		return err
	}
	w.cutMembers()
	return w.recoverFrom(ctx, left, r)
}

// recoverFromALaggard loses all members but one that was off for a while.
func recoverFromALaggard(ctx context.Context, w *world, r *rand.Rand) error {
	left := one(r, w.members())
	w.quiet.Lock()
	w.mark()
	w.quiet.Unlock()
	cut(left.Process)
	if r.IntN(2) == 0 {
		if _, err := w.admin(ctx, "bundle", "rotate", "--taint", "--ack-deadline", "5s", "--use-deadline", "15s",
			"--ignore", left.Name); err != nil {
			w.say("      rotating: %v", err)
		}
	}
	pause(ctx, 3*time.Second+upTo(r, 25*time.Second))
	w.quiet.Lock()
	defer w.quiet.Unlock()
	w.cutMembers()
	w.forget()
	return w.recoverFrom(ctx, left, r)
}

func (w *world) recoverFrom(ctx context.Context, left *machine, r *rand.Rand) error {
	if err := w.command(ctx, r, "cluster", "recover", "-c", filepath.Join(left.Dir, "server.yaml"),
		"--confirm", left.Name); err != nil {
		return err
	}
	return w.rebuild(ctx, left, r)
}

// rebuild starts the one member that is left, and joins the others to it. Now and then one of them comes back first
// with its old data, and half of the starts are interrupted.
func (w *world) rebuild(ctx context.Context, from *machine, r *rand.Rand) error {
	if err := w.begin(ctx, from, r); err != nil {
		return err
	}
	for _, m := range w.members() {
		if m == from {
			continue
		}
		if r.IntN(4) == 0 {
			if err := w.haunt(ctx, m); err != nil {
				return err
			}
		}
		if err := w.empty(ctx, m); err != nil {
			return err
		}
		if err := w.begin(ctx, m, r); err != nil {
			return err
		}
	}
	return nil
}

// begin starts a member, perhaps kills it at some step of its start, and waits until it is ready. settle handles a
// member that does not become ready.
func (w *world) begin(ctx context.Context, m *machine, r *rand.Rand) error {
	if err := w.launch(m); err != nil {
		return err
	}
	if dies, after := r.IntN(2) == 0, upTo(r, time.Second); dies {
		pause(ctx, after)
		cut(m.Process)
	}
	for end, starts := time.Now().Add(patience), 0; time.Now().Before(end) && starts < 5 &&
		pause(ctx, 50*time.Millisecond); {
		if _, ok := ready(ctx, m.Health); ok {
			return nil
		}
		if m.Exited() {
			starts++
			if err := w.launch(m); err != nil {
				return err
			}
		}
	}
	return nil
}

// command runs an offline command. In half of the cases it is killed at some step and run again.
func (w *world) command(ctx context.Context, r *rand.Rand, args ...string) error {
	run := func(limit time.Duration) error {
		ctx, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		if out, err := exec.CommandContext(ctx, filepath.Join(w.Bin, "countersign"), args...).
			CombinedOutput(); err != nil {
			return fmt.Errorf("countersign %s: %w: %s", strings.Join(args, " "), err, out)
		}
		return nil
	}
	if dies, after := r.IntN(2) == 0, upTo(r, time.Second); dies && run(after) == nil {
		return nil
	}
	return run(time.Minute)
}

//go:build integration

package faults

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// newHookedWorld is newFaultWorld of members that take a snapshot every second or two, if there is anything new, and
// whose clock is wrong by what is in the file "clock" of their folder.
func newHookedWorld(t *testing.T) *faultWorld {
	t.Helper()
	harness.NeedPrograms(t, "ip", "strace")
	program, err := harness.BuildWithFaults()
	if err != nil {
		t.Fatal(err)
	}
	return newFaultWorld(t, 8*time.Minute, "", func(m *cluster.Member) error {
		m.Bin, m.Env = program,
			[]string{
				"COUNTERSIGN_FAULT_SNAPSHOTS=20 20 500ms", "COUNTERSIGN_FAULT_CLOCK=" + filepath.Join(m.Dir, "clock"),
			}
		return nil
	})
}

// killAt kills a member as it makes a system call, in a snapshot; where describes the interrupted call.
func (r *faultRun) killAt(m *cluster.Member, fault string, trigger func()) (where string) {
	r.t.Helper()
	log := filepath.Join(r.Dir, fmt.Sprintf("strace-%d", r.n))
	tracer, err := r.Inject(r.faultWorld.Ctx, m.Process, log, nil, strings.Replace(fault, ":", ":signal=KILL:", 1))
	if err != nil {
		r.t.Skipf("no injection by strace here: %v", err)
	}
	trigger()
	select {
	case <-m.Done():
	case <-time.After(20 * time.Second):
		r.t.Errorf("%s: never reached", fault)
		tracer.Detach()
		m.Kill()
		return ""
	}
	<-tracer.Done()
	out, err := os.ReadFile(log)
	if err != nil {
		r.t.Fatal(err)
	}
	for line := range strings.Lines(string(out)) {
		if strings.Contains(line, "+++ killed") || strings.Contains(line, "--- SIG") ||
			strings.Contains(line, "resumed") {
			continue
		}
		where = strings.TrimSpace(line)
	}
	return where
}

// killWhen kills a member as soon as a new file in its snapshot folder matches pattern. Each fsync is delayed
// meanwhile, so that the file exists long enough to be seen.
func (r *faultRun) killWhen(m *cluster.Member, pattern string) (where string) {
	r.t.Helper()
	tracer, err := r.Inject(r.faultWorld.Ctx, m.Process, filepath.Join(r.Dir, fmt.Sprintf("strace-%d", r.n)), nil,
		"fsync:delay_enter=200000")
	if err != nil {
		r.t.Skipf("no injection by strace here: %v", err)
	}
	look := func() []string {
		found, err := filepath.Glob(filepath.Join(m.Dir, "data/raft/snapshots", pattern))
		if err != nil {
			r.t.Fatal(err)
		}
		return found
	}
	old := look()
	r.Eventually("there is "+pattern, func() error {
		for _, f := range look() {
			if !slices.Contains(old, f) {
				where = f
				return nil
			}
		}
		return errors.New("not yet")
	})
	m.Kill()
	<-tracer.Done()
	return where
}

// TestFaultSnapshot kills a member at each step of taking a snapshot, and of getting one from the leader.
func TestFaultSnapshot(t *testing.T) {
	harness.Slow(t)
	f := newHookedWorld(t)
	runFault(t, f, "kill -9 at each step of taking a snapshot", func(t *testing.T, r *faultRun) {
		for i, step := range []string{
			"mkdirat:when=1", "*.tmp/meta.json", "*.tmp/state.bin", "renameat:when=1", "*[0-9]", "unlinkat:when=1",
		} {
			leader, others := r.roles()
			m := leader
			if i%2 == 1 {
				m = others[0]
			}
			r.stands[m.Name].Down()
			if strings.Contains(step, "*") {
				t.Logf("%s: killed when there was %s", step, r.killWhen(m, step))
			} else {
				t.Logf("%s: killed at %s", step, r.killAt(m, step, func() {}))
			}
			r.healed()
			r.restart(m)
			r.progress("after " + step)
		}
	})
	runFault(t, f, "kill -9 at each step of getting a snapshot from the leader", func(t *testing.T, r *faultRun) {
		for _, step := range []string{
			"mkdirat:when=1", "fsync:when=1", "renameat:when=1", "fsync:when=2", "fdatasync:when=3",
		} {
			leader, others := r.roles()
			m, rest := others[0], []*cluster.Member{leader, others[1]}
			side := []*cluster.Member{m}
			r.cut(side, rest)
			r.cut(rest, side)
			r.hold(2500 * time.Millisecond) // the others' logs now begin after its end
			r.stands[m.Name].Down()
			t.Logf("%s: killed at %s", step, r.killAt(m, step, func() {
				r.mend(side, rest)
				r.mend(rest, side)
			}))
			r.healed()
			r.restart(m)
			r.progress("after " + step)
		}
	})
}

// TestFaultClock steps the clock of one member, as its own time source shows it.
func TestFaultClock(t *testing.T) {
	harness.Slow(t)
	f := newHookedWorld(t)
	for _, who := range []string{"leader", "follower"} {
		for _, step := range []time.Duration{-2 * time.Hour, -10 * time.Second, 2 * time.Hour} {
			runFault(t, f, fmt.Sprintf("clock of the %s wrong by %v", who, step), func(t *testing.T, r *faultRun) {
				leader, others := r.roles()
				m := leader
				if who == "follower" {
					m = others[0]
				}
				r.setClock(m, step)
			})
		}
	}
	// The agent is connected to one of them, which then takes the agent's SVID for expired.
	runFault(t, f, "clock of each member in turn two hours ahead", func(_ *testing.T, r *faultRun) {
		for _, m := range r.Members {
			r.setClock(m, 2*time.Hour)
		}
	})
}

// setClock makes a member's clock wrong for four seconds.
func (r *faultRun) setClock(m *cluster.Member, step time.Duration) {
	t := r.t
	// Its SVIDs carry its wrong time, so the member is only expected to do no harm.
	r.stands[m.Name].Down()
	clock := filepath.Join(m.Dir, "clock")
	harness.WriteFile(t, clock, []byte(step.String()))
	r.hold(4 * time.Second)
	if err := os.Remove(clock); err != nil {
		t.Fatal(err)
	}
	r.healed()
	harness.UntilReady(t, r.faultWorld.Ctx, m.Process, m.Health)
	r.stands[m.Name].Up(r.faultWorld.Ctx)
}

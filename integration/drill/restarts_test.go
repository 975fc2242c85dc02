//go:build integration

package drill

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/integration/internal/harness"
)

// checkStaysQuiet runs a step that restarts programs of a healthy installation. restarted is the member among them, or
// nil. Meanwhile check runs again and again in each cluster, and may only report that this member is down. Straight
// afterwards it must find nothing at the first attempt.
func (d *drill) checkStaysQuiet(restarted *machine, step func()) {
	if d.round.away.name != "" || !lists("restart upgrade", d.round.procedure.name) {
		step()
		return
	}
	// The faults of another release's check do not count.
	isUnfit := func(m *machine) bool { return m == nil || m == restarted || m.release != d.target }
	others := slices.DeleteFunc(d.members(), isUnfit)
	observers := slices.DeleteFunc(append(others[:min(len(others), 1)], d.machines["site-1"]), isUnfit)

	isAboutRestart := func(f finding) bool {
		if restarted == nil {
			return false
		}
		if f.Where == "cluster" {
			// Only the leader knows the bundle endpoints' status, and the leader may be the one that stops.
			lacksLeader := f.Check == "federation" && strings.HasPrefix(f.What, "cannot get the status")
			return f.Check == "members" || lacksLeader
		}
		// A member that is starting answers before it can issue.
		return lists("members issuing", f.Check) && strings.Contains(f.Where, restarted.name)
	}
	wasMixed := d.hasMixedVersions()
	isAboutRollout := func(f finding) bool { return f.Check == "versions" && (wasMixed || d.hasMixedVersions()) }
	during := d.checkDuring(observers, step)
	for _, r := range during {
		found, err := d.unexpectedIn(r)
		found = slices.DeleteFunc(slices.DeleteFunc(found, isAboutRestart), isAboutRollout)
		if err != nil || len(found) > 0 {
			d.fault("during a restart, check at %s finds %v (error: %v), want at most the member that is down",
				r.at.name, found, err)
		}
	}
	if restarted != nil && restarted.release == d.target {
		observers = append(observers, restarted)
	}
	for _, r := range d.checkAt(observers) {
		found, err := d.unexpectedIn(r)
		found = slices.DeleteFunc(found, d.isAboutVersions)
		if err != nil || len(found) > 0 {
			d.fault("straight after a restart, check at %s finds %v (error: %v), want nothing", r.at.name, found, err)
		}
	}
	d.note("runs of check: %d during the restart, and %d straight after it", len(during), len(observers))
}

// isAboutVersions reports whether a finding truly says that a rollout is incomplete.
func (d *drill) isAboutVersions(f finding) bool {
	return f.Check == "versions" && d.hasMixedVersions()
}

func (d *drill) hasMixedVersions() bool {
	return slices.ContainsFunc(d.members(), func(m *machine) bool { return m.release != d.target })
}

// checkDuring runs check at each machine about once a second until the step ends.
func (d *drill) checkDuring(machines []*machine, step func()) (runs []checkRun) {
	ctx, stop := context.WithCancel(d.ctx)
	command := d.checkCommand()
	var observer sync.WaitGroup
	observer.Go(func() {
		for wait := 100 * time.Millisecond; harness.Pause(ctx, wait); wait = time.Second {
			runs = append(runs, runChecks(d.ctx, command, machines)...)
		}
	})
	func() {
		defer observer.Wait()
		defer stop() // also if the step ends the test
		step()
	}()
	return runs
}

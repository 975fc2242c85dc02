//go:build integration

package drill

import (
	"context"
	"errors"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/integration/internal/harness"
)

// checkStaysQuiet runs a step that restarts programs of a healthy installation. restarted is the member among them, or
// nil. Meanwhile check runs again and again in each cluster, and may only report that this member is down. Straight
// afterwards it must find nothing at the first attempt. See withoutStalls for the exception.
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
			return f.Check == "members"
		}
		// A member that is starting answers before it can issue, and one that is stopping may not finish reading.
		interrupted := f.Check == "audit" && strings.HasPrefix(f.What, "cannot ")
		return (lists("members issuing", f.Check) || interrupted) && strings.Contains(f.Where, restarted.name)
	}
	wasMixed := d.hasMixedVersions()
	isAboutRollout := func(f finding) bool { return f.Check == "versions" && (wasMixed || d.hasMixedVersions()) }
	during := d.checkDuring(observers, step)
	for _, r := range during {
		found, err := d.unexpectedIn(r)
		found = slices.DeleteFunc(slices.DeleteFunc(found, isAboutRestart), isAboutRollout)
		found = d.withoutStalls(r, found)
		if err != nil || len(found) > 0 {
			d.fault("during a restart, check at %s finds %v (error: %v), want at most the member that is down",
				r.at.name, found, err)
		}
	}
	if restarted != nil && restarted.release == d.target {
		observers = append(observers, restarted)
	}
	for _, m := range slices.Backward(observers) { // the restarted member first
		d.checkAfterRestart(m)
	}
	d.note("runs of check: %d during the restart, and %d straight after it", len(during), len(observers))
}

// checkAfterRestart repeats check only while it reports nothing but a stall.
func (d *drill) checkAfterRestart(m *machine) {
	var found []finding
	var err error
	stalled := d.within(patience, func() error {
		r := d.checkAt([]*machine{m})[0]
		found, err = d.unexpectedIn(r)
		found = slices.DeleteFunc(found, d.isAboutVersions)
		if len(found) > 0 && len(d.withoutStalls(r, found)) == 0 {
			return errors.New("the stall does not end")
		}
		return nil
	})
	if err != nil || len(found) > 0 {
		d.fault("straight after a restart, check at %s finds %v (error: %v), want nothing",
			m.name, found, errors.Join(err, stalled))
	}
}

// stalls matches, by check, the findings that a process or a disk has missed a time limit of a few seconds, and what
// follows from that. docs/dev/DRILL.md lists the limits.
var stalls = map[string]*regexp.Regexp{
	"members": regexp.MustCompile(`no answer within|deadline exceeded|i/o timeout|did not answer|has not heard from|` +
		`has not caught up|has no leader|cannot reach a leader|has hung for|has been blocked for`),
	"issuing": regexp.MustCompile(`has hung for|has been blocked for|backup is slow|no leader is reachable`),
	"agents":  regexp.MustCompile(`bundle has not been acknowledged`),
}

// withoutStalls leaves out, and notes, the findings about a stall. All machines share one host, so on a busy host
// these findings are true, whatever has restarted.
func (d *drill) withoutStalls(r checkRun, found []finding) []finding {
	isStall := func(f finding) bool { return stalls[f.Check] != nil && stalls[f.Check].MatchString(f.What) }
	if *idleFlag || !slices.ContainsFunc(found, isStall) {
		return found
	}
	d.note("check at %s reports a stall: %v", r.at.name, found)
	return slices.DeleteFunc(slices.Clone(found), func(f finding) bool {
		isAboutQuorum := f.Check == "members" && f.Where == "cluster"
		return isStall(f) || isAboutQuorum
	})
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

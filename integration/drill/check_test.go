//go:build integration

package drill

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"
)

// A finding is an error or a warning of countersign check.
type finding struct{ Severity, Check, Where, What, Todo, Command string }

func (f finding) String() string {
	return fmt.Sprintf("%s [%s] %s: %s; %s: %s", f.Severity, f.Check, f.Where, f.What, f.Todo, f.Command)
}

// A checkRun is the outcome of countersign check at a member.
type checkRun struct {
	at   *machine
	out  string
	exit error
}

func (d *drill) checkCommand() string {
	return d.manual.command("operate/cluster: countersign check") + " -o json"
}

// runChecks runs the command at all machines at once. It does not use the drill, so any goroutine may call it.
func runChecks(ctx context.Context, command string, machines []*machine) []checkRun {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	runs := make([]checkRun, len(machines))
	var group sync.WaitGroup
	for i, m := range machines {
		group.Go(func() {
			cmd := m.Shell(ctx, command)
			var stderr strings.Builder
			cmd.Stderr, cmd.WaitDelay = &stderr, time.Second
			out, err := cmd.Output()
			if err != nil {
				err = fmt.Errorf("%s# %s: %w\n%s", m.name, command, err, &stderr)
			}
			runs[i] = checkRun{m, string(out), err}
		})
	}
	group.Wait()
	return runs
}

func (d *drill) checkAt(machines []*machine) []checkRun {
	return runChecks(d.ctx, d.checkCommand(), machines)
}

func (d *drill) findingsIn(r checkRun) ([]finding, error) {
	m, out, exit := r.at, r.out, r.exit
	var report struct{ Findings []finding }
	if err := json.Unmarshal([]byte(out), &report); err != nil {
		return nil, errors.Join(exit, err)
	}
	found := slices.DeleteFunc(report.Findings, func(f finding) bool { return f.Severity == "notice" })
	if (exit == nil) != (len(found) == 0) {
		d.fault("check at %s has %d errors and warnings, but its exit status is %v", m.name, len(found), exit)
	}
	return found, nil
}

func (d *drill) unexpectedFindings(m *machine) ([]finding, error) {
	return d.unexpectedIn(d.checkAt([]*machine{m})[0])
}

// unexpectedIn leaves out the warnings that the manual announces.
func (d *drill) unexpectedIn(r checkRun) ([]finding, error) {
	found, err := d.findingsIn(r)
	return slices.DeleteFunc(found, d.allowedFinding), err
}

// checkReports demands that check, at every member, names something that is broken.
func (d *drill) checkReports(broken string) {
	err := d.within(patience, func() error {
		for _, r := range d.checkAt(d.members()) {
			found, err := d.findingsIn(r)
			if err != nil {
				return err
			}
			if !strings.Contains(fmt.Sprint(found), broken) {
				return fmt.Errorf("at %s it finds %v", r.at.name, found)
			}
		}
		return nil
	})
	if err != nil {
		d.fault("check does not report %s: %v", broken, err)
	}
}

// checkRecovery demands that all applications work. If one stays broken, every member must say so, and print a cure.
func (d *drill) checkRecovery() {
	broken := d.awaitTraffic()
	if broken == nil {
		return
	}
	d.note("still broken: %v", broken)
	for _, m := range d.members() {
		found, err := d.unexpectedFindings(m)
		d.must(err)
		if len(found) == 0 {
			d.fault("check at %s finds nothing, although %v", m.name, broken)
		}
	}
	if advised := d.followAdvice(true); d.cure(map[string]bool{}) || advised {
		broken = d.awaitTraffic()
	}
	if broken != nil {
		d.must(fmt.Errorf("no printed command cures this: %w", broken))
	}
}

// allMembers includes those of the other clusters.
func (d *drill) allMembers() []*machine {
	all := d.members()
	for _, name := range []string{"site-1", "partner-1"} {
		if m := d.machines[name]; m != nil {
			all = append(all, m)
		}
	}
	return all
}

// endUnknownLogins is in the text of a finding, because it cannot be undone and has a condition. The drill meets that
// condition, since no other cluster uses its database.
var endUnknownLogins = regexp.MustCompile(`countersign database resume \S+ --end-unknown`)

const setBackupKey = "countersign backup key set"

// cure runs the commands that check prints, as they are and where they are printed. It reports whether there were any.
// It skips the findings in tried, because a cure must work the first time, and adds the others.
func (d *drill) cure(tried map[string]bool) (ran bool) {
	earlier := maps.Clone(tried)
	for _, m := range d.allMembers() {
		found, err := d.unexpectedFindings(m)
		d.must(err)
		for _, f := range found {
			d.note("check at %s: %s", m.name, f)
			command := cmp.Or(endUnknownLogins.FindString(f.Todo), f.Command)
			key := m.name + " " + f.Check
			if command == "" || earlier[key] {
				continue
			}
			ran, tried[key] = true, true
			if strings.Contains(f.Todo, setBackupKey+" FILE") { // the other clusters are set up without one
				m.writePrivate("/tmp/backup.key", d.safe["/etc/countersign/backup.key"], "root")
				m.runCure(setBackupKey + " /tmp/backup.key")
			}
			m.runCure(command)
		}
	}
	return ran
}

// checkIsQuiet demands that check exits with 0 everywhere, at the latest after its own cures.
func (d *drill) checkIsQuiet() {
	quiet := func() error {
		for _, r := range d.checkAt(d.allMembers()) {
			found, err := d.unexpectedIn(r)
			if err != nil {
				return err
			}
			if len(found) > 0 {
				return fmt.Errorf("at %s it finds %v", r.at.name, found)
			}
		}
		return nil
	}
	if d.within(patience/10, quiet) == nil {
		return
	}

	tried := map[string]bool{}
	d.cure(tried)
	err := d.within(patience, quiet)
	// A downstream cluster that was still reconnecting may have replaced its authority since, and now needs a backup.
	if err != nil && d.cure(tried) {
		err = d.within(patience, quiet)
	}
	if err != nil {
		d.fault("all applications work and the cures have run, but check fails: %v", err)
	}
}

// checkIssues tries a member of which systemd has just said that it is ready.
func (d *drill) checkIssues(m *machine) {
	if _, err := m.try("countersign x509 mint --id spiffe://example.org/probe --ttl 30s --write probe"); err != nil {
		d.fault("%s is ready, but does not issue: %v", m.name, err)
	}
}

//go:build integration

package drill

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// A finding is an error or a warning of countersign check.
type finding struct{ Severity, Check, Where, What, Todo, Command string }

func (f finding) String() string {
	return fmt.Sprintf("%s [%s] %s: %s; %s: %s", f.Severity, f.Check, f.Where, f.What, f.Todo, f.Command)
}

func (d *drill) findings(m *machine) ([]finding, error) {
	out, exit := m.try(d.manual.command("OPERATIONS: countersign check") + " -o json")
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

// unexpectedFindings leaves out the warnings that the manual announces.
func (d *drill) unexpectedFindings(m *machine) ([]finding, error) {
	found, err := d.findings(m)
	return slices.DeleteFunc(found, d.allowedFinding), err
}

// checkReports demands that check, at every member, names something that is broken.
func (d *drill) checkReports(broken string) {
	err := d.within(patience, func() error {
		for _, m := range d.members() {
			found, err := d.findings(m)
			if err != nil {
				return err
			}
			if !strings.Contains(fmt.Sprint(found), broken) {
				return fmt.Errorf("at %s it finds %v", m.name, found)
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
	if advised := d.followAdvice(true); d.cure() || advised {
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

// cure runs the commands that check prints, as they are and where they are printed. It reports whether there were any.
func (d *drill) cure() (ran bool) {
	for _, m := range d.allMembers() {
		found, err := d.unexpectedFindings(m)
		d.must(err)
		for _, f := range found {
			d.note("check at %s: %s", m.name, f)
			if f.Command == "" {
				continue
			}
			ran = true
			m.runCure(f.Command)
		}
	}
	return ran
}

// checkIsQuiet demands that check exits with 0 everywhere, at the latest after its own cures.
func (d *drill) checkIsQuiet() {
	quiet := func() error {
		for _, m := range d.allMembers() {
			found, err := d.unexpectedFindings(m)
			if err != nil {
				return err
			}
			if len(found) > 0 {
				return fmt.Errorf("at %s it finds %v", m.name, found)
			}
		}
		return nil
	}
	if d.within(patience/10, quiet) == nil {
		return
	}
	d.cure()
	if err := d.within(patience, quiet); err != nil {
		d.fault("all applications work and the cures have run, but check fails: %v", err)
	}
}

// checkIssues tries a member of which systemd has just said that it is ready.
func (d *drill) checkIssues(m *machine) {
	if _, err := m.try("countersign x509 mint --id spiffe://example.org/probe --ttl 30s --write probe"); err != nil {
		d.fault("%s is ready, but does not issue: %v", m.name, err)
	}
}

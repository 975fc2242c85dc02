//go:build integration

package integration

import (
	"maps"
	"os/exec"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"

	"countersign.io/countersign/internal/manual"
)

// A ledger holds what the shells of one test have run.
type ledger struct {
	sync.Mutex
	scripts map[string]bool
	places  []map[string]string
}

var ledgers sync.Map // by the test's name

// typesManual makes a test fail at its end if it has not done its duties.
func typesManual(t *testing.T) {
	book := &ledger{scripts: map[string]bool{}}
	ledgers.Store(t.Name(), book)
	if len(dutyLines(t)) == 0 {
		t.Fatalf("manualDuties has no line for %s", t.Name())
	}
	t.Cleanup(func() {
		ledgers.Delete(t.Name())
		if t.Failed() || t.Skipped() {
			return
		}
		book.Lock()
		defer book.Unlock()
		scripts, lines := slices.Collect(maps.Keys(book.scripts)), manualLines(t)
		for _, d := range manualDuties() {
			if _, err := exec.LookPath(d.needs); d.test != t.Name() || d.needs != "" && err != nil {
				continue
			}
			placeholders := strings.Fields(d.placeholders)
			for _, places := range book.places {
				placeholders = slices.AppendSeq(placeholders, maps.Keys(places))
			}
			for _, l := range lines {
				holds := func(script string) bool { return l.RanIn(script, placeholders) }
				if d.covers(l) && !slices.ContainsFunc(scripts, holds) {
					t.Errorf("%s: the test has not run this line as it stands:\n%s", l.Where(), l.Text)
				}
			}
		}
	})
}

// dutyLines returns the lines that a test must run, in the order of each page.
func dutyLines(t *testing.T) []manual.Line {
	duties := manualDuties()
	return slices.DeleteFunc(manualLines(t), func(l manual.Line) bool {
		return !slices.ContainsFunc(duties, func(d duty) bool { return d.test == t.Name() && d.covers(l) })
	})
}

// noteRun notes a script that has succeeded, or that has started a server.
func noteRun(t *testing.T, script string) {
	inLedger(t, func(book *ledger) { book.scripts[script] = true })
}

// declarePlaces makes the map's keys placeholders, also those that it gets later.
func declarePlaces(t *testing.T, places map[string]string) {
	inLedger(t, func(book *ledger) { book.places = append(book.places, places) })
}

func inLedger(t *testing.T, note func(*ledger)) {
	for name := t.Name(); name != "."; name = path.Dir(name) {
		if found, ok := ledgers.Load(name); ok {
			book := found.(*ledger)
			book.Lock()
			note(book)
			book.Unlock()
		}
	}
}

//go:build integration

package drill

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
)

// A ledger holds, by procedure, the procedures after which it has passed. Its file has a line for each round:
//
//	passed COMMIT SEED restart taint:site
type ledger map[string]map[string]bool

func (l ledger) add(previous, procedure string) {
	if l[procedure] == nil {
		l[procedure] = map[string]bool{}
	}
	l[procedure][previous] = true
}

func readLedger(t *testing.T) ledger {
	text, err := os.ReadFile(*ledgerFlag)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		t.Fatal(err)
	}
	l := ledger{}
	for line := range strings.Lines(string(text)) {
		fields := strings.Fields(line)
		if len(fields) != 5 {
			t.Fatalf("%s has the line %q, want five words", *ledgerFlag, line)
		}
		procedure, _, _ := strings.Cut(fields[4], ":")
		if fields[0] == "passed" {
			l.add(fields[3], procedure)
		}
	}
	return l
}

// record adds the round that has just ended. The first one of an installation follows no other, and does not count.
func (d *drill) record(passed bool) {
	if *ledgerFlag == "" || len(d.played) < 2 || d.ctx.Err() != nil {
		return
	}
	result := "failed"
	if passed {
		result = "passed"
	}
	file, err := os.OpenFile(*ledgerFlag, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644)
	d.must(err)
	_, err = fmt.Fprintln(file, result, d.target.name, d.plan.seed, d.played[len(d.played)-2], d.round)
	d.must(errors.Join(err, file.Close()))
}

// describe names a commit, or the working tree for "".
func describe(commit string) string {
	if commit != "" {
		return commit
	}
	out, _ := exec.Command("git", "describe", "--always", "--dirty").Output() // a source archive has no commit
	return cmp.Or(strings.TrimSpace(string(out)), "unknown")
}

// due returns the procedures that lack runs. Those with the fewest come first.
func (l ledger) due(random *rand.Rand, possible []procedure) []procedure {
	due := slices.DeleteFunc(slices.Clone(possible), func(c procedure) bool { return len(l[c.name]) >= *timesFlag })
	random.Shuffle(len(due), func(i, j int) { due[i], due[j] = due[j], due[i] })
	slices.SortStableFunc(due, func(a, b procedure) int { return len(l[a.name]) - len(l[b.name]) })
	return due
}

// choose returns a quick procedure, and then those that are due, each after one that it has not yet followed.
func (l ledger) choose(random *rand.Rand, possible []procedure) []procedure {
	due := l.due(random, possible)
	if len(due) == 0 {
		return nil
	}
	if i := slices.IndexFunc(due, isUpgrade); i > 0 { // it can only be the second round
		due[0], due[i] = due[i], due[0]
	}
	openers := slices.DeleteFunc(slices.Clone(possible), func(c procedure) bool {
		return !c.opener || c.name == due[0].name || l[due[0].name][c.name]
	})
	if len(openers) == 0 {
		openers = slices.DeleteFunc(slices.Clone(possible), func(c procedure) bool { return !c.opener })
	}
	chosen := []procedure{openers[random.IntN(len(openers))]}
	for len(chosen) < max(*roundsFlag, 2) {
		previous := chosen[len(chosen)-1].name
		i := slices.IndexFunc(due, func(c procedure) bool {
			return c.name != previous && !l[c.name][previous] && (len(chosen) == 1 || !isUpgrade(c))
		})
		if i < 0 {
			break
		}
		l.add(previous, due[i].name)
		chosen = append(chosen, due[i])
		due = l.due(random, possible)
	}
	return chosen
}

func (l ledger) String() string {
	var lines []string
	for _, c := range procedures() {
		previous := slices.Sorted(maps.Keys(l[c.name]))
		lines = append(lines, fmt.Sprintf("%-17s %d, after %v", c.name, len(previous), previous))
	}
	return strings.Join(lines, "\n")
}

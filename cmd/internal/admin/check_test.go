package admin

import (
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/cmd/internal/admin/check"
	"countersign.io/countersign/cmd/internal/cli"
)

func TestCheckBlocks(t *testing.T) {
	r := &check.Report{Examined: strings.Fields(strings.Repeat("members ", 30))}
	r.Add(check.Error, "members", "member ca-3", strings.Repeat("it is down\n", 20), strings.Repeat("start it ", 20))
	r.Add(check.Notice, "new", "cluster", "what", "edit it")
	var text string
	for _, row := range findingsTable(r).Rows {
		line := strings.Join(row, "")
		if text += line + "\n"; len(line) > 80 {
			t.Errorf("too wide: %s", line)
		}
	}
	if !strings.Contains(text, "start it\n  $ countersign cluster status\n\nnotice [new] cluster\n  what\n"+
		"  to do: edit it\n\n1 error, 0 warnings, 1 notice; examined: ") {
		t.Error(text)
	}
	for _, k := range check.Kinds {
		if args, ours := strings.CutPrefix(k.Next, "countersign "); ours {
			if c, _, err := newRoot().Find(strings.Fields(args)); err != nil || c.HasSubCommands() {
				t.Errorf("%s: there is no command %s", k.Name, k.Next)
			}
		}
	}
}

func TestCheckOrderAndVerdict(t *testing.T) {
	r := &check.Report{}
	r.Add(check.Notice, "members", "a", "x", "y")
	r.Add(check.Warning, "kek", "b", "x", "y")
	r.Add(check.Error, "clock", "c", "x", "y")
	r.Add(check.Warning, "backups", "d", "x", "y")
	r.SortAndFilter([]string{"kek"})
	var got []string
	for _, f := range r.Findings {
		got = append(got, f.Check)
	}
	if !slices.Equal(got, []string{"clock", "backups", "members"}) || r.Ignored != 1 {
		t.Errorf("%v, %d ignored", got, r.Ignored)
	}
	if err := r.Verdict(); cli.ExitCode(err) != cli.ExitFailure ||
		!strings.Contains(err.Error(), "1 error, 1 warning:") {
		t.Errorf("got %v", err)
	}
	r.SortAndFilter([]string{"clock", "backups"})
	if err := r.Verdict(); err != nil {
		t.Errorf("a notice is no reason: %v", err)
	}
}

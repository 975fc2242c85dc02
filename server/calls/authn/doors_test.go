package authn

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

var update = flag.Bool("update", false, "rewrite the table of doors in docs/dev/DOORS.md")

func doorsPage() string {
	var b strings.Builder
	b.WriteString("| condition | what must hold |\n| --- | --- |\n")
	for _, c := range conditions {
		fmt.Fprintf(&b, "| %s | %s |\n", c.name, c.holds)
	}
	b.WriteString("\n| door | requires every condition, except |\n| --- | --- |\n")
	for _, d := range doors[1:] {
		var reasons, cells []string
		for _, why := range d.waived {
			if why != "" && !slices.Contains(reasons, why) {
				reasons = append(reasons, why)
			}
		}
		for _, why := range reasons {
			var names []string
			for c, other := range d.waived {
				if other == why {
					names = append(names, "*"+conditions[c].name+"*")
				}
			}
			if len(names) == len(conditions) {
				names = []string{"all"}
			}
			cells = append(cells, strings.Join(names, ", ")+", because "+why)
		}
		if len(cells) == 0 {
			cells = []string{"none"}
		}
		fmt.Fprintf(&b, "| %s | %s |\n", d.name, strings.Join(cells, "; "))
	}
	return b.String()
}

func TestDoorsPage(t *testing.T) {
	const file, begin, end = "../../../docs/dev/DOORS.md", "<!-- doors -->\n", "<!-- end of doors -->\n"
	page, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	before, rest, _ := strings.Cut(string(page), begin)
	have, after, found := strings.Cut(rest, end)
	switch {
	case !found:
		t.Fatalf("%s lacks the marks of the table", file)
	case *update:
		if err := os.WriteFile(file, []byte(before+begin+doorsPage()+end+after), 0o644); err != nil {
			t.Fatal(err)
		}
	case have != doorsPage():
		t.Errorf("%s is out of date: run go test ./server/calls/authn -run TestDoorsPage -update", file)
	}
}

func TestTableIsComplete(t *testing.T) {
	for c, cond := range conditions {
		if cond.name == "" || cond.holds == "" || cond.judge == nil {
			t.Errorf("condition %d is incomplete", c)
		}
		if Open.requires(condition(c)) {
			t.Errorf("strangers would be refused for the condition %s: waive it at the door Open", cond.name)
		}
	}
	for d, row := range doors[1:] {
		if row.name == "" {
			t.Errorf("door %d has no row", d+1)
		}
	}
	for _, d := range []Door{0, doorCount} {
		_, err := New(Config{Now: time.Now}).Confirm(t.Context(), Principal{}, d)
		if !errors.Is(err, identity.ErrDenied) {
			t.Errorf("door %d says %v", d, err)
		}
	}
}

package breadth

import (
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const root = "../../.."

// matchesIn returns the first group of each match in the files.
func matchesIn(t *testing.T, files, expression string) (found []string) {
	t.Helper()
	paths, _ := filepath.Glob(filepath.Join(root, files))
	for _, path := range paths {
		text, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		if strings.HasSuffix(path, "_test.go") {
			continue
		}
		for _, match := range regexp.MustCompile(expression).FindAllStringSubmatch(string(text), -1) {
			found = append(found, match[1])
		}
	}
	if len(found) == 0 {
		t.Fatalf("nothing in %s matches %s", files, expression)
	}
	return found
}

// commands reads the reference, which the commands' own tests keep equal to the programs.
func commands(t *testing.T) []string {
	t.Helper()
	return matchesIn(t, "docs/reference/commands.md", `(?m)^### (countersign.*)$`)
}

func runs(r row, command string) bool { return strings.HasPrefix(r.invocation()+" ", command+" ") }

func TestEveryCommandHasARowOrAReason(t *testing.T) {
	rows, excused := slices.Concat(sequences()...), slices.Concat(slices.Collect(maps.Values(untimed))...)
	known := commands(t)
	for _, command := range known {
		timed := slices.ContainsFunc(rows, func(r row) bool { return runs(r, command) })
		switch hasReason := slices.Contains(excused, command); {
		case !timed && !hasReason:
			t.Errorf("%q is not timed. Add a row to commands.go or changes.go, or a reason to untimed.go", command)
		case timed && hasReason:
			t.Errorf("%q has a row, so remove it from untimed.go", command)
		}
	}

	for _, command := range excused {
		if !slices.Contains(known, command) {
			t.Errorf("untimed.go names %q, which is no command", command)
		}
	}
	for _, r := range rows {
		if r.line != "" && !slices.ContainsFunc(known, func(command string) bool { return runs(r, command) }) {
			t.Errorf("the row %q runs no command that exists", r.name)
		}
	}
}

func TestEveryConsolePageHasARow(t *testing.T) {
	rows := slices.Concat(sequences()...)
	for _, page := range matchesIn(t, "cmd/console/*.go", `\bpath: "([a-z-]+)", title: `) {
		if !slices.ContainsFunc(rows, func(r row) bool { return r.page == page }) {
			t.Errorf("the console's page %q is not timed. Add a row to routes.go", page)
		}
	}
}

// The results are kept by name.
func TestRowsHaveDifferentNames(t *testing.T) {
	seen := map[string]bool{}
	for _, r := range slices.Concat(sequences()...) {
		if seen[r.name] {
			t.Errorf("two rows have the name %q", r.name)
		}
		seen[r.name] = true
	}
}

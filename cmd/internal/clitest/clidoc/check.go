package clidoc

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

// Flags holds the test flags that make the checks write their files.
type Flags struct {
	Update             *bool
	ManDir, ManVersion *string
}

// NewFlags defines the flags. A command's test package calls it once.
func NewFlags() Flags {
	return Flags{
		Update:     flag.Bool("update", false, "write docs/reference/commands.md and the records in testdata anew"),
		ManDir:     flag.String("man", "", "write the man pages into this folder"),
		ManVersion: flag.String("manversion", "dev", "of the man pages"),
	}
}

const cliPage = "../../../docs/reference/commands.md" // from the folder of a command

// CheckPage checks that docs/reference/commands.md matches the commands' help.
func CheckPage(t *testing.T, root *cobra.Command, f Flags) {
	t.Helper()
	raw, err := os.ReadFile(cliPage)
	if err != nil {
		t.Fatal(err)
	}
	page, err := Replace(string(raw), root.Name(), Markdown(root))
	if err != nil {
		t.Fatal(err)
	}
	codes := "| code | meaning |\n| --- | --- |\n"
	for _, c := range exitCodes() {
		codes += fmt.Sprintf("| %d | %s |\n", c.code, c.meaning)
	}
	if page, err = Replace(page, "exit codes", codes); err != nil {
		t.Fatal(err)
	}
	if page == string(raw) {
		return
	}
	if !*f.Update {
		t.Fatal("docs/reference/commands.md is not current: " +
			"go test -p 1 ./cmd/internal/{admin,node} -run TestCLIPage -update")
	}
	if err := os.WriteFile(cliPage, []byte(page), 0o644); err != nil {
		t.Fatal(err)
	}
}

// CheckMan generates the man pages. For make man it writes them to the requested folder.
func CheckMan(t *testing.T, root *cobra.Command, f Flags) {
	t.Helper()
	dir := *f.ManDir
	if dir == "" {
		dir = t.TempDir()
	}
	if err := Man(root, *f.ManVersion, dir); err != nil {
		t.Fatal(err)
	}
	for _, c := range Leaves(root) {
		page, err := os.ReadFile(filepath.Join(dir, strings.ReplaceAll(c.CommandPath(), " ", "-")+".1"))
		if err != nil || !strings.HasPrefix(string(page), ".nh\n.TH") ||
			!strings.Contains(string(page), ".SH EXAMPLE") {
			t.Errorf("%s: %v", c.CommandPath(), err)
		}
	}
}

// CheckWhole checks that every runnable command is complete, and that there are no fewer than least. printNothing lists
// the paths of commands that need no output format, because they run until interrupted or answer by their exit code.
func CheckWhole(t *testing.T, root *cobra.Command, least int, printNothing ...string) {
	t.Helper()
	leaves := Leaves(root)
	if len(leaves) < least {
		t.Fatalf("only %d commands", len(leaves))
	}
	for _, c := range leaves {
		path := c.CommandPath()
		if c.Short == "" || example(c) == "" || c.Args == nil || c.RunE == nil {
			t.Errorf("%s: Short %q, Example %q, Args %t, RunE %t",
				path, c.Short, c.Example, c.Args != nil, c.RunE != nil)
		}
		c.InheritedFlags() // merges the parents' flags into c.Flags
		has := c.Flags().Lookup("output") != nil
		if prints := !slices.Contains(printNothing, path); prints != has {
			t.Errorf("%s: it has -o: %t", path, has)
		}
		if use := strings.Fields(c.Use); len(use) > 1 &&
			slices.Contains([]string{"NAME", "[NAME]", "ENTRY-ID", "SPIFFE-ID"}, use[1]) && c.ValidArgsFunction == nil {
			t.Errorf("%s: the shell does not complete its names", path)
		}
	}
}

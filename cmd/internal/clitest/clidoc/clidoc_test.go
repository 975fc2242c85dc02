package clidoc

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

func tree() *cobra.Command {
	root := &cobra.Command{Use: "tool", Short: "A tool"}
	group := &cobra.Command{Use: "group", Short: "A group"}
	group.PersistentFlags().String("shared", "x", "what | all have")
	for _, name := range []string{"a", "b", "c", "d"} {
		c := &cobra.Command{
			Use: name + " NAME", Short: "Does " + name,
			Example: "  tool group " + name + " /x\n  tool group " + name + " y",
			Run:     func(*cobra.Command, []string) {},
		}
		if name == "b" {
			c.Flags().BoolP("own", "o", false, "only here")
		}
		group.AddCommand(c)
	}
	group.AddCommand(&cobra.Command{Use: "secret", Hidden: true, Run: func(*cobra.Command, []string) {}})
	root.AddCommand(group)
	return root
}

func TestMarkdown(t *testing.T) {
	root := tree()
	leaves := Leaves(root)
	for _, c := range leaves {
		c.Flags().Bool("dry-run", false, "change nothing")
	}
	for _, c := range leaves[1:3] {
		c.Flags().Int("size", 3, "how large")
		c.Flags().String("colour", "", "which colour")
	}
	own := &cobra.Command{Use: "try", Short: "Tries", Example: "  tool try", Run: func(*cobra.Command, []string) {}}
	own.Flags().Bool("dry-run", false, "in other words")
	root.AddCommand(own)
	leaves[0].Long = "Does a. It signs\nX.509. More follows.\n\nAnd more."
	leaves[2].Long = "Does c. It has two steps:\n\nThe first, and the second."
	leaves[2].Example = "  prepare # for tool group c\n  tool group c \\\n    x\n  tool group c y"
	leaves[3].Use, leaves[3].Example = "d -- COMMAND", "  tool group d x --dry-run"
	leaves[3].Flags().Int("size", 4, "how large")
	leaves[3].Flags().String("colour", "", "which colour")
	root.AddCommand(&cobra.Command{
		Use: "look", Long: "Looks. It changes nothing.", Example: "  tool look", Run: func(*cobra.Command, []string) {},
	})
	const want = `## tool

A tool.

### Flags that many commands share

- '--shared string': what | all have (default x)

A command has these flags if its usage line names them:

- '--dry-run': change nothing

### tool group a

    tool group a NAME [--dry-run]

Does a. It signs
X.509.

    tool group a /x

### tool group b

    tool group b NAME [--dry-run]

Does b.

    tool group b /x

- '--colour string': which colour
- '-o, --own': only here
- '--size int': how large (default 3)

### tool group c

    tool group c NAME [--dry-run]

Does c.

    tool group c \
      x

- '--colour string', '--size int': as for [group b](#tool-group-b)

### tool group d

    tool group d [--dry-run] -- COMMAND

Does d.

- '--colour string': which colour
- '--size int': how large (default 4)

### tool look

Looks.

### tool try

    tool try [--dry-run]

Tries.
`
	if got := Markdown(root); got != strings.ReplaceAll(want, "'", "`") {
		t.Errorf("got\n%s", got)
	}
}

func TestReplace(t *testing.T) {
	page := "head\n<!-- begin x -->\nold\n<!-- end x -->\ntail\n"
	got, err := Replace(page, "x", "new\n")
	if err != nil || got != "head\n<!-- begin x -->\nnew\n<!-- end x -->\ntail\n" {
		t.Errorf("%q, %v", got, err)
	}
	for _, bad := range []string{"", "<!-- begin x -->\n", "<!-- end x -->\n<!-- begin x -->\n"} {
		if _, err := Replace(bad, "x", "new"); err == nil {
			t.Errorf("%q was taken", bad)
		}
	}
}

func TestMan(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "man1")
	t.Setenv("SOURCE_DATE_EPOCH", "1800000000")
	if err := Man(tree(), "v9", dir); err != nil {
		t.Fatal(err)
	}
	raw, err := os.ReadFile(filepath.Join(dir, "tool-group-b.1"))
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{".TH", "TOOL", "Jan 2027", "Countersign v9", ".SH EXAMPLE"} {
		if !strings.Contains(string(raw), want) {
			t.Errorf("%q is not in\n%s", want, raw)
		}
	}
	if _, err := os.Stat(filepath.Join(dir, "tool-group-secret.1")); err == nil {
		t.Error("a hidden command has a page")
	}
}

package clidoc

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"countersign.io/countersign/cmd/internal/cli"
)

// commonTo is how many commands must have an identical flag for it to be documented only once.
const commonTo = 4

// flagDoc is a flag as the page shows it. Two commands have the same flag if these are equal.
type flagDoc struct{ name, syntax, usage string }

func (f flagDoc) String() string { return fmt.Sprintf("- `%s`: %s\n", f.syntax, f.usage) }

// explainedBy reports whether the shared flag g explains f. Commands word --dry-run differently, but it does the same.
func (f flagDoc) explainedBy(g flagDoc) bool {
	return f == g || f.name == "dry-run" && g.name == f.name
}

// Markdown renders the tree as a chapter: first the shared flags, then each command with a summary, one example and
// its other flags.
func Markdown(root *cobra.Command) string {
	leaves := Leaves(root)
	inherited := common(leaves, (*cobra.Command).InheritedFlags, nil)
	optional := common(leaves, (*cobra.Command).LocalFlags, inherited)

	var b strings.Builder
	fmt.Fprintf(&b, "## %s\n\n%s\n\n### Flags that many commands share\n\n%s",
		root.Name(), summary(root), list(inherited))
	if len(optional) > 0 {
		fmt.Fprintf(&b, "\nA command has these flags if its usage line names them:\n\n%s", list(optional))
	}
	own := make([][]flagDoc, len(leaves))
	for i, c := range leaves {
		usage := strings.Replace(c.UseLine(), " [flags]", "", 1)
		for _, f := range flagDocs(c.Flags()) { // common has merged the parents' flags into c.Flags
			switch {
			case slices.ContainsFunc(optional, f.explainedBy):
				usage = withFlag(usage, f)
			case !slices.Contains(inherited, f):
				own[i] = append(own[i], f)
			}
		}
		fmt.Fprintf(&b, "\n### %s\n\n", c.CommandPath())
		if usage != c.CommandPath() {
			fmt.Fprintf(&b, "    %s\n\n", usage)
		}
		fmt.Fprintf(&b, "%s\n", summary(c))
		// An example with no more than a plain name and a shared flag adds nothing to the heading and the usage line.
		block := example(c)
		if !plainName.MatchString(strings.TrimPrefix(strings.TrimSpace(block), c.CommandPath())) {
			fmt.Fprintf(&b, "\n%s", block)
		}
		if len(own[i]) > 0 {
			fmt.Fprintf(&b, "\n%s", listAfter(own[i], leaves[:i], own[:i]))
		}
	}
	return b.String()
}

// common returns the flags that commonTo commands have. Of several with one name it takes the most frequent, and none
// whose name is in taken.
func common(leaves []*cobra.Command, of func(*cobra.Command) *pflag.FlagSet, taken []flagDoc) (out []flagDoc) {
	counts := map[flagDoc]int{}
	for _, c := range leaves {
		for _, f := range flagDocs(of(c)) {
			counts[f]++
		}
	}
	for _, f := range slices.SortedFunc(maps.Keys(counts), func(a, b flagDoc) int {
		return cmp.Or(cmp.Compare(a.name, b.name), counts[b]-counts[a], cmp.Compare(a.String(), b.String()))
	}) {
		sameName := func(g flagDoc) bool { return g.name == f.name }
		if counts[f] >= commonTo && !slices.ContainsFunc(slices.Concat(taken, out), sameName) {
			out = append(out, f)
		}
	}
	return out
}

func flagDocs(set *pflag.FlagSet) (out []flagDoc) {
	set.VisitAll(func(f *pflag.Flag) {
		if f.Hidden {
			return
		}
		kind, usage := pflag.UnquoteUsage(f)
		syntax := strings.TrimSpace("--" + f.Name + " " + kind)
		if f.Shorthand != "" {
			syntax = "-" + f.Shorthand + ", " + syntax
		}
		if !slices.Contains([]string{"", "false", "0", "0s", "[]"}, f.DefValue) {
			usage += " (default " + f.DefValue + ")"
		}
		out = append(out, flagDoc{f.Name, syntax, strings.ReplaceAll(usage, "\n", " ")})
	})
	return out
}

// withFlag names a flag in a usage line, before the arguments that follow "--".
func withFlag(usage string, f flagDoc) string {
	head, _, _ := strings.Cut(usage, " -- ")
	return head + " [" + f.syntax + "]" + usage[len(head):]
}

func list(flags []flagDoc) string {
	var b strings.Builder
	for _, f := range flags {
		b.WriteString(f.String())
	}
	return b.String()
}

// listAfter lists a command's flags. Where an earlier command has several of them too, it refers to that one.
func listAfter(flags []flagDoc, earlier []*cobra.Command, theirs [][]flagDoc) string {
	var same []string
	rest, path := flags, ""
	for i, c := range earlier {
		var shared []string
		var others []flagDoc
		for _, f := range flags {
			if slices.Contains(theirs[i], f) {
				shared = append(shared, "`"+f.syntax+"`")
			} else {
				others = append(others, f)
			}
		}
		if len(shared) > max(1, len(same)) {
			same, rest, path = shared, others, c.CommandPath()
		}
	}
	if same == nil {
		return list(flags)
	}
	_, name, _ := strings.Cut(path, " ")
	return fmt.Sprintf("%s- %s: as for [%s](#%s)\n",
		list(rest), strings.Join(same, ", "), name, strings.ReplaceAll(path, " ", "-"))
}

var (
	sentence  = regexp.MustCompile(`(?s).*?\.(\s|$)`)
	plainName = regexp.MustCompile(`^( [a-z][\w./-]*)?( --dry-run| -o \w+)?$`)
)

// summary returns the first sentence of a description, or all of a description that warns. A command that changes
// the cluster, and so has --dry-run or --confirm, also gets the second sentence of its first paragraph, which names
// the consequence. A sentence that ends with a colon is left out, because it introduces the next paragraph.
func summary(c *cobra.Command) string {
	if c.Annotations[cli.Warns] != "" {
		return c.Long
	}
	text, _, _ := strings.Cut(cmp.Or(c.Long, c.Short), "\n\n")
	if !strings.HasSuffix(text, ".") && !strings.HasSuffix(text, ":") {
		text += "."
	}
	most := 1
	if c.Flags().Lookup("dry-run") != nil || c.Flags().Lookup("confirm") != nil {
		most = 2
	}
	return cmp.Or(strings.TrimSpace(strings.Join(sentence.FindAllString(text, most), "")), c.Short+".")
}

// example returns the first example that calls the command, with its continuation lines, as a code block.
func example(c *cobra.Command) (block string) {
	for line := range strings.SplitSeq(c.Example, "\n") {
		if code, _, _ := strings.Cut(line, "# "); block == "" && !strings.Contains(code, c.CommandPath()) {
			continue
		}
		block += "  " + line + "\n" // the line has two spaces already
		if !strings.HasSuffix(line, `\`) {
			break
		}
	}
	return block
}

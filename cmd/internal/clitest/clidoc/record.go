package clidoc

import (
	"io"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"countersign.io/countersign/cmd/internal/cli"
)

// CheckRecord compares what a program does with the file that records it.
func CheckRecord(t *testing.T, file, got string, f Flags) {
	t.Helper()
	if *f.Update {
		if err := os.WriteFile(file, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	if got == string(want) {
		return
	}

	gotParts, wantParts := strings.Split(got, "\n\n"), strings.Split(string(want), "\n\n")
	for _, part := range wantParts {
		if !slices.Contains(gotParts, part) {
			t.Errorf("want:\n%s", part)
		}
	}
	for _, part := range gotParts {
		if !slices.Contains(wantParts, part) {
			t.Errorf("got:\n%s", part)
		}
	}
	t.Errorf("%s is not current. If the change breaks no released behaviour, repeat %s with -update", file, t.Name())
}

// The answers of a flag to an empty value, in the order of the record.
const (
	rejectsEmpty = "rejects empty"
	acceptsAlone = "accepts empty as the only value"
	acceptsBlank = "rejects empty, but accepts a space"
	acceptsEmpty = "accepts empty"
)

// RecordFlags lists the aliases and flags of each command, their syntax, and which flags and arguments let an empty
// value reach the command. The flags that a command shares with its subcommands are listed once for each different set.
func RecordFlags(newRoot func() *cobra.Command) string {
	var parts []string
	firstWith := map[string]string{}
	var add func(c *cobra.Command)
	add = func(c *cobra.Command) {
		path := strings.Fields(c.CommandPath())[1:]
		lines := recordSet(newRoot, path, c.LocalNonPersistentFlags(), "")
		if len(c.Aliases) > 0 {
			lines += "\n  aliases: " + strings.Join(c.Aliases, " ")
		}
		if !c.HasSubCommands() {
			lines += recordArguments(newRoot, path, c)
		}
		if syntax := cli.ArgumentSyntax(c); syntax != "" {
			lines += "\n  argument: read as " + string(syntax)
		}

		shared := recordSet(newRoot, path, c.PersistentFlags(), "shared, ")
		if first, seen := firstWith[shared]; seen && shared != "" {
			shared = "\n  shared: as for " + first
		} else {
			firstWith[shared] = strings.Join(path, " ")
		}

		parts = append(parts, c.CommandPath()+shared+lines)
		for _, sub := range c.Commands() {
			add(sub)
		}
	}
	add(newRoot())
	return strings.Join(parts, "\n\n") + "\n"
}

func recordSet(newRoot func() *cobra.Command, path []string, set *pflag.FlagSet, label string) (lines string) {
	names := map[string][]string{}
	var syntaxes []string
	set.VisitAll(func(f *pflag.Flag) {
		name := "--" + f.Name
		answer := answerToEmpty(newRoot, path, name, strings.HasPrefix(f.Value.Type(), "string"))
		if syntax := cli.FlagSyntax(f); syntax != "" {
			syntaxes = append(syntaxes, name+" as "+string(syntax))
		}
		if f.Shorthand != "" {
			name += "/-" + f.Shorthand
		}
		names[answer] = append(names[answer], name)
	})

	for _, answer := range []string{rejectsEmpty, acceptsAlone, acceptsBlank, acceptsEmpty} {
		if len(names[answer]) > 0 {
			lines += "\n  " + label + answer + ": " + strings.Join(names[answer], " ")
		}
	}
	if len(syntaxes) > 0 {
		lines += "\n  " + label + "reads " + strings.Join(syntaxes, ", ")
	}
	return lines
}

func answerToEmpty(newRoot func() *cobra.Command, path []string, flag string, isText bool) string {
	rejects := func(args ...string) bool {
		text := parseOnly(newRoot, path, args...)
		return strings.Contains(text, flag+" is empty") || strings.Contains(text, flag+`" flag: `)
	}

	alone := rejects(flag + "=")
	switch {
	case alone && isText && !rejects(flag+"= "):
		return acceptsBlank
	case alone:
		return rejectsEmpty
	case rejects(flag+"=a.test:1", flag+"="):
		return acceptsAlone
	}
	return acceptsEmpty
}

func recordArguments(newRoot func() *cobra.Command, path []string, c *cobra.Command) string {
	// A command that runs another program may take its arguments only after "--".
	if c.ValidateArgs([]string{"a"}) != nil && parseOnly(newRoot, path, "--", "a") != "" {
		return ""
	}
	if strings.Contains(parseOnly(newRoot, path, "--", ""), "argument 1 is empty") {
		return "\n  argument: rejects empty"
	}
	return "\n  argument: accepts empty"
}

// parseOnly returns the error message for a command line, without running the command.
func parseOnly(newRoot func() *cobra.Command, path []string, args ...string) string {
	root, free := Temporary(newRoot)
	defer free()
	for _, group := range slices.Clone(root.Commands()) { // their preparation would take most of the time
		if !slices.Contains(path, group.Name()) {
			root.RemoveCommand(group)
		}
	}
	cmd, _, err := root.Find(path)
	if err != nil {
		return err.Error()
	}
	cmd.RunE = func(*cobra.Command, []string) error { return nil }

	var errOut strings.Builder
	cli.Execute(root, slices.Concat(path, args), io.Discard, &errOut)
	return errOut.String()
}

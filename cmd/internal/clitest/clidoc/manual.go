package clidoc

import (
	"errors"
	"os"
	"slices"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"countersign.io/countersign/internal/testing/manual"
)

// CheckManual checks that each call of the program in the manual names a command with its flags and arguments. A call
// in prose or in a table may leave out arguments and values.
func CheckManual(t *testing.T, newRoot func() *cobra.Command) {
	t.Helper()
	lines, err := manual.Read(os.DirFS("../../.."))
	if err != nil {
		t.Fatal(err)
	}
	name, calls := newRoot().Name(), 0
	for _, l := range lines {
		for _, args := range l.Calls(name) {
			calls++
			root, free := Temporary(newRoot)
			if err := parses(root, args); err != nil {
				t.Errorf("%s: %s: %v", l.Where(), l.Text, err)
			}
			free()
		}
	}
	mentions, err := manual.Mentions(os.DirFS("../../.."))
	if err != nil {
		t.Fatal(err)
	}
	for _, l := range mentions {
		for _, args := range l.Calls(name) {
			args = slices.DeleteFunc(args, func(arg string) bool { return arg == "FLAGS" })
			root, free := Temporary(newRoot)
			if err := names(root, args); err != nil {
				t.Errorf("%s: %s: %v", l.Where(), l.Text, err)
			}
			free()
		}
	}
	if calls < 20 {
		t.Errorf("found only %d calls of %s", calls, name)
	}
	for _, args := range [][]string{{"nonsense"}, {"completion", "nonsense"}, {"version", "--nonsense"}} {
		if parses(newRoot(), args) == nil || names(newRoot(), args) == nil {
			t.Errorf("%q passes the check", args)
		}
	}
}

// names checks that the commands and the flags exist, and that there are not too many arguments.
func names(root *cobra.Command, args []string) error {
	root.InitDefaultCompletionCmd()
	root.InitDefaultHelpCmd()
	cmd, args, err := root.Find(args)
	if err != nil {
		return err
	}
	cmd.InitDefaultHelpFlag()
	cmd.InitDefaultVersionFlag()
	cmd.InheritedFlags() // this adds them to Flags
	if err := cmd.Flags().ParseAll(args, func(*pflag.Flag, string) error { return nil }); err != nil {
		if _, lacksValue := errors.AsType[*pflag.ValueRequiredError](err); !lacksValue {
			return err
		}
	}
	rest := cmd.Flags().Args()
	if len(rest) == 0 {
		return nil
	}
	if cmd.HasSubCommands() && (cmd.Args == nil || !cmd.Runnable()) {
		return errors.New("no such command")
	}
	return cmd.ValidateArgs(rest)
}

func parses(root *cobra.Command, args []string) error {
	root.InitDefaultCompletionCmd()
	cmd, args, err := root.Find(args)
	if err != nil {
		return err
	}
	if cmd.HasSubCommands() && cmd.Args == nil {
		return errors.New("no such command")
	}
	if err := cmd.ParseFlags(args); err != nil {
		return err
	}
	return cmd.ValidateArgs(cmd.Flags().Args())
}

package clidoc

import (
	"errors"
	"os"
	"testing"

	"github.com/spf13/cobra"

	"countersign.io/countersign/internal/manual"
)

// CheckManual checks that each call of the program in the manual names a command with its flags and arguments. It also
// covers the lines that no test runs.
func CheckManual(t *testing.T, newRoot func() *cobra.Command) {
	t.Helper()
	lines, err := manual.Read(os.DirFS("../.."))
	if err != nil {
		t.Fatal(err)
	}
	name, calls := newRoot().Name(), 0
	for _, l := range lines {
		for _, args := range l.Calls(name) {
			calls++
			if err := parses(newRoot(), args); err != nil {
				t.Errorf("%s: %s: %v", l.Where(), l.Text, err)
			}
		}
	}
	if calls < 20 {
		t.Errorf("found only %d calls of %s", calls, name)
	}
	for _, args := range [][]string{{"nonsense"}, {"version", "--nonsense"}} {
		if parses(newRoot(), args) == nil {
			t.Errorf("%q passes the check", args)
		}
	}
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

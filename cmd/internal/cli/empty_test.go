package cli

import (
	"io"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

// emptyValuesTool has flags of each type that declare nothing, and that allow clearing.
func emptyValuesTool() *cobra.Command {
	root := &cobra.Command{Use: "tool"}
	add := func(use string, args cobra.PositionalArgs) *cobra.Command {
		cmd := &cobra.Command{Use: use, Args: args, RunE: func(*cobra.Command, []string) error { return nil }}
		root.AddCommand(cmd)
		return cmd
	}

	cmd := add("update", cobra.MaximumNArgs(1))
	for _, prefix := range []string{"new-", "cleared-"} {
		cmd.Flags().String(prefix+"text", "", "")
		cmd.Flags().StringSlice(prefix+"list", nil, "")
		cmd.Flags().StringArray(prefix+"array", nil, "")
	}
	AllowClearing(cmd, "cleared-text", "cleared-list", "cleared-array")

	add("any", nil).Flags().String("text", "", "")
	add("show", cobra.ExactArgs(1))
	add("set", cobra.MatchAll(cobra.ExactArgs(1), NoEmptyArgument))
	AllowEmptyArguments(add("exec", cobra.MinimumNArgs(1)))
	return root
}

func TestEmptyValues(t *testing.T) {
	for _, test := range []struct {
		args     []string
		rejected string // what the error calls empty
	}{
		{[]string{"update", "--new-text=a", "--new-list=a", "--new-array=a", "a"}, ""},
		{[]string{"update", "--new-text="}, "--new-text"},
		{[]string{"update", "--new-text= "}, "--new-text"},
		{[]string{"update", "--new-list="}, "--new-list"},
		{[]string{"update", "--new-list=", "--new-list=a"}, "--new-list"},
		{[]string{"update", "--new-array="}, "--new-array"},
		{[]string{"update", "--new-array=a", "--new-array= "}, "--new-array"},

		{[]string{"update", "--cleared-text=", "--cleared-list=", "--cleared-array="}, ""},
		{[]string{"update", "--cleared-list=a", "--cleared-list="}, "--cleared-list"},
		{[]string{"update", "--cleared-array=a", "--cleared-array="}, "--cleared-array"},

		{[]string{"any", "--text="}, "--text"},
		{[]string{"any", "--text=a"}, ""},

		{[]string{"update", ""}, "argument 1"},
		{[]string{"show", ""}, ""},
		{[]string{"set", ""}, "argument 1"},
		{[]string{"set", "a"}, ""},
		{[]string{"exec", "--", "program", ""}, ""},
	} {
		var errOut strings.Builder
		code := Execute(emptyValuesTool(), test.args, io.Discard, &errOut)
		if test.rejected == "" && code != ExitOK {
			t.Errorf("%q exits with %d (%s), want 0", test.args, code, &errOut)
		}
		named := strings.Contains(errOut.String(), test.rejected+" is empty")
		if test.rejected != "" && (code != ExitUsage || !named) {
			t.Errorf("%q exits with %d (%s), want 2 because %s is empty", test.args, code, &errOut, test.rejected)
		}
	}
}

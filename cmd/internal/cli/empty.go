package cli

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// gotEmpty is the annotation of a list flag whose parser has dropped an empty value.
const gotEmpty = "got-empty"

// grantingLists are the list flags for which an item less never grants or selects more.
var grantingLists = []string{
	"admin-id", "agent-account", "audience", "claim", "dns", "federates-with", "ignore", "ip", "member",
	"metrics-reader", "remove-selector", "secrets", "server", "servers", "subjects",
}

// narrowingFlags are the operator's flags with one value whose absence grants or selects more. So does that of any
// flag whose help begins with "only".
var narrowingFlags = []string{
	"admin-scope", "agent", "email", "from", "id", "kind", "outcome", "person", "pod",
	"request", "scope", "serial", "since", "to", "until", "who",
}

// refuseEmpty fails for an empty value, as of an unset variable, that would widen what a command does.
func refuseEmpty(cmd *cobra.Command, args []string, check cobra.PositionalArgs) (err error) {
	passesOn := strings.Contains(cmd.Use, "-- COMMAND") // the arguments are another program's
	if i := slices.Index(args, ""); i >= 0 && !passesOn {
		// An empty name that is required is looked up, and is not found.
		optional := check(cmd, slices.Delete(slices.Clone(args), i, i+1)) == nil
		if optional || strings.Contains(cmd.Use, "PREFIX") {
			return fmt.Errorf("argument %d is empty. Give it a value", i+1)
		}
	}
	cmd.Flags().Visit(func(f *pflag.Flag) {
		if widens(cmd, f) {
			err = fmt.Errorf("--%s is empty. Give it a value, or omit the flag", f.Name)
		}
	})
	return err
}

func widens(cmd *cobra.Command, f *pflag.Flag) bool {
	list, isList := f.Value.(pflag.SliceValue)
	if !isList {
		filters := strings.HasPrefix(f.Usage, "only ")
		narrows := cmd.Root().Name() == "countersign" && slices.Contains(narrowingFlags, f.Name)
		return (filters || narrows) && f.Value.Type() == "string" && strings.TrimSpace(f.Value.String()) == ""
	}
	if f.Value.Type() == "stringArray" {
		values := list.GetSlice()
		clears := f.Name == "jwt-claim" && len(values) == 1
		return !clears && slices.ContainsFunc(values, func(v string) bool { return strings.TrimSpace(v) == "" })
	}
	clears := (cmd.Name() == "update" || cmd.Name() == "add") && len(list.GetSlice()) == 0 && f.Name != "add-selector"
	return f.Annotations[gotEmpty] != nil && !clears && !slices.Contains(grantingLists, f.Name)
}

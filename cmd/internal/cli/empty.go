package cli

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// The annotations by which flags and commands keep what was declared or parsed.
const (
	allowsEmpty    = "allows-empty"
	allowsClearing = "allows-clearing"
	gotEmpty       = "got-empty" // a list's parser has dropped an empty value
)

// AllowClearing lets flags have an empty value as their only one, which removes what the flag sets. The command's help
// must say so. All other flags reject an empty value, because it usually comes from an unset variable, and a command
// that lacks a filter, a pin or a context shows more, checks less or reaches another cluster.
func AllowClearing(cmd *cobra.Command, flags ...string) {
	for _, name := range flags {
		mark(cmd.Flag(name), allowsClearing)
	}
}

// AllowEmptyArguments is for a command that passes its arguments on to another program.
func AllowEmptyArguments(cmd *cobra.Command) { annotate(cmd, allowsEmpty, "true") }

// NoEmptyArgument rejects an empty argument even if it is required.
func NoEmptyArgument(_ *cobra.Command, args []string) error {
	if i := slices.Index(args, ""); i >= 0 {
		return fmt.Errorf("argument %d is empty. Give it a value", i+1)
	}
	return nil
}

func mark(f *pflag.Flag, annotation string) {
	if f.Annotations == nil {
		f.Annotations = map[string][]string{}
	}
	f.Annotations[annotation] = []string{"true"}
}

// refuseEmpty fails for an empty flag or optional argument. An empty name that is required is looked up instead, and
// is not found.
func refuseEmpty(cmd *cobra.Command, args []string, check cobra.PositionalArgs) error {
	if i := slices.Index(args, ""); i >= 0 && cmd.Annotations[allowsEmpty] == "" {
		if optional := check(cmd, slices.Delete(slices.Clone(args), i, i+1)) == nil; optional {
			return NoEmptyArgument(cmd, args)
		}
	}
	return refuseEmptyFlags(cmd)
}

func refuseEmptyFlags(cmd *cobra.Command) (err error) {
	cmd.Flags().Visit(func(f *pflag.Flag) {
		if isEmpty(f) {
			err = fmt.Errorf("--%s is empty. Give it a value, or omit the flag", f.Name)
		}
	})
	return err
}

func isEmpty(f *pflag.Flag) bool {
	blank := func(value string) bool { return strings.TrimSpace(value) == "" }
	mayClear := f.Annotations[allowsClearing] != nil
	list, isList := f.Value.(pflag.SliceValue)
	if !isList {
		return !mayClear && blank(f.Value.String())
	}

	values := list.GetSlice()
	if f.Value.Type() == "stringArray" {
		clears := mayClear && len(values) == 1
		return !clears && slices.ContainsFunc(values, blank)
	}
	clears := mayClear && len(values) == 0
	return !clears && f.Annotations[gotEmpty] != nil
}

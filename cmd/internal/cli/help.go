package cli

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// introduce answers a group that is run without arguments. A program prints only its description, which says where to
// start and would scroll away above the list of all commands.
func introduce(c *cobra.Command) error {
	if c.HasParent() {
		return c.Help()
	}
	_, err := fmt.Fprintf(c.OutOrStdout(), "%s\n\nTo see all commands, run \"%s --help\".\n", c.Long, c.Name())
	return err
}

// plainSwitch hides from pflag that a value is a switch. pflag would print "[=true|false]" after the flag's name.
type plainSwitch struct{ pflag.Value }

// plainSwitches makes the help show a switch by its name alone.
func plainSwitches(root *cobra.Command) {
	full := root.UsageFunc()
	root.SetUsageFunc(func(c *cobra.Command) error {
		hide := func(f *pflag.Flag) {
			if f.Value.Type() == "bool" {
				f.Value = plainSwitch{f.Value}
			}
		}
		c.LocalFlags().VisitAll(hide)
		c.InheritedFlags().VisitAll(hide)
		return full(c)
	})
}

// foldGlobalFlags makes --help name the flags that many commands share without describing them, so that a command's own
// flags stand out. The command help describes them all.
func foldGlobalFlags(root *cobra.Command) {
	full := root.UsageFunc()
	root.SetUsageFunc(func(c *cobra.Command) error {
		if slices.ContainsFunc(root.Commands(), func(c *cobra.Command) bool { return c.CalledAs() == "help" }) {
			return full(c)
		}
		var folded []*pflag.Flag
		var names []string
		fold := func(f *pflag.Flag) {
			if f.Hidden {
				return
			}
			name := "--" + f.Name
			if f.Shorthand != "" {
				name = "-" + f.Shorthand
			}
			f.Hidden, folded, names = true, append(folded, f), append(names, name)
		}
		c.InheritedFlags().VisitAll(fold)
		c.PersistentFlags().VisitAll(fold)
		err := full(c)
		for _, f := range folded {
			f.Hidden = false
		}
		if len(folded) > 0 {
			fmt.Fprintf(c.OutOrStderr(), "\nGlobal flags, described by \"%s help%s\":\n  %s\n",
				root.Name(), strings.TrimPrefix(c.CommandPath(), root.Name()), strings.Join(names, " "))
		}
		return err
	})
}

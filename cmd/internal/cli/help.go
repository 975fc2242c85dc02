package cli

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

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

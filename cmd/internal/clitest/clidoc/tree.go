package clidoc

import (
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// Temporary returns a new command tree, and a function that frees it. A test that makes many trees must use it:
// cobra keeps each flag's completion function in a global map, and through those a whole tree of about 2 MiB.
func Temporary(newRoot func() *cobra.Command) (root *cobra.Command, free func()) {
	root = newRoot()

	// The commands are listed now, because the caller may remove some from the tree.
	commands := []*cobra.Command{root}
	for i := 0; i < len(commands); i++ {
		commands = append(commands, commands[i].Commands()...)
	}

	return root, func() {
		for _, c := range commands {
			for _, set := range []*pflag.FlagSet{c.Flags(), c.PersistentFlags()} {
				set.VisitAll(func(f *pflag.Flag) { f.Value, f.Annotations = nil, nil })
				*set = pflag.FlagSet{}
			}
			*c = cobra.Command{}
		}
	}
}

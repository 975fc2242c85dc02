package admin

import (
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
)

// recordKind describes the records of a list, for a show that has no call of its own.
type recordKind struct {
	noun, example string
	complete      cobra.CompletionFunc
	withID        bool // a SPIFFE ID is a part of what identifies a record
}

// showFromList makes a command that prints one record of list.
func (a *admin) showFromList(list *cobra.Command, k recordKind) *cobra.Command {
	run, only := list.RunE, filter{exact: k.withID}
	cmd := &cobra.Command{
		Use: "show NAME", Short: "Show one " + k.noun, Args: cobra.ExactArgs(1),
		Example: "  countersign " + k.example + " -o yaml", ValidArgsFunction: k.complete,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := only.parse(); err != nil {
				return err
			}
			a.out.Select(cli.Selection{One: true, Keep: func(all []cli.Record) ([]int, error) {
				return k.named(list, args[0], all, only.keep(all))
			}})
			return run(cmd, nil)
		},
	}
	cmd.PersistentFlags().AddFlagSet(list.PersistentFlags())
	if k.withID {
		cmd.Flags().Var(&onceFlag{&only.id}, "id", "to choose among records with the same name: "+idUsage)
		cli.ReadFlags(cmd.Flags(), cli.AsID, "id")
	}
	return cmd
}

// named returns the one among the candidates that has a name. Its own name goes before one that others may share.
func (k recordKind) named(list *cobra.Command, name string, all []cli.Record, candidates []int) ([]int, error) {
	var found []int
	var names []string
	for _, i := range candidates {
		if all[i].Names[0] == name {
			return []int{i}, nil
		} else if slices.Contains(all[i].Names, name) {
			found, names = append(found, i), append(names, all[i].Names[0])
		}
	}
	switch len(found) {
	case 0:
		return nil, fmt.Errorf("%w: %s %.200q. To see which names exist, run: `%s`",
			identity.ErrNotFound, k.noun, name, list.CommandPath())
	case 1:
		return found, nil
	}
	return nil, ambiguous("records", name, names, nil)
}

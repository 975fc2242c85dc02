package admin

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
)

// recordKind describes the records of a group of commands.
type recordKind struct {
	noun, example string // for the help of show, if the group has no show of its own
	selectors     bool   // its records have the field selectors
	owner         bool   // its records have the field managed_by
	create        string // the command that the alias create stands for
	delete        string // likewise
	unknown       string // the warning for an --id that matches no record, if the list has one
}

const unknownAgent = "--id matches no registered agent. To see the names and IDs, omit --id. To list the evictions, " +
	"run: `countersign audit query --action admin.evict_agent,agent.forget`"

// recordKinds has a row for each group that lists records.
var recordKinds = map[string]recordKind{
	"acme account":  {owner: true},
	"acme client":   {noun: "client", example: exampleACMEClient},
	"agent":         {selectors: true, delete: "evict", unknown: unknownAgent},
	"authority":     {noun: "authority", example: "$AUTHORITY_ID"},
	"bundle":        {},
	"cluster":       {noun: "member", example: "ca-2", delete: "remove"},
	"context":       {noun: "context", example: "prod"},
	"database":      {noun: "database", example: "shop", create: "add"},
	"entry":         {selectors: true, owner: true},
	"federation":    {owner: true},
	"idp":           {owner: true, create: "add"},
	"intention":     {owner: true},
	"kube":          {noun: "Kubernetes cluster", example: "prod", owner: true, create: "add"},
	"revocation":    {},
	"role":          {noun: "role binding", example: "platform", owner: true, create: "bind", delete: "unbind"},
	"scope":         {selectors: true, owner: true},
	"secret":        {create: "put", delete: "destroy"},
	"secret policy": {noun: "policy", example: "shop/", owner: true, create: "set"},
	"token":         {noun: "join token", example: "web-1", delete: "revoke"},
	"transit":       {},
}

// changingVerbs name the commands that get --dry-run, unless they have one of their own.
var changingVerbs = []string{"create", "update", "delete", "rekey", "rotate"}

// applyGrammar gives every group of records the same verbs and flags. grammar_test.go states the rules.
func applyGrammar(root *cobra.Command, a *admin) {
	for path, k := range recordKinds {
		group := subcommand(root, path)
		for alias, name := range map[string]string{"create": k.create, "delete": k.delete, "list": "members"} {
			if c := subcommand(group, name); c != nil {
				c.Aliases = append(c.Aliases, alias)
			}
		}
		list := subcommand(group, "list")
		if subcommand(group, "show") == nil {
			group.AddCommand(k.show(list))
		}
		k.addFilters(list)
		for _, verb := range changingVerbs {
			c := subcommand(group, verb)
			if c != nil && c.Flag("socket") != nil && c.Flag("dry-run") == nil && c.Annotations[noDryRun] == "" {
				a.addDryRun(c)
			}
		}
	}
	recordKind{}.addFilters(subcommand(root, "database leases"))
}

// subcommand returns the command with a path below c, or nil.
func subcommand(c *cobra.Command, path string) *cobra.Command {
	if found, rest, err := c.Find(strings.Fields(path)); err == nil && len(rest) == 0 && found != c {
		return found
	}
	return nil
}

// outputOf returns the value of -o. It must be called before the command line is parsed, which wraps the value.
func outputOf(cmd *cobra.Command) *cli.Output { return cmd.Flag("output").Value.(*cli.Output) }

// show makes a command that prints one record of list.
func (k recordKind) show(list *cobra.Command) *cobra.Command {
	group, run, out := list.Parent(), list.RunE, outputOf(list)
	var only filter
	cmd := &cobra.Command{
		Use: "show NAME", Short: "Show one " + k.noun, Args: cobra.ExactArgs(1),
		Example: fmt.Sprintf("  %s show %s -o yaml", group.CommandPath(), k.example),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := only.parse(); err != nil {
				return err
			}
			out.Select(cli.Selection{One: true, Keep: func(all []cli.Record) ([]int, error) {
				return k.named(list, args[0], all, only.keep(all))
			}})
			return run(cmd, nil)
		},
	}
	cmd.PersistentFlags().AddFlagSet(list.PersistentFlags())
	for _, verb := range []string{"taint", "delete"} {
		if c := subcommand(group, verb); c != nil {
			cmd.ValidArgsFunction = c.ValidArgsFunction
			if c.Flag("id") != nil { // a part of what identifies a record
				cmd.Flags().Var(&onceFlag{&only.id}, "id", "to choose among records with the same name: "+idUsage)
				only.exact = true
			}
		}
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
	return nil, nameKind{plural: "records"}.ambiguous(name, names, nil)
}

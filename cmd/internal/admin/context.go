package admin

import (
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/admin/contexts"
	"countersign.io/countersign/cmd/internal/cli"
)

// contextCommand returns the group "context".
func contextCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{Use: "context", Short: "Choose among the clusters that you have logged in to"}
	list := contextList(a)
	show := a.showFromList(list, recordKind{noun: "context", example: "context show prod", complete: completeContexts})
	cmd.AddCommand(list, show, a.declare(&cobra.Command{
		Use: "use NAME", Short: "Send commands to this context's cluster", Args: cobra.ExactArgs(1),
		Example: "  countersign context use prod", ValidArgsFunction: completeContexts,
		RunE: func(cmd *cobra.Command, args []string) error { return useContext(cmd, args[0]) },
	}, behaviour{done: "Selected context NAME"}), a.declare(&cobra.Command{
		Use: "unset", Short: "Send commands to the member on this machine again", Args: cobra.NoArgs,
		Example: "  countersign context unset",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if name := os.Getenv(client.ContextVariable); name != "" {
				warn(cmd, "$"+client.ContextVariable+" still selects "+name+" in this shell")
			}
			return contexts.Unset()
		},
	}, behaviour{done: "Cleared the selected context"}), a.declare(&cobra.Command{
		Use: "delete NAME", Short: "Delete a context and its session from this machine", Args: cobra.ExactArgs(1),
		Example: "  countersign context delete prod", ValidArgsFunction: completeContexts,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := contexts.Delete(args[0]); err != nil {
				return err
			}
			if current, _ := contexts.Current(); current == args[0] {
				warn(cmd, "the deleted context is still selected, so commands will fail. Select another with "+
					"\"countersign context use NAME\". Or, to use the member on this machine, run: `countersign "+
					"context unset`")
			}
			return nil
		},
	}, behaviour{done: "Deleted context NAME"}))
	return cmd
}

func completeContexts(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
	names, _ := contexts.Names() // completion has nowhere to report an error
	return names, cobra.ShellCompDirectiveNoFileComp
}

// useContext selects a context, and warns if the environment overrides it.
func useContext(cmd *cobra.Command, name string) error {
	if err := contexts.Use(name); err != nil {
		return err
	}
	variable := client.MemberVariable()
	if other := os.Getenv(client.ContextVariable); other != "" && other != name {
		variable = client.ContextVariable
	}
	if variable != "" {
		warn(cmd, "$"+variable+" overrides the selected context in this shell. Unset the variable, or give "+
			"--context "+name)
	}
	return nil
}

// listedContext is the output for one context. It has nothing of the key.
type listedContext struct {
	Name      string    `json:"name"`
	Selected  bool      `json:"selected"`
	Members   []string  `json:"members"`
	Person    string    `json:"person"`
	ExpiresAt time.Time `json:"expires_at,omitzero"`
}

func (c *listedContext) session() string {
	if c.ExpiresAt.Before(time.Now()) {
		return "logged out"
	}
	return "until " + c.ExpiresAt.Format(time.RFC3339)
}

func (c *listedContext) row() []string {
	mark := ""
	if c.Selected {
		mark = "*"
	}
	return []string{c.Name, mark, strings.Join(c.Members, ","), c.Person, c.session()}
}

func (c *listedContext) describe() cli.Table {
	return cli.Describe(c.Name, c, cli.Words{"expires_at": cli.Row("session", c.session())})
}

func contextList(a *admin) *cobra.Command {
	cmd := a.declare(&cobra.Command{
		Use: "list", Short: "List your contexts, without asking any cluster", Args: cobra.NoArgs,
		Example: "  countersign context list",
		RunE: func(cmd *cobra.Command, _ []string) error {
			names, err := contexts.Names()
			if err != nil {
				return err
			}
			current, err := client.Target{}.ContextName()
			if err != nil {
				warn(cmd, err.Error())
			}
			all := []listedContext{}
			t := cli.Table{Header: []string{"NAME", "IN USE", "MEMBERS", "PERSON", "SESSION"}}
			for _, name := range names {
				c, err := contexts.Load(name)
				if err != nil {
					warn(cmd, err.Error())
					continue
				}
				listed := listedContext{name, name == current, c.Members, c.Person, c.Expires().UTC()}
				all, t.Rows = append(all, listed), append(t.Rows, listed.row())
			}
			t.Describe = func(i int) cli.Table { return all[i].describe() }
			return a.out.Print(cmd.OutOrStdout(), map[string]any{"contexts": all}, func() cli.Table { return t })
		},
	}, behaviour{filters: &filters{}})
	a.out.Flag(cmd)
	return cmd
}

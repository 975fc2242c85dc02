// Package databasecmd is countersign database.
package databasecmd

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/operate"
)

type group struct{ operate.Admin }

// Command returns the group.
func Command(a operate.Admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "database", Short: "Give workloads logins in PostgreSQL and MariaDB",
		Long: `Give workloads logins in PostgreSQL and MariaDB. A workload that may read the secret database/NAME gets a
login of its own, and a new one at two thirds of its life. The login ends when it expires, when the policies no longer
allow it, or when the workload's identity ends.`,
	}
	a.Flags(cmd)
	g := group{a}
	cmd.AddCommand(g.add(), g.list(), g.rotate(), g.leases(), g.resume(), g.delete())
	return cmd
}

type call func(context.Context, adminv1.DatabasesClient) (*adminv1.Database, error)

// show makes a call, and prints the database that it returns.
func (g group) show(cmd *cobra.Command, f call) error {
	return g.Connect(cmd, func(ctx context.Context, c *grpc.ClientConn) error {
		d, err := f(ctx, adminv1.NewDatabasesClient(c))
		if err != nil {
			return err
		}
		return g.Out.Print(cmd.OutOrStdout(), d, func() cli.Table { return table(d) })
	})
}

func table(all ...*adminv1.Database) cli.Table {
	t := cli.Table{Header: []string{
		"NAME", "ENGINE", "ADDRESS", "DATABASE", "GROUP", "TLS", "TTL", "LEASES", "ROTATED", "STATE", "TROUBLE",
	}}
	for _, d := range all {
		tls := "verified"
		if d.NoTls {
			tls = "off"
		}
		t.Rows = append(t.Rows, []string{
			d.Name, operate.OrDash(d.Engine), operate.OrDash(d.Address), operate.OrDash(d.Database),
			operate.OrDash(d.Group), tls, (time.Duration(d.TtlSeconds) * time.Second).String(),
			strconv.Itoa(int(d.Leases)), operate.TimeCell(d.RotatedAt), d.State, operate.OrDash(d.Trouble),
		})
	}
	return t
}

func (g group) names(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
	return g.Complete(cmd, args, func(ctx context.Context, c *grpc.ClientConn) (names []string, _ error) {
		all, err := adminv1.NewDatabasesClient(c).ListDatabases(ctx, &adminv1.ListDatabasesRequest{})
		for _, d := range all.GetDatabases() {
			names = append(names, d.Name)
		}
		return names, err
	})
}

func (g group) list() *cobra.Command {
	return &cobra.Command{
		Use: "list", Short: "List the databases", Args: cobra.NoArgs, Example: "  countersign database list",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return g.Connect(cmd, func(ctx context.Context, c *grpc.ClientConn) error {
				all, err := adminv1.NewDatabasesClient(c).ListDatabases(ctx, &adminv1.ListDatabasesRequest{})
				if err != nil {
					return err
				}
				return g.Out.Print(cmd.OutOrStdout(), all, func() cli.Table { return table(all.Databases...) })
			})
		},
	}
}

func (g group) rotate() *cobra.Command {
	return &cobra.Command{
		Use: "rotate NAME", Short: "Replace the broker's own password", Args: cobra.ExactArgs(1),
		Long: `Replace the broker's own password by a random one that nobody is shown. The workloads' logins stay.
If the command fails, both passwords are kept and tried, and the next rotation finishes this one.

Earlier backups hold the earlier password. After restoring one, set a password in the database and give it to
"database add --replace".`,
		Example: "  countersign database rotate shop", ValidArgsFunction: g.names,
		RunE: func(cmd *cobra.Command, args []string) error {
			return g.show(cmd, func(ctx context.Context, c adminv1.DatabasesClient) (*adminv1.Database, error) {
				return c.RotateDatabase(ctx, &adminv1.DatabaseRequest{Name: args[0]})
			})
		},
	}
}

func (g group) resume() *cobra.Command {
	return &cobra.Command{
		Use: "resume NAME", Short: "Let a restored cluster use a database again", Args: cobra.ExactArgs(1),
		Long: `Let a restored cluster use a database again. Until then it makes, ends and rotates nothing there.
Resume only once the original cluster has stopped for good, because this one then ends that cluster's logins.

Logins that were made after the backup have no lease here. Drop by hand those named cs_... that "database leases" does
not list.`,
		Example: "  countersign database resume shop", ValidArgsFunction: g.names,
		RunE: func(cmd *cobra.Command, args []string) error {
			return g.show(cmd, func(ctx context.Context, c adminv1.DatabasesClient) (*adminv1.Database, error) {
				return c.ResumeDatabase(ctx, &adminv1.DatabaseRequest{Name: args[0]})
			})
		},
	}
}

func (g group) delete() *cobra.Command {
	var abandon bool
	var confirm string
	cmd := &cobra.Command{
		Use: "delete NAME", Short: "End all logins of a database, and forget it", Args: cobra.ExactArgs(1),
		Long: `End all logins of a database, and then forget its settings and the broker's password.
"database list" shows it as deleting until its last login is dropped. Its data and the broker's user stay.`,
		Example: "  countersign database delete shop --confirm shop", ValidArgsFunction: g.names,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := operate.Confirmed("database", args[0], confirm, cmd.InOrStdin(), cmd.ErrOrStderr()); err != nil {
				return err
			}
			return g.show(cmd, func(ctx context.Context, c adminv1.DatabasesClient) (*adminv1.Database, error) {
				d, err := c.DeleteDatabase(ctx, &adminv1.DeleteDatabaseRequest{Name: args[0], Abandon: abandon})
				if abandon && d.GetLeases() > 0 {
					fmt.Fprintf(cmd.ErrOrStderr(), "Logins left in the database, named cs_...: %d\n", d.Leases)
				}
				return d, err
			})
		},
	}
	cmd.Flags().BoolVar(&abandon, "abandon", false, "forget it at once and leave its logins: for a server that is gone")
	cmd.Flags().StringVar(&confirm, "confirm", "", "the database's `name`, instead of typing it at the prompt")
	return cmd
}

func (g group) leases() *cobra.Command {
	return &cobra.Command{
		Use: "leases [NAME]", Short: "List the logins, and why any cannot be ended", Args: cobra.MaximumNArgs(1),
		Example: "  countersign database leases shop", ValidArgsFunction: g.names,
		RunE: func(cmd *cobra.Command, args []string) error {
			req, all := &adminv1.ListLeasesRequest{}, &adminv1.ListLeasesResponse{}
			if len(args) > 0 {
				req.Name = args[0]
			}
			return g.ConnectForMany(cmd, func(ctx context.Context, c *grpc.ClientConn) error {
				for more := true; more; more = req.After != "" {
					ctx, cancel := g.OneCall(ctx)
					page, err := adminv1.NewDatabasesClient(c).ListLeases(ctx, req)
					if cancel(); err != nil {
						return err
					}
					all.Leases, req.After = append(all.Leases, page.Leases...), page.Next
				}
				return g.Out.Print(cmd.OutOrStdout(), all, func() cli.Table { return leaseTable(all.Leases) })
			})
		},
	}
}

func leaseTable(all []*adminv1.Lease) cli.Table {
	t := cli.Table{Header: []string{"DATABASE", "USERNAME", "SPIFFE ID", "EXPIRES", "STATE", "REASON", "TROUBLE"}}
	for _, l := range all {
		t.Rows = append(t.Rows, []string{
			l.Database, l.Username, l.SpiffeId, operate.TimeCell(l.ExpiresAt), l.State, operate.OrDash(l.Reason),
			operate.OrDash(l.Trouble),
		})
	}
	return t
}

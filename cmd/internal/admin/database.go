package admin

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/internal/text/errtext"
)

// databaseCommand returns the group.
func databaseCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "database", Short: "Give workloads logins in PostgreSQL, MariaDB and MySQL",
		Long: `Give workloads logins in SQL databases.
A workload that may read the secret database/NAME gets its own login. Its agent extends the login up to --max-ttl, and
replaces it in the last third of that time. The login is revoked when it expires, when the policies no longer allow it,
or when the workload loses its identity.

Logins are stable for PostgreSQL 16 and later, and a preview for PostgreSQL 15, MariaDB and MySQL. They have not been
run on a managed server, such as Amazon RDS.`,
	}
	a.flags(cmd)
	list := a.databaseList()
	cmd.AddCommand(a.databaseAdd(), list, a.databaseRotate(), a.databaseLeases(), a.databaseResume(),
		a.databaseUpdate(), a.databaseDelete(), a.showFromList(list,
			recordKind{noun: "database", example: "database show shop", complete: a.completeDatabases}))
	return cmd
}

type databaseCall func(context.Context, adminv1.DatabasesClient) (*adminv1.Database, error)

// showDatabase makes a call, and prints the database that it returns.
func (a *admin) showDatabase(cmd *cobra.Command, f databaseCall) error {
	return a.connect(cmd, func(ctx context.Context, c *grpc.ClientConn) error {
		d, err := f(ctx, adminv1.NewDatabasesClient(c))
		if err != nil {
			return err
		}
		warn(cmd, d.Warnings...)
		return a.printRecord(cmd, d, func() cli.Table { return describeDatabase(d) })
	})
}

func describeDatabase(d *adminv1.Database) cli.Table {
	t := cli.Describe(d.Name, d, cli.Words{
		"user":   cli.Row("management account", d.User),
		"ca":     cli.Row("CA", cli.Size([]byte(d.Ca))),
		"no_tls": cli.Row("TLS", databaseTLS(d)),
	})
	t.Advice = []string{"trouble"}
	return t
}

func databaseTLS(d *adminv1.Database) string {
	if d.NoTls {
		return "off"
	}
	return "verified"
}

func databaseTable(all ...*adminv1.Database) cli.Table {
	t := cli.Table{Header: []string{
		"NAME", "ENGINE", "ADDRESS", "DATABASE", "GROUP", "TLS", "TTL", "MAX TTL", "LEASES", "ROTATED", "STATE",
		"TROUBLE",
	}}
	t.Advice = []string{"TROUBLE"}
	for _, d := range all {
		group := orDash(d.Group)
		if d.GetActAsGroup() {
			group += " (act-as-group)"
		}
		t.Rows = append(t.Rows, []string{
			d.Name, orDash(d.Engine), orDash(d.Address), orDash(d.Database),
			group, databaseTLS(d), (time.Duration(d.TtlSeconds) * time.Second).String(),
			(time.Duration(max(d.MaxTtlSeconds, d.TtlSeconds)) * time.Second).String(),
			strconv.Itoa(int(d.Leases)), timeCell(d.RotatedAt), d.State, orDash(d.Trouble),
		})
	}
	t.Describe = func(i int) cli.Table { return describeDatabase(all[i]) }
	return t
}

func (a *admin) completeDatabases(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.completeBy(cmd, args, func(ctx context.Context, c *grpc.ClientConn) (names []string, _ error) {
		all, err := adminv1.NewDatabasesClient(c).ListDatabases(ctx, &adminv1.ListDatabasesRequest{})
		for _, d := range all.GetDatabases() {
			names = append(names, d.Name)
		}
		return names, err
	})
}

func (a *admin) databaseList() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "list", Short: "List the databases", Args: cobra.NoArgs, Example: "  countersign database list",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.connect(cmd, func(ctx context.Context, c *grpc.ClientConn) error {
				all, err := adminv1.NewDatabasesClient(c).ListDatabases(ctx, &adminv1.ListDatabasesRequest{})
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), all, func() cli.Table { return databaseTable(all.Databases...) })
			})
		},
	}, behaviour{filters: &filters{}})
}

func (a *admin) databaseRotate() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "rotate NAME", Short: "Replace the management account's password", Args: cobra.ExactArgs(1),
		Annotations: map[string]string{cli.Warns: "true"},
		Long: `Replace the management account's password with a random one that nobody is shown. The workloads' logins
stay. If the server refuses the change, the old password stays. If the outcome is unknown, both passwords are kept and
tried until the next rotation or "database update --password-file". A management account that another database also
uses is not rotated.

Earlier backups hold the earlier password. After restoring one, set a password in the database and give it to
"database update --password-file".`,
		Example: "  countersign database rotate shop", ValidArgsFunction: a.completeDatabases,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.showDatabase(cmd, func(ctx context.Context, c adminv1.DatabasesClient) (*adminv1.Database, error) {
				return c.RotateDatabase(ctx, &adminv1.DatabaseRequest{Name: args[0]})
			})
		},
	}, behaviour{done: "Rotated the management account's password for database NAME"})
}

func (a *admin) databaseResume() *cobra.Command {
	var endUnknown bool
	cmd := a.declare(&cobra.Command{
		Use: "resume NAME", Short: "Let a restored cluster use a database again", Args: cobra.ExactArgs(1),
		Annotations: map[string]string{cli.Warns: "true"},
		Long: `Let a restored cluster use a database again. Until then it does not create or drop logins there, or
rotate the management account's password.

Resume only once the original cluster has stopped for good, because this one then revokes that cluster's logins.

Logins that were made after the backup have no lease here. The command warns about them, and --end-unknown revokes
them. The command can be repeated at any time.`,
		Example: "  countersign database resume shop", ValidArgsFunction: a.completeDatabases,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.showDatabase(cmd, func(ctx context.Context, c adminv1.DatabasesClient) (*adminv1.Database, error) {
				return c.ResumeDatabase(ctx, &adminv1.DatabaseRequest{Name: args[0], EndUnknown: endUnknown})
			})
		},
	}, behaviour{done: "Resumed database NAME"})
	cmd.Flags().BoolVar(&endUnknown, "end-unknown", false,
		"revoke the group's logins that this cluster has no lease for, including those of any other cluster")
	return cmd
}

func (a *admin) databaseDelete() *cobra.Command {
	var abandon bool
	warnOfLoss := func(cmd *cobra.Command, name string, _ bool) error {
		if !abandon {
			a.warnOfDefiners(cmd, name)
		}
		return nil
	}
	cmd := a.declare(&cobra.Command{
		Use: "delete NAME", Short: "Revoke all logins of a database, and delete its settings",
		Args: cobra.ExactArgs(1),
		Long: `Revoke all logins of a database, and then delete its settings and the management account's password.
"database list" shows it as deleting until its last login is dropped. Its data and the management account are kept.`,
		Example: "  countersign database delete shop --confirm shop", ValidArgsFunction: a.completeDatabases,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.showDatabase(cmd, func(ctx context.Context, c adminv1.DatabasesClient) (*adminv1.Database, error) {
				d, err := c.DeleteDatabase(ctx, &adminv1.DeleteDatabaseRequest{Name: args[0], Abandon: abandon})
				if abandon {
					a.confirm("Deleted the settings of database %s, without revoking its logins", args[0])
				}
				if abandon && d.GetLeases() > 0 {
					fmt.Fprintf(cmd.ErrOrStderr(), "Logins left in the database (their names start with cs_): %d\n",
						d.Leases)
				}
				return d, err
			})
		},
	}, behaviour{
		prompt: &namePrompt{kind: "database", before: warnOfLoss}, dryRun: true,
		done: "Started deleting database NAME. It stays listed until all its logins are revoked",
	})
	cmd.Flags().BoolVar(&abandon, "abandon", false, "delete the settings at once without revoking the logins, for a "+
		"server that no longer exists")
	return cmd
}

// warnOfDefiners names the objects that will fail once the database's logins are dropped. It ignores errors that the
// deletion itself will report.
func (a *admin) warnOfDefiners(cmd *cobra.Command, name string) {
	_ = a.connect(cmd, func(ctx context.Context, c *grpc.ClientConn) error {
		req := &adminv1.ListLeasesRequest{Name: name, FindDependents: true}
		for more := true; more; more = req.After != "" {
			page, err := adminv1.NewDatabasesClient(c).ListLeases(ctx, req)
			if err != nil && req.FindDependents { // the database may be down, but the member knows the locked logins
				req.FindDependents = false
				page, err = adminv1.NewDatabasesClient(c).ListLeases(ctx, req)
			}
			if err != nil {
				return err
			}
			for _, l := range page.Leases {
				if l.Dependents != "" {
					warn(cmd, fmt.Sprintf("deleting the database revokes login %s, so the objects that run as that "+
						"login will fail (%q). Create those objects again with a permanent DEFINER",
						l.Username, l.Dependents))
				}
			}
			req.After = page.Next
		}
		return nil
	})
}

func (a *admin) databaseLeases() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "leases [NAME]", Short: "List the issued logins, with any errors in revoking them",
		Args:    cobra.MaximumNArgs(1),
		Example: "  countersign database leases shop", ValidArgsFunction: a.completeDatabases,
		RunE: func(cmd *cobra.Command, args []string) error {
			req, all := &adminv1.ListLeasesRequest{}, &adminv1.ListLeasesResponse{}
			if len(args) > 0 {
				req.Name = args[0]
			}
			return a.connectForMany(cmd, func(ctx context.Context, c *grpc.ClientConn) error {
				for more := true; more; more = req.After != "" {
					ctx, cancel := a.oneCall(ctx)
					page, err := adminv1.NewDatabasesClient(c).ListLeases(ctx, req)
					if cancel(); err != nil {
						return err
					}
					all.Leases, req.After = append(all.Leases, page.Leases...), page.Next
				}
				return a.out.Print(cmd.OutOrStdout(), all, func() cli.Table { return leaseTable(all.Leases) })
			})
		},
	}, behaviour{shortNames: databaseNames(), filters: &filters{}})
}

func leaseTable(all []*adminv1.Lease) cli.Table {
	t := cli.Table{Header: []string{"DATABASE", "USERNAME", "SPIFFE ID", "EXPIRES", "STATE", "REASON", "TROUBLE"}}
	t.Advice = []string{"TROUBLE"}
	for _, l := range all {
		t.Rows = append(t.Rows, []string{
			l.Database, l.Username, l.SpiffeId, timeCell(l.ExpiresAt), l.State, orDash(l.Reason),
			orDash(errtext.Reword(l.Trouble)),
		})
	}
	return t
}

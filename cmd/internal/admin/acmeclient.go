package admin

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
)

const exampleACMEClient = "shop_x3dyQ0c1VvQyn1uXr8kqJm5oTb7LwEa2HfZs9PiG4Yc"

// acmeClientCommand returns the group "acme client".
func (a *admin) acmeClientCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "client", Short: "List and remove the clients that have joined accounts"}
	list := a.acmeClientList()
	cmd.AddCommand(list, a.acmeClientDelete(), a.showFromList(list,
		recordKind{noun: "client", example: "acme client show " + exampleACMEClient, complete: a.completeACMEClient}))
	return cmd
}

// listACMEClients returns the clients of the account in args, or of all accounts.
func listACMEClients(ctx context.Context, c adminv1.ACMEClient, args []string) (*adminv1.ACMEClientList, error) {
	var accounts []*adminv1.ACMEAccount
	if len(args) > 0 {
		x, err := c.GetACMEAccount(ctx, &adminv1.GetACMEAccountRequest{Name: args[0]})
		if err != nil {
			return nil, err
		}
		accounts = append(accounts, x)
	} else {
		res, err := listACMEAccounts(ctx, c, &adminv1.ListACMEAccountsRequest{RulesOnly: true, WithClients: true})
		if err != nil {
			return nil, err
		}
		accounts = res.Accounts
	}
	out := &adminv1.ACMEClientList{}
	for _, x := range accounts {
		out.Clients = append(out.Clients, x.Clients...)
	}
	return out, nil
}

func acmeClientState(c *adminv1.ACMEAccount_Client) string {
	switch {
	case c.Deactivated:
		return "deactivated"
	case c.Silent:
		return "silent"
	}
	return "active"
}

func describeACMEClient(c *adminv1.ACMEAccount_Client) cli.Table {
	return cli.Describe(c.Name, c, cli.Words{
		"id":          slices.Concat(cli.Row("name", c.Name), cli.Row("state", acmeClientState(c))),
		"name":        nil,
		"deactivated": nil,
		"silent":      nil,
	})
}

func (a *admin) acmeClientList() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "list [ACCOUNT]", Short: "List the clients of one account, or of all", Args: cobra.MaximumNArgs(1),
		Long: `List ACME clients. A client's name is the last part of the account URL that it has stored.
"countersign acme account show NAME" lists the certificates of each client.

SEEN is approximate: it can be up to a week earlier than the client's latest certificate. Thirty days after SEEN, the
client is listed as silent. A silent client can still renew, but is replaced if the account is full and a new client
registers. Deactivated clients do not count towards the account's limit.`,
		Example: "  countersign acme client list shop", ValidArgsFunction: a.completeACME,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.callACME(cmd, func(ctx context.Context, c adminv1.ACMEClient) error {
				res, err := listACMEClients(ctx, c, args)
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table {
					t := cli.Table{Header: []string{"NAME", "STATE", "JOINED", "SEEN"}}
					t.Describe = func(i int) cli.Table { return describeACMEClient(res.Clients[i]) }
					for _, x := range res.Clients {
						seen := ""
						if x.SeenAt != nil {
							seen = x.SeenAt.AsTime().Format(time.DateOnly)
						}
						t.Rows = append(t.Rows, []string{
							x.Name, acmeClientState(x), x.JoinedAt.AsTime().Format(time.RFC3339), orDash(seen),
						})
					}
					return t
				})
			})
		},
	}, behaviour{filters: &filters{}})
}

func (a *admin) completeACMEClient(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.completeBy(cmd, args, func(ctx context.Context, conn *grpc.ClientConn) (names []string, err error) {
		res, err := listACMEClients(ctx, adminv1.NewACMEClient(conn), nil)
		for _, x := range res.GetClients() {
			names = append(names, x.Name+"\t"+acmeClientState(x))
		}
		return names, err
	})
}

// removeACMEClient warns if the host can come back. Caddy and Apache keep the binding key, and join again unasked.
func removeACMEClient(ctx context.Context, c adminv1.ACMEClient, account, client string) ([]string, error) {
	if _, err := c.RemoveACMEClient(ctx, &adminv1.RemoveACMEClientRequest{Name: account, Client: client}); err != nil {
		return nil, err
	}
	return mayJoinAgain(ctx, c, account), nil
}

func mayJoinAgain(ctx context.Context, c adminv1.ACMEClient, account string) (warnings []string) {
	if x, err := c.GetACMEAccount(ctx, &adminv1.GetACMEAccountRequest{Name: account}); err == nil && !x.KeyUsable {
		return nil
	}
	return []string{"a host that has the account's binding key can register again, and some clients do so " +
		"automatically. To replace the key, run: `countersign acme account rekey " + shellword.Quote(account) + " " +
		"--keep-clients`"}
}

func (a *admin) acmeClientDelete() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "delete NAME", Short: "Delete one client, and remove its certificates' access to secrets",
		Args: cobra.ExactArgs(1),
		Long: `Remove a client from its account, which makes room for another. It can no longer renew, and its
certificates lose their secrets and database logins. Peers accept those certificates until they expire. The other
clients are not affected.

If the binding key still works and the host may have it, first run:

  countersign acme account rekey NAME --keep-clients`,
		Example:           "  countersign acme client delete " + exampleACMEClient,
		ValidArgsFunction: a.completeACMEClient,
		RunE: func(cmd *cobra.Command, args []string) error {
			account, client, _ := strings.Cut(args[0], "_")
			if account == "" || client == "" {
				return fmt.Errorf("%w: %.100q is not the name of an ACME client. To see the names, run: `countersign "+
					"acme client list`",
					identity.ErrNotFound, args[0])
			}
			return a.callACME(cmd, func(ctx context.Context, c adminv1.ACMEClient) error {
				if callsStrictly(cmd) || isDryRun(cmd) {
					if _, err := c.GetACMEAccount(ctx, &adminv1.GetACMEAccountRequest{Name: account}); err != nil {
						return err
					}
					if err := warnWithPreview(cmd, mayJoinAgain(ctx, c, account)...); err != nil {
						return err
					}
				}
				warnings, err := removeACMEClient(ctx, c, account, client)
				warn(cmd, warnings...)
				return err
			})
		},
	}, behaviour{dryRun: true, strict: true, done: "Deleted ACME client NAME"})
}

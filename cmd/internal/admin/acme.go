package admin

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
)

// acmeCommand returns the group "acme".
func acmeCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{Use: "acme", Short: "Give certificates to ACME clients, such as certbot and Caddy"}
	a.flags(cmd)
	account := &cobra.Command{Use: "account", Short: "Manage the accounts that ACME clients register with"}
	account.AddCommand(a.acmeCreate(), a.acmeList(), a.acmeShow(), a.acmeUpdate(), a.acmeRekey(), a.acmeDelete())
	cmd.AddCommand(account, a.acmeClientCommand())
	return cmd
}

func (a *admin) callACME(cmd *cobra.Command, f func(context.Context, adminv1.ACMEClient) error) error {
	return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		return f(ctx, adminv1.NewACMEClient(conn))
	})
}

// listACMEAccounts returns all pages as one.
func listACMEAccounts(ctx context.Context, c adminv1.ACMEClient,
	req *adminv1.ListACMEAccountsRequest) (*adminv1.ListACMEAccountsResponse, error) {
	all := &adminv1.ListACMEAccountsResponse{}
	for {
		page, err := c.ListACMEAccounts(ctx, req)
		if err != nil {
			return nil, err
		}
		all.Accounts, all.Directory = append(all.Accounts, page.Accounts...), page.Directory
		all.Warnings = slices.Compact(append(all.Warnings, page.Warnings...))
		if req.After = page.Next; page.Next == "" {
			return all, nil
		}
	}
}

func (a *admin) completeACME(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.completeBy(cmd, args, func(ctx context.Context, conn *grpc.ClientConn) (names []string, err error) {
		req := &adminv1.ListACMEAccountsRequest{RulesOnly: true}
		res, err := listACMEAccounts(ctx, adminv1.NewACMEClient(conn), req)
		for _, x := range res.GetAccounts() {
			names = append(names, x.Name+"\t"+x.SpiffeId)
		}
		return names, err
	})
}

// acmeRuleFlags declares the flags for an account's rules. The function that it returns copies those that were given.
func acmeRuleFlags(cmd *cobra.Command) func(*adminv1.ACMEAccount) error {
	f := cmd.Flags()
	names := f.StringSlice("dns", nil, "a DNS name that may be ordered; *.example.org allows itself and every name "+
		"one label below, **.example.org at any depth (repeatable)")
	addresses := f.StringSlice("ip", nil, "an IP address that may be ordered (repeatable)")
	commonName := f.String("common-name", "", "the common name in the account's certificates (a new account has none)")
	challenges := f.StringSlice("challenge", nil,
		"http-01, dns-01 or tls-alpn-01 (repeatable; a new account allows all three), or none to skip validation")
	cli.ReadFlags(f, cli.AsWord, "dns")
	_ = cmd.RegisterFlagCompletionFunc("challenge", cobra.FixedCompletions([]string{
		identity.ChallengeHTTP, identity.ChallengeDNS, identity.ChallengeALPN, identity.ChallengeNone,
	}, cobra.ShellCompDirectiveNoFileComp))
	ttl := f.Duration("ttl", 0, "lifetime of the account's certificates, up to 168h (24h for a new account)")
	clients := f.Uint32("clients", 0, "how many clients may register with the binding key, up to 100 (1 for a new "+
		"account)")
	return func(x *adminv1.ACMEAccount) error {
		if f.Changed("ttl") && *ttl == 0 || f.Changed("clients") && *clients == 0 {
			return fmt.Errorf("%w: the value 0 is not allowed. --ttl and --clients must be above 0",
				identity.ErrInvalid)
		}
		if f.Changed("dns") {
			x.DnsNames = *names
		}
		if f.Changed("ip") {
			x.IpAddresses = *addresses
		}
		if f.Changed("common-name") {
			x.CommonName = *commonName
		}
		if f.Changed("challenge") {
			x.Challenges = *challenges
		}
		if f.Changed("ttl") {
			x.Ttl = durationpb.New(*ttl)
		}
		if f.Changed("clients") {
			x.MaxClients = *clients
		}
		return nil
	}
}

func (a *admin) acmeCreate() *cobra.Command {
	x := &adminv1.ACMEAccount{}
	cmd := a.declare(&cobra.Command{
		Use: "create NAME", Short: "Create an account, and print its external account binding (EAB) key",
		Args: cobra.ExactArgs(1), ValidArgsFunction: cobra.NoFileCompletions,
		Long: `Create an account whose clients get certificates with one SPIFFE ID and the given names.
docs/identities/acme.md is the guide.

The output has the key for external account binding, and the whole set-up for common clients. The key is shown only
once, and works until --clients clients have joined. Anyone who has the key can get certificates for the SPIFFE ID.`,
		Example: `  countersign acme account create shop --id spiffe://example.org/edge/shop --dns '*.shop.example.org'
  countersign acme account create printer --id spiffe://example.org/printer --dns printer.example.org --challenge none -o json`,
	}, behaviour{dryRun: true, strict: true, done: "Created ACME account NAME"})
	cmd.Flags().StringVar(&x.SpiffeId, "id", "", "the SPIFFE ID in the account's certificates")
	cli.ReadFlags(cmd.Flags(), cli.AsID, "id")
	setRules := acmeRuleFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if x.Name = args[0]; x.SpiffeId == "" || !cmd.Flags().Changed("dns") && !cmd.Flags().Changed("ip") {
			return fmt.Errorf("%w: an account needs a SPIFFE ID (--id) and at least one DNS name (--dns) or IP "+
				"address (--ip)",
				identity.ErrInvalid)
		}
		if err := setRules(x); err != nil {
			return err
		}
		return a.callACME(cmd, func(ctx context.Context, c adminv1.ACMEClient) error {
			res, err := c.CreateACMEAccount(ctx, &adminv1.CreateACMEAccountRequest{Account: x})
			if err != nil {
				return err
			}
			return a.printBinding(cmd, res)
		})
	}
	return cmd
}

func (a *admin) acmeUpdate() *cobra.Command {
	cmd := a.declare(&cobra.Command{
		Use: "update NAME", Short: "Change an account's names, challenges, lifetime or number of clients",
		Long: `Change only the settings whose flags are given. --dns, --ip and --challenge replace the whole list.
An empty value, as in --ip '', removes the DNS names, the addresses or the common name.`,
		Example: "  countersign acme account update shop --dns '*.shop.example.org' --dns shop.example.org",
		Args:    cobra.ExactArgs(1), ValidArgsFunction: a.completeACME,
	}, behaviour{dryRun: true, strict: true, brief: true, done: "Updated ACME account NAME"})
	setRules := acmeRuleFlags(cmd)
	cli.AllowClearing(cmd, "dns", "ip", "common-name")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		rules := []string{"dns", "ip", "common-name", "challenge", "ttl", "clients"}
		if !slices.ContainsFunc(rules, cmd.Flags().Changed) {
			return fmt.Errorf("%w: nothing to update. Give at least one of --%s",
				identity.ErrInvalid, strings.Join(rules, ", --"))
		}
		return a.callACME(cmd, func(ctx context.Context, c adminv1.ACMEClient) error {
			x, err := c.GetACMEAccount(ctx, &adminv1.GetACMEAccountRequest{Name: args[0]})
			if err == nil {
				x.Clients, x.Certificates = nil, nil
				err = setRules(x)
			}
			asked := x
			if err == nil {
				x, err = c.UpdateACMEAccount(ctx, asked)
			}
			if err != nil {
				return err
			}
			if warn(cmd, x.Warnings...); x.ManagedBy != "" {
				warn(cmd, "the account is managed by "+x.ManagedBy+", which may undo this change")
			}
			return a.printRecord(cmd, x, func() cli.Table { return describeAccount(x) })
		})
	}
	return cmd
}

func (a *admin) acmeRekey() *cobra.Command {
	req := &adminv1.RekeyACMEAccountRequest{}
	cmd := a.declare(&cobra.Command{
		Use: "rekey NAME", Short: "Remove an account's clients, and print a new key", Args: cobra.ExactArgs(1),
		Long: `Replace an account's binding key, and remove its clients. They can no longer renew, and their certificates lose their
access to secrets. Peers accept those certificates until they expire.

Use it after the key has leaked, and to get the first key of an account that a file created. To remove only one host,
use "countersign acme client delete NAME".`,
		Example: `  countersign acme account rekey shop
  countersign acme account rekey shop --keep-clients`,
		ValidArgsFunction: a.completeACME,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.callACME(cmd, func(ctx context.Context, c adminv1.ACMEClient) error {
				req.Name = args[0]
				res, err := c.RekeyACMEAccount(ctx, req)
				if err != nil {
					return err
				}
				return a.printBinding(cmd, res)
			})
		},
	}, behaviour{dryRun: true, strict: true, done: "Replaced the binding key of ACME account NAME"})
	cmd.Flags().BoolVar(&req.KeepClients, "keep-clients", false, "keep the existing clients, and create a key for "+
		"additional clients")
	return cmd
}

func (a *admin) acmeList() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "list", Short: "List the accounts, and count their certificates", Args: cobra.NoArgs,
		Example: "  countersign acme account list",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.callACME(cmd, func(ctx context.Context, c adminv1.ACMEClient) error {
				res, err := listACMEAccounts(ctx, c, &adminv1.ListACMEAccountsRequest{})
				if err != nil {
					return err
				}
				warn(cmd, res.Warnings...)
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table {
					var t cli.Table
					t.Header = []string{"NAME", "SPIFFE ID", "DNS NAMES", "CLIENTS", "CERTIFICATES", "OVERDUE"}
					for _, x := range res.Accounts {
						t.Rows = append(t.Rows, []string{
							x.Name, x.SpiffeId, strings.Join(slices.Concat(x.DnsNames, x.IpAddresses), " "),
							acmeClients(x), number(x.CertificateCount), number(x.OverdueCount),
						})
					}
					return t
				})
			})
		},
	}, behaviour{filters: &filters{byOwner: true}})
}

func (a *admin) acmeShow() *cobra.Command {
	return &cobra.Command{
		Use: "show NAME", Short: "Show an account with its clients and their latest certificates",
		Args:    cobra.ExactArgs(1),
		Example: "  countersign acme account show shop", ValidArgsFunction: a.completeACME,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.callACME(cmd, func(ctx context.Context, c adminv1.ACMEClient) error {
				x, err := c.GetACMEAccount(ctx, &adminv1.GetACMEAccountRequest{Name: args[0]})
				if err != nil {
					return err
				}
				warn(cmd, x.Warnings...)
				return a.out.Print(cmd.OutOrStdout(), x, func() cli.Table { return describeAccount(x) })
			})
		},
	}
}

func (a *admin) acmeDelete() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "delete NAME", Short: "Delete an account, and remove its certificates' access to secrets",
		Args: cobra.ExactArgs(1),
		Long: `Delete an account. Its clients can no longer renew, and their certificates lose their secrets and database logins. Peers
accept those certificates until they expire, unless an intention denies the ID. A rotation no longer waits for them.`,
		Example: "  countersign acme account delete shop", ValidArgsFunction: a.completeACME,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.callACME(cmd, func(ctx context.Context, c adminv1.ACMEClient) error {
				_, err := c.DeleteACMEAccount(ctx, &adminv1.DeleteACMEAccountRequest{Name: args[0]})
				return err
			})
		},
	}, behaviour{dryRun: true, strict: true, done: "Deleted ACME account NAME"})
}

func acmeClients(x *adminv1.ACMEAccount) string {
	return fmt.Sprintf("%d of %d", x.ClientCount, x.MaxClients)
}

func describeAccount(x *adminv1.ACMEAccount) cli.Table {
	key := "no usable key. To create one, run: `countersign acme account rekey " + shellword.Quote(x.Name) + " " +
		"--keep-clients`"
	if x.KeyUsable {
		key = "usable by a new client"
	}

	var clients, certificates []string
	for _, c := range x.Clients {
		clients = append(clients, cli.Inline(describeACMEClient(c).Rows))
	}
	for _, c := range x.Certificates {
		text := fmt.Sprintf("%s, issued %s, expires %s (client %.8s, authority %.8s)",
			c.DnsName, timeCell(c.IssuedAt), timeCell(c.NotAfter), c.Client, c.Authority)
		if c.Overdue {
			text += ", NOT RENEWED"
		}
		certificates = append(certificates, text)
	}

	t := cli.Describe(x.Name, x, cli.Words{
		"key_usable":   cli.Row("binding key", key),
		"client_count": cli.Row("clients", acmeClients(x)),
		"max_clients":  nil,
		"clients":      cli.Row("client", clients...),
		"certificates": cli.Row("certificate", certificates...),
	})
	t.Advice = []string{"binding key"}
	return t
}

package admin

import (
	"context"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
	"countersign.io/countersign/internal/task/idle"
)

// scopeCommand returns the group "scope".
func scopeCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "scope", Short: "Limit a team's roles to its own IDs, workloads and secrets",
		Long: `A scope is the part of the trust domain that one team administers. Give a role in it with "role bind --scope" or
"entry create --admin-scope". Only the role security changes scopes.
docs/admin/scopes.md says what a scoped admin may do.`,
	}
	a.flags(cmd)
	cmd.AddCommand(a.scopeCreate(), a.scopeUpdate(), a.scopeList(), a.scopeShow(), a.scopeDelete())
	return cmd
}

func (a *admin) callScopes(cmd *cobra.Command, f func(context.Context, adminv1.ScopesClient) error) error {
	return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		return f(ctx, adminv1.NewScopesClient(conn))
	})
}

func listScopes(ctx context.Context, c adminv1.ScopesClient) (*adminv1.ListScopesResponse, error) {
	all := &adminv1.ListScopesResponse{}
	for page := (&adminv1.ListScopesRequest{}); ; {
		res, err := c.ListScopes(ctx, page)
		if err != nil {
			return nil, err
		}
		idle.Progress(ctx)
		if all.Scopes, page.PageToken = append(all.Scopes, res.Scopes...), res.NextPageToken; page.PageToken == "" {
			return all, nil
		}
	}
}

func (a *admin) completeScopes(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.completeBy(cmd, args, func(ctx context.Context, conn *grpc.ClientConn) (names []string, err error) {
		res, err := listScopes(ctx, adminv1.NewScopesClient(conn))
		for _, s := range res.GetScopes() {
			names = append(names, s.Name)
		}
		return names, err
	})
}

// scopeFlag adds the flag that limits a role.
func (a *admin) scopeFlag(cmd *cobra.Command, name, usage string) {
	cmd.Flags().String(name, "", usage)
	_ = cmd.RegisterFlagCompletionFunc(name,
		func(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
			return a.completeScopes(cmd, nil, "")
		})
}

// scopedRole returns the role in its form on the wire, limited by the named flag if that was given. That flag must not
// allow an empty value, which would give the role in the whole trust domain.
func scopedRole(cmd *cobra.Command, flag, role string) string {
	if !cmd.Flags().Changed(flag) {
		return role
	}
	whole, _ := identity.AdminRole(role).Split()
	return string(whole.In(cmd.Flag(flag).Value.String()))
}

// scopeList is one of a scope's lists, with its flag.
type scopeList struct {
	flag, usage string
	of          func(*adminv1.Scope) *[]string
	spell       func(string) string
}

func scopeLists() []scopeList {
	return []scopeList{
		{"id", "a SPIFFE ID of the scope, or a pattern that ends in /* (repeatable)",
			func(s *adminv1.Scope) *[]string { return &s.Ids }, typed.ID},
		{"selector", "type:name:value that the scope's workloads must have, or the word \"or\" between " +
			"alternatives (repeatable)",
			func(s *adminv1.Scope) *[]string { return &s.Selectors }, typed.Selector},
		{"secrets", "a prefix of secret names such as shop/, or one name such as transit/shop (repeatable)",
			func(s *adminv1.Scope) *[]string { return &s.Secrets }, strings.TrimSpace},
		{"dns", "a DNS name of the scope, or *.DOMAIN for all names below DOMAIN (repeatable)",
			func(s *adminv1.Scope) *[]string { return &s.DnsNames }, typed.Word},
	}
}

// addScopeLists adds the flags. The function that it returns copies those that were given into a scope.
func addScopeLists(cmd *cobra.Command) (merge func(into *adminv1.Scope)) {
	given := &adminv1.Scope{}
	for _, l := range scopeLists() {
		cmd.Flags().StringSliceVarP(l.of(given), l.flag, map[string]string{"selector": "s"}[l.flag], nil, l.usage)
	}
	cli.ReadFlags(cmd.Flags(), cli.AsWholeID, "id")
	cli.ReadFlags(cmd.Flags(), cli.AsSelector, "selector")
	cli.ReadFlags(cmd.Flags(), cli.AsWord, "dns")
	_ = cmd.RegisterFlagCompletionFunc("selector", completeSelectors)
	return func(into *adminv1.Scope) {
		for _, l := range scopeLists() {
			if !cmd.Flags().Changed(l.flag) {
				continue
			}
			values := slices.Clone(*l.of(given))
			for i := range values {
				values[i] = l.spell(values[i])
			}
			*l.of(into) = values
		}
	}
}

func (a *admin) scopeCreate() *cobra.Command {
	cmd := a.declare(&cobra.Command{
		Use: "create NAME", Short: "Create a scope", Args: cobra.ExactArgs(1),
		ValidArgsFunction: cobra.NoFileCompletions,
		Example: `  countersign scope create shop --id 'spiffe://example.org/ns/shop/*' --selector k8s:ns:shop --secrets shop/ --dns '*.shop.example.org'
  countersign scope create edge --id 'spiffe://example.org/edge/*' --selector k8s:cluster:edge
  countersign scope create pay --id 'spiffe://example.org/ns/pay/*' --selector k8s:ns:pay,or,agent:label:team:pay`,
	}, behaviour{dryRun: true, strict: true, done: "Created scope NAME"})
	merge := addScopeLists(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return a.callScopes(cmd, func(ctx context.Context, c adminv1.ScopesClient) error {
			s := &adminv1.Scope{Name: args[0]}
			merge(s)
			res, err := c.CreateScope(ctx, s)
			return a.printScope(cmd, res, err)
		})
	}
	return cmd
}

func (a *admin) scopeUpdate() *cobra.Command {
	cmd := a.declare(&cobra.Command{
		Use: "update NAME", Short: "Replace the named lists of a scope", Args: cobra.ExactArgs(1),
		Long: `Replace the named lists of a scope. An empty value, as in --dns '', empties a list. The scope's admins gain and lose
rights at once. Records that they created are kept.`,
		Example: "  countersign scope update shop --secrets shop/,transit/shop", ValidArgsFunction: a.completeScopes,
	}, behaviour{dryRun: true, strict: true, accept: true, brief: true, done: "Updated scope NAME"})
	merge := addScopeLists(cmd)
	cli.AllowClearing(cmd, "id", "selector", "secrets", "dns")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return a.callScopes(cmd, func(ctx context.Context, c adminv1.ScopesClient) error {
			s, err := c.GetScope(ctx, &adminv1.ScopeRequest{Name: args[0]})
			if err != nil {
				return err
			}
			merge(s)
			s.Admins, s.Warnings = nil, nil
			res, err := c.UpdateScope(ctx, s) // with its revision, so that it overwrites no concurrent change
			return a.printScope(cmd, res, err)
		})
	}
	return cmd
}

func (a *admin) scopeList() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "list", Short: "List the scopes", Args: cobra.NoArgs, Example: "  countersign scope list",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.download(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				res, err := listScopes(ctx, adminv1.NewScopesClient(conn))
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table {
					t := cli.Table{Header: []string{"NAME", "IDS", "SELECTORS", "SECRETS", "DNS NAMES", "MANAGED BY"}}
					for _, s := range res.Scopes {
						t.Rows = append(t.Rows, []string{
							s.Name, spaced(s.Ids), spaced(s.Selectors), spaced(s.Secrets), spaced(s.DnsNames),
							orDash(s.ManagedBy),
						})
					}
					return t
				})
			})
		},
	}, behaviour{filters: &filters{byOwner: true, bySelector: true}})
}

func spaced(list []string) string { return orDash(strings.Join(list, " ")) }

func (a *admin) scopeShow() *cobra.Command {
	return &cobra.Command{
		Use: "show NAME", Short: "Show a scope, and who has a role in it", Args: cobra.ExactArgs(1),
		Example: "  countersign scope show shop", ValidArgsFunction: a.completeScopes,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.callScopes(cmd, func(ctx context.Context, c adminv1.ScopesClient) error {
				res, err := c.GetScope(ctx, &adminv1.ScopeRequest{Name: args[0]})
				return a.printScope(cmd, res, err)
			})
		},
	}
}

func (a *admin) printScope(cmd *cobra.Command, s *adminv1.Scope, err error) error {
	if err != nil {
		return err
	}
	warn(cmd, s.Warnings...)
	return a.printRecord(cmd, s, func() cli.Table {
		return cli.Describe(s.Name, s, cli.Words{"admins": cli.Row("admin", s.Admins...)})
	})
}

func (a *admin) scopeDelete() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "delete NAME", Short: "Delete a scope, and revoke the roles in it", Args: cobra.ExactArgs(1),
		Long: `Delete a scope. Every role in it is revoked at once, and does not come back with a new scope of the
same name. Records that its admins created are kept.`,
		Example: "  countersign scope delete shop", ValidArgsFunction: a.completeScopes,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.callScopes(cmd, func(ctx context.Context, c adminv1.ScopesClient) error {
				res, err := c.DeleteScope(ctx, &adminv1.ScopeRequest{Name: args[0]})
				warn(cmd, res.GetWarnings()...)
				return err
			})
		},
	}, behaviour{dryRun: true, strict: true, done: "Deleted scope NAME"})
}

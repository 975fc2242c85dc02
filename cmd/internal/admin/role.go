package admin

import (
	"cmp"
	"context"
	"fmt"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
)

// roleCommand returns the group "role".
func roleCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{Use: "role", Short: "Give admin roles to the groups of people who log in"}
	a.flags(cmd)
	list := a.roleList()
	cmd.AddCommand(a.roleBind(), list, a.roleUnbind(), a.showFromList(list,
		recordKind{noun: "role binding", example: "role show platform", complete: a.completeBindings}))
	return cmd
}

func (a *admin) callRoles(cmd *cobra.Command, f func(context.Context, adminv1.RolesClient) error) error {
	return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		return f(ctx, adminv1.NewRolesClient(conn))
	})
}

func (a *admin) completeBindings(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.completeBy(cmd, args, func(ctx context.Context, conn *grpc.ClientConn) (names []string, err error) {
		res, err := adminv1.NewRolesClient(conn).ListRoleBindings(ctx, &adminv1.ListRoleBindingsRequest{})
		for _, b := range res.GetBindings() {
			names = append(names, b.Name+"\t"+b.Role)
		}
		return names, err
	})
}

func (a *admin) roleBind() *cobra.Command {
	b := &adminv1.RoleBinding{}
	req := &adminv1.PutRoleBindingRequest{Binding: b}
	cmd := a.declare(&cobra.Command{
		Use: "bind NAME --idp PROVIDER --group GROUP --role ROLE", Short: "Give a role to a group or a person",
		Args: cobra.ExactArgs(1), ValidArgsFunction: a.completeBindings,
		Aliases: []string{"create"},
		Long: `Give a role to everybody who has a group at an identity provider. It applies from their next login, which takes the highest
role of all their groups, and their role in each scope. Replacing a binding's role also changes the sessions that depend
on it, and replacing its scope ends them. docs/admin/login.md is the guide.

For a provider without groups, such as Google, give --domain or --email instead of --group.`,
		Example: `  countersign role bind platform --idp company --group platform-team --role operator
  countersign role bind platform --idp company --group platform-team --role reader --replace
  countersign role bind shop-team --idp company --group shop --role operator --scope shop
  countersign role bind alice --idp company --email alice@example.org --role security`,
		RunE: func(cmd *cobra.Command, args []string) error {
			b.Name, b.Role = args[0], scopedRole(cmd, "scope", typed.Word(b.Role))
			if all := b.Group + b.Domain + b.Email; all == "" || all != cmp.Or(b.Group, b.Domain, b.Email) {
				return fmt.Errorf("%w: give exactly one of --group, --domain and --email", identity.ErrInvalid)
			}
			return a.callRoles(cmd, func(ctx context.Context, c adminv1.RolesClient) error {
				res, err := c.PutRoleBinding(ctx, req)
				if err != nil {
					return err
				}
				warn(cmd, res.Warnings...)
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return cli.Describe(res.Name, res, nil) })
			})
		},
	}, behaviour{dryRun: true, strict: true, accept: true, done: "Saved role binding NAME"})
	f := cmd.Flags()
	f.StringVar(&b.Provider, "idp", "", "the name of the identity provider")
	f.StringVar(&b.Group, "group", "", "the group, exactly as the provider's ID tokens have it")
	f.StringVar(&b.Domain, "domain", "", "instead of a group: everybody in this Google Workspace (the claim hd)")
	f.StringVar(&b.Email, "email", "", "instead of a group: the person with this address, if it is verified")
	f.StringVar(&b.Role, "role", "", "reader, on-call, operator or security")
	a.scopeFlag(cmd, "scope", "limit the role (reader or operator) to this scope instead of the whole trust domain")
	f.BoolVar(&req.Replace, "replace", false, "replace a binding of the same name")
	for _, name := range []string{"idp", "role"} {
		_ = cmd.MarkFlagRequired(name) // fails only for an undefined flag
	}
	_ = cmd.RegisterFlagCompletionFunc("role", cobra.FixedCompletions(
		[]string{"reader", "on-call", "operator", "security"}, cobra.ShellCompDirectiveNoFileComp))
	return cmd
}

func (a *admin) roleList() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "list", Short: "List the role bindings", Args: cobra.NoArgs, Example: "  countersign role list",
		Long: `List the role bindings, which give roles to people who log in. Entries can give admin roles too. The
column PRIVILEGES of "countersign entry list" shows those.`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.callRoles(cmd, func(ctx context.Context, c adminv1.RolesClient) error {
				res, err := c.ListRoleBindings(ctx, &adminv1.ListRoleBindingsRequest{})
				if err != nil {
					return err
				}
				for _, b := range res.Bindings {
					warn(cmd, b.Warnings...)
				}

				var notes []string
				if cmd.Name() == "list" && !a.out.Names() { // "role show" runs this function too
					notes = append(notes, "admins who get their role from an entry are not listed here. To see them "+
						"in the column PRIVILEGES, run: `countersign entry list`")
				}
				return printWithNotes(cmd, a, res, bindingTable(res.Bindings...), notes)
			})
		},
	}, behaviour{filters: &filters{byOwner: true}})
}

func (a *admin) roleUnbind() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "unbind NAME", Short: "Remove a role binding, and end the sessions that depend on it",
		Args: cobra.ExactArgs(1), ValidArgsFunction: a.completeBindings, Example: "  countersign role unbind platform",
		Aliases: []string{"delete"},
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.callRoles(cmd, func(ctx context.Context, c adminv1.RolesClient) error {
				res, err := c.DeleteRoleBinding(ctx, &adminv1.DeleteRoleBindingRequest{Name: args[0]})
				warn(cmd, res.GetWarnings()...)
				return err
			})
		},
	}, behaviour{dryRun: true, strict: true, done: "Deleted role binding NAME"})
}

func bindingTable(all ...*adminv1.RoleBinding) cli.Table {
	t := cli.Table{Header: []string{"NAME", "PROVIDER", "GROUP", "ROLE", "MANAGED BY"}}
	for _, b := range all {
		t.Rows = append(t.Rows,
			[]string{b.Name, b.Provider, cmp.Or(b.Group, "("+boundTo(b)+")"), b.Role, orDash(b.ManagedBy)})
	}
	t.Describe = func(i int) cli.Table { return cli.Describe(all[i].Name, all[i], nil) }
	return t
}

// boundTo says whom a binding selects.
func boundTo(b *adminv1.RoleBinding) string {
	switch {
	case b.Domain != "":
		return "domain " + b.Domain
	case b.Email != "":
		return "address " + b.Email
	}
	return "group " + b.Group
}

package admin

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/exit"
	"countersign.io/countersign/cmd/internal/secretlist"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

const idUsage = "a SPIFFE ID, or a pattern that ends in /*"

// onePrefix rejects an empty argument, which could be read as the prefix of all secrets.
func onePrefix() cobra.PositionalArgs { return cobra.MatchAll(cobra.ExactArgs(1), cli.NoEmptyArgument) }

func (a *admin) secretPolicy() *cobra.Command {
	cmd := &cobra.Command{Use: "policy", Short: "Manage which workloads may use which secrets, databases and keys"}
	list := a.policyList()
	cmd.AddCommand(a.policySet(), list, a.policyDelete(), a.policyCheck(), a.showFromList(list,
		recordKind{noun: "policy", example: "secret policy show shop/", complete: a.completePrefixes, withID: true}))
	return cmd
}

func (a *admin) policySet() *cobra.Command {
	var p adminv1.SecretPolicy
	var ids []string
	cmd := a.declare(&cobra.Command{
		Use: "set PREFIX --id PATTERN --can CAPABILITY,...", Short: "Create or replace a policy",
		Annotations: map[string]string{cli.Warns: "true"},
		Aliases:     []string{"create"},
		Long: `Create or replace the policy for a prefix and an ID pattern. A prefix is shop/ for all names below shop,
an exact name, or / for all secrets. database/NAME stands for the logins of a database, and transit/NAME for a key. A
deny wins over any allow, and anything that no policy allows is denied. Policies apply to workloads, and roles to
admins. There is one policy for each prefix and ID pattern: a second allow replaces the first, and a second deny adds
to the first. To deny less than before, add --accept deny-lifted.

An admin with the role operator can mint or register any identity, and so read that identity's secrets. With --guarded,
only the role security can mint or register the identities that the policy names.`,
		Example: `  countersign secret policy set shop/ --id 'spiffe://example.org/ns/shop/*' --can read
  countersign secret policy set shop/payments/ --id spiffe://example.org/ns/shop/sa/web --deny
  countersign secret policy set transit/cards --id spiffe://example.org/pay --can encrypt,decrypt --guarded`,
		Args: onePrefix(), ValidArgsFunction: a.completePrefixes,
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if p.Prefix, p.Id, err = policyName(args[0], ids); err != nil {
				return err
			}
			can, err := secret.ParseCapabilities(p.Can)
			if err != nil {
				return err
			}
			_, err = secret.Normalize(secret.Policy{
				Prefix: p.Prefix, ID: identity.Pattern(p.Id), Can: can, Deny: p.Deny,
			})
			if err != nil {
				return err
			}
			return a.change(cmd, func(ctx context.Context, conn *client.Reporting) (outcome, error) {
				res, err := adminv1.NewSecretsClient(conn).SetSecretPolicy(ctx, &p)
				if saved := res.GetPolicy(); saved != nil { // a deny adds to an earlier one, so it can differ from p
					a.confirm("Saved the policy on %s for %s (%s %s)",
						p.Prefix, p.Id, policyEffect(saved), strings.Join(saved.Can, ","))
				}
				return policyOutcome(res, func() cli.Table { return describePolicy(res.Policy) }, err)
			})
		},
	}, behaviour{dryRun: true, strict: true, accept: true, brief: true})
	cmd.Flags().StringArrayVar(&ids, "id", nil, idUsage)
	cmd.Flags().StringSliceVar(&p.Can, "can", nil,
		"read, write, list; of transit keys: encrypt, decrypt, sign, verify, hmac")
	cmd.Flags().BoolVar(&p.Deny, "deny", false, "deny the capabilities in --can, or all capabilities if --can is "+
		"omitted")
	cmd.Flags().BoolVar(&p.Guarded, "guarded", false, "only the role security may mint or register these identities")
	cli.ReadFlags(cmd.Flags(), cli.AsWholeID, "id")
	cli.ReadFlags(cmd.Flags(), cli.AsWord, "can")
	completeCapabilities(cmd)
	return cmd
}

func policyOutcome(res *adminv1.SecretPolicyResponse, table func() cli.Table, err error) (outcome, error) {
	if err != nil {
		return outcome{}, err
	}
	return outcome{value: res, warnings: &res.Warnings, table: table}, nil
}

// policyName takes a prefix and --id, or both in one argument, as list -o name prints them. It refuses a second ID,
// which would otherwise silently replace the first.
func policyName(arg string, ids []string) (prefix, id string, _ error) {
	prefix, rest, both := strings.Cut(arg, " "+idScheme)
	if both {
		ids = append(ids, idScheme+rest)
	}
	if len(ids) != 1 {
		return "", "", fmt.Errorf("%w: wrong number of SPIFFE IDs (--id is required exactly once). Give %s",
			identity.ErrInvalid, idUsage)
	}
	return prefix, ids[0], nil
}

func completeCapabilities(cmd *cobra.Command) {
	var all []string
	for _, c := range secret.Capabilities() {
		all = append(all, string(c))
	}
	_ = cmd.RegisterFlagCompletionFunc("can", cobra.FixedCompletions(all, cobra.ShellCompDirectiveNoFileComp))
}

func (a *admin) completePrefixes(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.completeBy(cmd, args, func(ctx context.Context, conn *grpc.ClientConn) (prefixes []string, err error) {
		res, err := adminv1.NewSecretsClient(conn).ListSecretPolicies(ctx, &adminv1.ListSecretPoliciesRequest{})
		for _, p := range res.GetPolicies() {
			prefixes = append(prefixes, p.Prefix)
		}
		return slices.Compact(prefixes), err
	})
}

func (a *admin) policyList() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "list [PREFIX]", Short: "List all policies, or those that affect a prefix",
		Example: "  countersign secret policy list\n  countersign secret policy list shop/",
		Args:    cobra.MaximumNArgs(1), ValidArgsFunction: a.completePrefixes,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.callSecretsMany(cmd, func(ctx context.Context, c adminv1.SecretsClient) error {
				page := func(req *adminv1.ListSecretPoliciesRequest) (*adminv1.ListSecretPoliciesResponse, error) {
					return client.Call(ctx, a.oneCall, c.ListSecretPolicies, req)
				}
				all, err := secretlist.Policies(strings.Join(args, ""), page)
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), &adminv1.ListSecretPoliciesResponse{Policies: all},
					func() cli.Table { return policyTable(all...) })
			})
		},
	}, behaviour{filters: &filters{byOwner: true}})
}

func (a *admin) policyDelete() *cobra.Command {
	var p adminv1.SecretPolicy
	var ids []string
	cmd := a.declare(&cobra.Command{
		Use: "delete PREFIX --id PATTERN", Short: "Delete a policy",
		Example: "  countersign secret policy delete shop/ --id 'spiffe://example.org/ns/shop/*'",
		Args:    onePrefix(), ValidArgsFunction: a.completePrefixes,
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if p.Prefix, p.Id, err = policyName(args[0], ids); err != nil {
				return err
			}
			return a.change(cmd, func(ctx context.Context, conn *client.Reporting) (outcome, error) {
				res, err := adminv1.NewSecretsClient(conn).DeleteSecretPolicy(ctx, &p)
				a.confirm("Deleted the policy on %s for %s", p.Prefix, p.Id)
				return policyOutcome(res, nil, err)
			})
		},
	}, behaviour{dryRun: true, strict: true, accept: true})
	cmd.Flags().StringArrayVar(&ids, "id", nil, idUsage)
	cli.ReadFlags(cmd.Flags(), cli.AsWholeID, "id")
	return cmd
}

func (a *admin) policyCheck() *cobra.Command {
	var req adminv1.CheckSecretAccessRequest
	cmd := a.namesSecret(&cobra.Command{
		Use:   "check NAME --id SPIFFE-ID",
		Short: "Check whether a workload may use a secret, database or key, and show why",
		Long: `Check whether a workload may use a secret, database or key, and show why.
The exit code is 0 if it may, and 6 if it may not.`,
		Example: `  countersign secret policy check shop/db-password --id spiffe://example.org/ns/shop/sa/web
  countersign secret policy check transit/cards --id spiffe://example.org/pay --can decrypt`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if req.Name = args[0]; len(req.Ids) == 0 {
				return fmt.Errorf("%w: --id is required. Give the workload's SPIFFE ID", identity.ErrInvalid)
			}
			var res *adminv1.CheckSecretAccessResponse
			err := a.callSecrets(cmd, func(ctx context.Context, c adminv1.SecretsClient) (err error) {
				res, err = c.CheckSecretAccess(ctx, &req)
				return err
			})
			if err != nil {
				return err
			}
			verdict := "denied: "
			if res.Allowed {
				verdict = "allowed: "
			}
			if err := a.out.Print(cmd.OutOrStdout(), res, lineTable(verdict+res.Reason)); err != nil || res.Allowed {
				return err
			}
			return &exit.Error{Code: cli.ExitCallDenied} // the verdict has been printed
		},
	})
	cmd.PreRunE = nil // the capability list is about a prefix, which is no name
	cmd.Flags().StringArrayVar(&req.Ids, "id", nil, "the workload's SPIFFE ID (repeatable, if it has several)")
	cmd.Flags().StringVar(&req.Capability, "can", "read", "the capability to check")
	cli.ReadFlags(cmd.Flags(), cli.AsWholeID, "id")
	cli.ReadFlags(cmd.Flags(), cli.AsWord, "can")
	completeCapabilities(cmd)
	return cmd
}

func policyEffect(p *adminv1.SecretPolicy) string {
	if p.Deny {
		return "deny"
	}
	return "allow"
}

func describePolicy(p *adminv1.SecretPolicy) cli.Table {
	return cli.Describe(p.Prefix+" "+p.Id, p, cli.Words{
		"can":  slices.Concat(cli.Row("effect", policyEffect(p)), cli.Row("capabilities", strings.Join(p.Can, ","))),
		"deny": nil,
	})
}

func policyTable(all ...*adminv1.SecretPolicy) cli.Table {
	t := cli.Table{Header: []string{"PREFIX", "ID", "EFFECT", "CAPABILITIES", "GUARDED"}}
	for _, p := range all {
		t.Rows = append(t.Rows, []string{p.Prefix, p.Id, policyEffect(p), strings.Join(p.Can, ","), yesNo(p.Guarded)})
		t.Names = append(t.Names, p.Prefix+" "+p.Id)
	}
	t.Describe = func(i int) cli.Table { return describePolicy(all[i]) }
	return t
}

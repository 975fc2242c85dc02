package admin

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/secretlist"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/secrets/secret"
)

// secretCommand returns the group "secret".
func secretCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{Use: "secret", Short: "Manage secrets, and which workloads may use them"}
	a.flags(cmd)
	cmd.AddCommand(a.secretPut(), a.secretGet(), a.secretList(), a.secretShow(), a.secretVersions(), a.secretDestroy(),
		a.secretRollback(), a.secretUses(), a.secretImport(), a.secretPolicy())
	return cmd
}

func (a *admin) callSecrets(cmd *cobra.Command, f func(context.Context, adminv1.SecretsClient) error) error {
	err := a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		return f(ctx, adminv1.NewSecretsClient(conn))
	})
	return cli.AdviseMissingSecret(err, "countersign")
}

func (a *admin) callSecretsMany(cmd *cobra.Command, f func(context.Context, adminv1.SecretsClient) error) error {
	return a.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		return f(ctx, adminv1.NewSecretsClient(conn))
	})
}

func (a *admin) completeSecrets(cmd *cobra.Command, args []string, typed string) ([]string, cobra.ShellCompDirective) {
	return a.completeBy(cmd, args, func(ctx context.Context, conn *grpc.ClientConn) (names []string, err error) {
		res, err := adminv1.NewSecretsClient(conn).ListSecrets(ctx,
			&adminv1.ListSecretsRequest{Prefix: folderOf(typed)})
		for _, s := range res.GetSecrets() {
			if strings.HasPrefix(s.Name, typed) {
				names = append(names, s.Name)
			}
		}
		return names, err
	})
}

// folderOf cuts a name after its last slash.
func folderOf(name string) string { return name[:strings.LastIndex(name, "/")+1] }

// namesSecret completes a command whose only argument is the name of a secret.
func (a *admin) namesSecret(cmd *cobra.Command) *cobra.Command {
	cmd.Args, cmd.ValidArgsFunction = cobra.ExactArgs(1), a.completeSecrets
	cmd.PreRunE = func(_ *cobra.Command, args []string) error { return secret.CheckName(args[0]) }
	return cmd
}

// checkVersion refuses --version 0. The API reads 0 as the newest version, or as all of them.
func checkVersion(cmd *cobra.Command, version uint64) error {
	if cmd.Flags().Changed("version") && version == 0 {
		return fmt.Errorf("%w: --version must be 1 or higher", identity.ErrInvalid)
	}
	return nil
}

func (a *admin) secretList() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "list [PREFIX]", Short: "List secrets, without their values",
		Example: "  countersign secret list\n  countersign secret list shop/ -o json",
		Args:    cobra.MaximumNArgs(1), ValidArgsFunction: a.completeSecrets,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.callSecretsMany(cmd, func(ctx context.Context, c adminv1.SecretsClient) error {
				var all []*adminv1.SecretInfo
				for _, prefix := range secretlist.Prefixes(strings.Join(args, "")) {
					found, err := client.ListSecrets(ctx, a.oneCall, c, prefix)
					if err != nil {
						return err
					}
					all = append(all, found...)
				}
				return a.out.Print(cmd.OutOrStdout(), &adminv1.ListSecretsResponse{Secrets: all},
					func() cli.Table { return secretTable(all...) })
			})
		},
	}, behaviour{filters: &filters{}})
}

func secretTable(all ...*adminv1.SecretInfo) cli.Table {
	t := cli.Table{Header: []string{"NAME", "VERSION", "CREATED", "EXPIRES", "STATE", "GUARDED"}}
	for _, s := range all {
		t.Rows = append(t.Rows, []string{
			s.Name, number(s.Version), timeCell(s.CreatedAt), timeCell(s.ExpiresAt), secretState(s.Expired),
			yesNo(s.Guarded),
		})
	}
	return t
}

func (a *admin) secretShow() *cobra.Command {
	return a.declare(a.namesSecret(&cobra.Command{
		Use: "show NAME", Short: "Show a secret and the policies that cover it, without its value",
		Example: "  countersign secret show shop/db-password",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.callSecrets(cmd, func(ctx context.Context, c adminv1.SecretsClient) error {
				res, err := c.ShowSecret(ctx, &adminv1.SecretRequest{Name: args[0]})
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return describeSecret(res) })
			})
		},
	}), behaviour{shortNames: secretNames()})
}

func describeSecret(res *adminv1.ShowSecretResponse) cli.Table {
	var policies []string
	for _, p := range res.Policies {
		policies = append(policies, cli.Inline(describePolicy(p).Rows))
	}

	name := res.Secret.GetName()
	t := cli.Describe(name, res, cli.Words{
		"expired":  cli.Row("state", secretState(res.Secret.GetExpired())),
		"policies": cli.Row("policy", policies...),
	})
	if len(policies) == 0 {
		t.Rows = append(t.Rows, nil,
			[]string{"No policy covers this secret, so no workload can read it. To allow a workload, run:"},
			[]string{"  countersign secret policy set " + shellword.Quote(name) + " --id SPIFFE-ID --can read"})
	}
	return t
}

func (a *admin) secretVersions() *cobra.Command {
	return a.declare(a.namesSecret(&cobra.Command{
		Use: "versions NAME", Short: "List the versions of a secret that are kept",
		Example: "  countersign secret versions shop/db-password",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.callSecrets(cmd, func(ctx context.Context, c adminv1.SecretsClient) error {
				res, err := c.ShowSecret(ctx, &adminv1.SecretRequest{Name: args[0]})
				if err != nil {
					return err
				}
				t := cli.Table{Header: []string{"VERSION", "CREATED", "EXPIRES", "STATE"}}
				for _, v := range res.Versions {
					t.Rows = append(t.Rows, []string{
						number(v.Version), timeCell(v.CreatedAt), timeCell(v.ExpiresAt),
						secretState(v.Expired),
					})
				}
				return a.out.Print(cmd.OutOrStdout(), &adminv1.ShowSecretResponse{Versions: res.Versions},
					func() cli.Table { return t })
			})
		},
	}), behaviour{shortNames: secretNames()})
}

func (a *admin) secretDestroy() *cobra.Command {
	var version uint64
	what := func(name string) string {
		if version != 0 {
			return fmt.Sprintf("version %d of secret %s", version, name)
		}
		return "secret " + name + " with all its versions"
	}
	warnOfLoss := func(cmd *cobra.Command, name string, asks bool) error {
		err := checkVersion(cmd, version)
		if err == nil && asks {
			fmt.Fprintf(cmd.ErrOrStderr(), "This destroys %s, and cannot be undone.\n", what(name))
		}
		return err
	}
	cmd := a.declare(a.namesSecret(&cobra.Command{
		Use: "destroy NAME", Short: "Destroy a secret, or one of its versions",
		Aliases: []string{"delete"},
		Long: `Destroy a secret, or one of its versions. It is gone from the state at once, and agents withdraw it from
their workloads. Raft's log holds it encrypted for about 15 more minutes, and backups until you delete them: see
docs/secrets/secrets.md. The newest of several versions cannot be destroyed alone: put a new version first.
The command asks for the secret's name, unless --confirm gives it.`,
		Example: `  countersign secret destroy shop/db-password
  countersign secret destroy shop/db-password --version 3 --confirm shop/db-password`,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.callSecrets(cmd, func(ctx context.Context, c adminv1.SecretsClient) error {
				req := &adminv1.DestroySecretRequest{Name: args[0], Version: version}
				if _, err := c.DestroySecret(ctx, req); err != nil {
					return err
				}
				a.confirm("Destroyed %s", what(args[0]))
				return a.printIfJSON(cmd, req)
			})
		},
	}), behaviour{
		prompt: &namePrompt{kind: "secret", before: warnOfLoss}, dryRun: true, addToPreview: a.addReaders,
	})
	cmd.Flags().Uint64Var(&version, "version", 0, "destroy only this version")
	return cmd
}

func secretState(expired bool) string {
	if expired {
		return "expired"
	}
	return "valid"
}

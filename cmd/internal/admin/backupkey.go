package admin

import (
	"cmp"
	"context"
	"fmt"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/config"
)

func backupKeyCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "key", Short: "Manage the key that encrypts the cluster's backups",
		Long: `The cluster keeps its backup key encrypted, and every member gets it from there. No command prints the key, so keep
your own copy. A member whose settings have backup.key uses that key instead. docs/operate/backup.md is the guide.`,
	}
	cmd.AddCommand(backupKeySet(a), backupKeyShow(a))
	return cmd
}

func backupKeySet(a *admin) *cobra.Command {
	var replace bool
	set := a.declare(&cobra.Command{
		Use: "set FILE", Aliases: []string{"create"}, Short: "Give the cluster its backup key",
		Args: cobra.ExactArgs(1),
		Long: `Give the cluster the key with which its members encrypt their backups. FILE holds 32 random bytes as base64, hex or
raw, and "-" is standard input. Keep a copy of the key elsewhere, because you cannot restore a backup without it.

If the cluster has this key already, the command changes nothing. If it has another, the command fails unless you add
--replace. Earlier backups still need the key that encrypted them.`,
		Example: `  countersign backup key set backup.key
  countersign backup key set new.key --replace
  kubectl exec -i -n countersign countersign-0 -- /countersign backup key set - < backup.key`,
		RunE: func(cmd *cobra.Command, args []string) error {
			key, err := cli.ReadKey("the key file", args[0], cmd.InOrStdin())
			if err != nil {
				return err
			}
			defer clear(key)

			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				req := &adminv1.SetBackupKeyRequest{Key: key, Replace: replace}
				res, err := adminv1.NewBackupKeysClient(conn).SetBackupKey(ctx, req)
				if err != nil {
					return err
				}
				a.confirm("%s", describeKeyChange(res))
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return backupKeyTable(res.Fingerprint) })
			})
		},
	}, behaviour{dryRun: true})
	set.Flags().BoolVar(&replace, "replace", false, "replace the cluster's key if it is a different one")
	return set
}

// withKeyFlag returns the settings whose keys decrypt a backup, given the value of --key.
func withKeyFlag(cmd *cobra.Command, c *config.Server, uri string) (*config.Server, error) {
	if uri == "-" {
		key, err := cli.ReadKey("--key", uri, cmd.InOrStdin())
		return c.WithBackupKey(key), err
	}
	with := *c
	with.Backup.Key = cmp.Or(uri, c.Backup.Key)
	return &with, nil
}

func describeKeyChange(res *adminv1.SetBackupKeyResponse) string {
	const overridden = " A member that has backup.key in its settings keeps using that key."
	switch res.PreviousFingerprint {
	case res.Fingerprint:
		return "The cluster already has this backup key."
	case "":
		return "Set the cluster's backup key." + overridden
	}
	return fmt.Sprintf("Replaced the backup key %s, which earlier backups still need.%s",
		res.PreviousFingerprint, overridden)
}

func backupKeyShow(a *admin) *cobra.Command {
	return &cobra.Command{
		Use: "show", Short: "Show the fingerprint of the cluster's backup key", Args: cobra.NoArgs,
		Example: "  countersign backup key show",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				res, err := adminv1.NewBackupKeysClient(conn).GetBackupKey(ctx, &adminv1.GetBackupKeyRequest{})
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return backupKeyTable(res.Fingerprint) })
			})
		},
	}
}

func backupKeyTable(fingerprint string) cli.Table {
	return cli.Table{Labels: true, Rows: [][]string{{"fingerprint", fingerprint}}}
}

package admin

import (
	"context"
	"encoding/pem"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/transit"
)

// transitCommand returns the group "transit".
func transitCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "transit", Short: "Manage keys that workloads use to encrypt and sign, without ever holding them",
	}
	a.flags(cmd)
	cmd.AddCommand(a.keyCreate(), a.keyList(), a.keyShow(), a.keyRotate(), a.keyUpdate(), a.keyDelete())
	return cmd
}

// namesKey completes a command whose only argument is the name of a key.
func (a *admin) namesKey(cmd *cobra.Command) *cobra.Command {
	cmd.Args = cobra.ExactArgs(1)
	cmd.ValidArgsFunction = func(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
		return a.completeBy(cmd, args, func(ctx context.Context, conn *grpc.ClientConn) (names []string, err error) {
			res, err := adminv1.NewTransitClient(conn).ListTransitKeys(ctx, &adminv1.ListTransitKeysRequest{})
			for _, k := range res.GetKeys() {
				names = append(names, k.Name+"\t"+k.Type)
			}
			return names, err
		})
	}
	return cmd
}

// printKey makes a call that returns a key, and prints the key's table.
func printKey[Req any](a *admin, cmd *cobra.Command, req Req, table func(*adminv1.TransitKey) cli.Table,
	call func(adminv1.TransitClient, context.Context, Req, ...grpc.CallOption) (*adminv1.TransitKey, error)) error {
	return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		key, err := call(adminv1.NewTransitClient(conn), ctx, req)
		if err != nil {
			return err
		}
		return a.printRecord(cmd, key, func() cli.Table { return table(key) })
	})
}

func keyTable(keys []*adminv1.TransitKey) cli.Table {
	t := cli.Table{Header: []string{"NAME", "TYPE", "VERSION", "MIN-VERSION", "ROTATED"}}
	for _, k := range keys {
		if k.Damage != "" {
			t.Rows = append(t.Rows, []string{k.Name, "damaged", "-", "-", "-"})
			continue
		}
		rotated := "-"
		if n := len(k.Versions); n > 0 {
			rotated = timeCell(k.Versions[n-1].CreatedAt)
		}
		t.Rows = append(t.Rows, []string{k.Name, k.Type, number(k.Version), number(k.MinVersion), rotated})
	}
	return t
}

func (a *admin) keyCreate() *cobra.Command {
	var typ string
	cmd := a.declare(&cobra.Command{
		Use: "create NAME", Short: "Create a key",
		Long: `Create a key. An aes256-gcm key encrypts and decrypts, an ed25519 or ecdsa-p256 key signs and verifies,
and all of them make HMACs. A private key can never be exported. A policy on transit/NAME lets workloads use the key.`,
		Example: `  countersign transit create cards
  countersign secret policy set transit/cards --id spiffe://example.org/pay --can encrypt,decrypt
  countersign transit create releases --type ed25519`,
		Args: cobra.ExactArgs(1), ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := transit.CheckType(typ); err != nil {
				return err
			}
			return printKey(a, cmd, &adminv1.CreateTransitKeyRequest{Name: args[0], Type: typ}, describeKey,
				adminv1.TransitClient.CreateTransitKey)
		},
	}, behaviour{dryRun: true, done: "Created transit key NAME"})
	cmd.Flags().StringVar(&typ, "type", transit.AES256GCM, "one of "+strings.Join(transit.Types(), ", "))
	cli.ReadFlags(cmd.Flags(), cli.AsWord, "type")
	_ = cmd.RegisterFlagCompletionFunc("type",
		cobra.FixedCompletions(transit.Types(), cobra.ShellCompDirectiveNoFileComp))
	return cmd
}

func (a *admin) keyList() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "list", Short: "List the keys", Example: "  countersign transit list", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				all := &adminv1.ListTransitKeysResponse{}
				for req := (&adminv1.ListTransitKeysRequest{}); ; {
					res, err := client.Call(ctx, a.oneCall, adminv1.NewTransitClient(conn).ListTransitKeys, req)
					if err != nil {
						return err
					}
					all.Keys, req.PageToken = append(all.Keys, res.Keys...), res.NextPageToken
					if req.PageToken == "" {
						return a.out.Print(cmd.OutOrStdout(), all, func() cli.Table { return keyTable(all.Keys) })
					}
				}
			})
		},
	}, behaviour{filters: &filters{}})
}

func (a *admin) keyShow() *cobra.Command {
	return a.declare(a.namesKey(&cobra.Command{
		Use: "show NAME", Short: "Show a key's versions and their public keys",
		Example: "  countersign transit show releases",
		RunE: func(cmd *cobra.Command, args []string) error {
			return printKey(a, cmd, &adminv1.GetTransitKeyRequest{Name: args[0]}, describeKey,
				adminv1.TransitClient.GetTransitKey)
		},
	}), behaviour{shortNames: transitKeyNames()})
}

// describeKey puts the versions last and without labels, so that a public key can be copied as it stands.
func describeKey(k *adminv1.TransitKey) cli.Table {
	t := cli.Describe(k.Name, k, cli.Words{"versions": nil, "kubernetes": nil})
	t.Rows = append(t.Rows, versionRows(k)...)
	return t
}

func describeRotatedKey(k *adminv1.TransitKey) cli.Table {
	t := describeKey(k)
	t.Rows = append(t.Rows, rewriteRows(k)...)
	return t
}

func versionRows(k *adminv1.TransitKey) [][]string {
	rows := [][]string{{}}
	if k.Kubernetes {
		rows = append(rows, []string{"This key encrypts the Secrets of a Kubernetes cluster."})
	}
	for _, v := range k.Versions {
		text := fmt.Sprintf("Version %d, created %s", v.Version, timeCell(v.CreatedAt))
		if v.Version < k.MinVersion {
			text += ", below the minimum"
		}
		rows = append(rows, []string{text})
		if key, _ := pem.Decode([]byte(v.PublicKey)); key != nil {
			for line := range strings.Lines(string(pem.EncodeToMemory(key))) {
				rows = append(rows, []string{strings.TrimSpace(line)})
			}
		}
	}
	return rows
}

// rewriteRows says how to move a Kubernetes cluster to the key's new version. Waiting alone proves nothing, because a
// provider that reaches no member repeats the old key ID.
func rewriteRows(k *adminv1.TransitKey) [][]string {
	if !k.Kubernetes {
		return nil
	}
	return [][]string{
		{}, {"Kubernetes re-encrypts only what is written again. Save a backup now. Wait until every provider has"},
		{fmt.Sprintf("logged \"the transit key works\" with v%d in its key ID, and two minutes more.", k.Version)},
		{"Then run this in each cluster that uses the key, and likewise for any other resource that it encrypts:"},
		{}, {"    kubectl get secrets --all-namespaces -o json | kubectl replace -f -"},
	}
}

func rewrittenFlag(cmd *cobra.Command, value *bool) {
	cmd.Flags().BoolVar(value, "kubernetes-rewritten", false,
		"confirm that no Kubernetes cluster, and no backup of its etcd, still needs the versions that this removes")
}

func (a *admin) keyRotate() *cobra.Command {
	var rewritten bool
	cmd := a.declare(a.namesKey(&cobra.Command{
		Use: "rotate NAME", Short: "Add a version to a key",
		Annotations: map[string]string{cli.Warns: "true"},
		Long: `Add a version to a key. The new version is used for all new ciphertexts, signatures and HMACs, and older
versions still decrypt and verify. A key keeps 256 versions. After that, each rotation drops the oldest for good, and
is rejected unless that version is below the minimum.`,
		Example: "  countersign transit rotate cards",
		RunE: func(cmd *cobra.Command, args []string) error {
			return printKey(a, cmd, &adminv1.TransitKeyRequest{Name: args[0], KubernetesRewritten: rewritten},
				describeRotatedKey, adminv1.TransitClient.RotateTransitKey)
		},
	}), behaviour{dryRun: true, done: "Rotated transit key NAME"})
	rewrittenFlag(cmd, &rewritten)
	return cmd
}

func (a *admin) keyUpdate() *cobra.Command {
	var minimum uint32
	var rewritten bool
	cmd := a.declare(a.namesKey(&cobra.Command{
		Use: "update NAME --min-version N", Short: "Set the oldest version of a key that may decrypt and verify",
		Long: `Reject the ciphertexts, signatures and HMACs that versions below the minimum made. The versions are
kept, so lowering the minimum undoes it.`,
		Example: "  countersign transit update cards --min-version 2",
		RunE: func(cmd *cobra.Command, args []string) error {
			if minimum == 0 {
				return fmt.Errorf("%w: --min-version is required, and must be 1 or higher", identity.ErrInvalid)
			}
			req := &adminv1.UpdateTransitKeyRequest{Name: args[0], MinVersion: minimum, KubernetesRewritten: rewritten}
			return printKey(a, cmd, req, describeKey, adminv1.TransitClient.UpdateTransitKey)
		},
	}), behaviour{dryRun: true, brief: true, done: "Updated transit key NAME"})
	cmd.Flags().Uint32Var(&minimum, "min-version", 0, "the oldest version that decrypts and verifies")
	rewrittenFlag(cmd, &rewritten)
	return cmd
}

func (a *admin) keyDelete() *cobra.Command {
	const lost = "Its ciphertexts can no longer be decrypted, and its HMACs can no longer be verified"
	warnOfLoss := func(cmd *cobra.Command, name string, asks bool) error {
		if asks {
			cli.Linef(cmd.ErrOrStderr(), "This permanently deletes transit key %s. %s.", name, lost)
		}
		return nil
	}
	var rewritten bool
	cmd := a.declare(a.namesKey(&cobra.Command{
		Use: "delete NAME", Short: "Delete a key, after which its ciphertexts cannot be decrypted",
		Long: `Delete a key with all its versions. Its ciphertexts are lost: a new key of the same name does not decrypt
them. The command asks for the key's name, unless --confirm gives it.`,
		Example: "  countersign transit delete cards",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				req := &adminv1.TransitKeyRequest{Name: args[0], KubernetesRewritten: rewritten}
				if _, err := adminv1.NewTransitClient(conn).DeleteTransitKey(ctx, req); err != nil {
					return err
				}
				return a.printIfJSON(cmd, req)
			})
		},
	}), behaviour{
		prompt: &namePrompt{kind: "key", before: warnOfLoss}, dryRun: true,
		done: "Deleted transit key NAME. " + lost,
	})
	rewrittenFlag(cmd, &rewritten)
	return cmd
}

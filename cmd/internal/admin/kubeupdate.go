package admin

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/rulefile"
)

func kubeUpdate(a *admin) *cobra.Command {
	cmd := a.declare(&cobra.Command{
		Use:   "update NAME",
		Short: "Change a Kubernetes cluster's agent accounts, audience or default ID",
		Long: `Change a Kubernetes cluster's agent accounts, audience or default ID. The rest of its registration
stays as it is, including its keys and the members' token for a joined cluster.

--agent-account replaces the whole list, so repeat the accounts of the running agents. Use --dry-run to see who would
lose access.

If someone else changes or deletes the registration at the same moment, this command fails and changes nothing.`,
		Example: `  countersign kube update prod --agent-account old/agent --agent-account new/agent
  countersign kube update edge --no-default-id --dry-run`,
		Args: cobra.ExactArgs(1), ValidArgsFunction: a.completeKube,
	}, behaviour{dryRun: true, strict: true, accept: true, brief: true, done: "Updated Kubernetes cluster NAME"})
	f := cmd.Flags()
	accounts := f.StringSlice("agent-account", nil,
		"NAMESPACE/SERVICEACCOUNT whose pods may be node agents (repeatable)")
	audience := f.String("audience", "", "the audience that service account tokens must have")
	defaultID := f.String("default-id", "", "path template for pods without an entry")
	noDefaultID := f.Bool("no-default-id", false, "a pod without an entry has no identity")
	cmd.MarkFlagsMutuallyExclusive("default-id", "no-default-id")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(*accounts) == 0 && *audience == "" && *defaultID == "" && !*noDefaultID {
			return fmt.Errorf("%w: nothing to change. Use --agent-account, --audience, --default-id or "+
				"--no-default-id", identity.ErrInvalid)
		}
		a.stale = false // what is read is written back
		return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
			k, err := registeredKubeCluster(ctx, conn, args[0])
			if err != nil {
				return err
			}
			if len(*accounts) > 0 {
				k.AgentAccounts = *accounts
			}
			if *audience != "" {
				k.Audience = *audience
			}
			if *defaultID != "" || *noDefaultID {
				k.DefaultId, k.NoDefaultId = *defaultID, *noDefaultID
			}
			return a.replaceKubeCluster(ctx, cmd, conn, k)
		})
	}
	return cmd
}

func registeredKubeCluster(ctx context.Context, conn *grpc.ClientConn, name string) (*adminv1.KubeCluster, error) {
	res, err := adminv1.NewAdminClient(conn).ListKubeClusters(ctx, &adminv1.ListRequest{})
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(res.KubeClusters, func(k *adminv1.KubeCluster) bool { return k.Name == name })
	if i < 0 {
		return nil, fmt.Errorf("%w: Kubernetes cluster %q. To list the clusters, run: `countersign kube list`",
			identity.ErrNotFound, name)
	}
	return res.KubeClusters[i], nil
}

func (a *admin) replaceKubeCluster(ctx context.Context, cmd *cobra.Command, conn *grpc.ClientConn,
	k *adminv1.KubeCluster) error {
	k.Replace = true
	if err := warnFirst(cmd, rulefile.ManagedWarning(k.ManagedBy)...); err != nil {
		return err
	}
	res, err := adminv1.NewAdminClient(conn).AddKubeCluster(callmeta.IfUnchanged(ctx), k)
	if err != nil {
		return err
	}
	warn(cmd, res.Warnings...)
	return a.printRecord(cmd, res, func() cli.Table { return describeKubeCluster(nil, res) })
}

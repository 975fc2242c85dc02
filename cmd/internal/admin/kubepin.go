package admin

import (
	"context"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

const pinFlag = "pin-entries-to"

// addPinFlag adds --pin-entries-to to a command that registers a Kubernetes cluster.
func (a *admin) addPinFlag(cmd *cobra.Command) {
	cmd.Flags().String(pinFlag, "",
		"in the same change, limit the unmanaged entries without a cluster selector to this other `CLUSTER`")
	_ = cmd.RegisterFlagCompletionFunc(pinFlag,
		func(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
			return a.completeKube(cmd, nil, "")
		})
}

// previewPinning passes --pin-entries-to on in k, and previews the registration.
func previewPinning(ctx context.Context, cmd *cobra.Command, conn grpc.ClientConnInterface,
	k *adminv1.KubeCluster) (*adminv1.PreviewResponse, error) {
	k.PinEntriesTo, _ = cmd.Flags().GetString(pinFlag)
	return adminv1.NewPreviewClient(conn).AddKubeCluster(ctx, k)
}

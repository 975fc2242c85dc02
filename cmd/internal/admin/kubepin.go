package admin

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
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

// previewPinning passes --pin-entries-to on in k, and previews the registration. A member of release 0.10.0 would
// ignore the request and only warn, so its warning ends the command before the new cluster's pods get those IDs.
func previewPinning(ctx context.Context, cmd *cobra.Command, conn grpc.ClientConnInterface,
	k *adminv1.KubeCluster) (*adminv1.PreviewResponse, error) {
	k.PinEntriesTo, _ = cmd.Flags().GetString(pinFlag)
	preview, err := adminv1.NewPreviewClient(conn).AddKubeCluster(ctx, k)
	if err != nil || k.PinEntriesTo == "" {
		return preview, err
	}

	onlyWarns := func(w *adminv1.Warning) bool { return w.Name == string(warning.SelectorsWidened) && !w.Refuses }
	if slices.ContainsFunc(preview.NamedWarnings, onlyWarns) {
		return nil, fmt.Errorf("%w: nothing was changed, because this member is too old for --%s. Upgrade the "+
			"members, or first limit each entry with \"countersign entry update ID --add-selector k8s:cluster:NAME\"",
			identity.ErrPrecondition, pinFlag)
	}
	return preview, nil
}

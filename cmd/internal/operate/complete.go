package operate

import (
	"context"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// CompleteEntries offers the IDs of entries, each with its SPIFFE ID.
func (a Admin) CompleteEntries(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.Complete(cmd, args, func(ctx context.Context, conn *grpc.ClientConn) (out []string, err error) {
		res, err := adminv1.NewAdminClient(conn).ListEntries(ctx, &adminv1.ListRequest{PageSize: 1000})
		for _, e := range res.GetEntries() {
			out = append(out, e.Id+"\t"+e.SpiffeId)
		}
		return out, err
	})
}

// CompleteKube offers the names of kube clusters, each with its issuer.
func (a Admin) CompleteKube(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.Complete(cmd, args, func(ctx context.Context, conn *grpc.ClientConn) (out []string, err error) {
		res, err := adminv1.NewAdminClient(conn).ListKubeClusters(ctx, &adminv1.ListRequest{})
		for _, k := range res.GetKubeClusters() {
			out = append(out, k.Name+"\t"+k.Issuer)
		}
		return out, err
	})
}

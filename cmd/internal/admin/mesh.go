package admin

import (
	"context"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	meshstatus "countersign.io/countersign/cmd/internal/mesh/status"
	"countersign.io/countersign/internal/task/idle"
)

// meshCommand returns the group of commands for the mesh on Kubernetes.
func meshCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{Use: "mesh", Short: "Inspect the mesh on Kubernetes, and connect it across clusters"}
	cmd.AddCommand(meshStatus(a), meshExport(), meshImport())
	return cmd
}

func meshStatus(a *admin) *cobra.Command {
	var f trafficFlags
	var cluster string
	cmd := &cobra.Command{
		Use: "status [NAMESPACE]", Short: "Show the mesh's traffic, and what blocks strict mode",
		Long: meshstatus.Help, Args: cobra.MaximumNArgs(1), ValidArgsFunction: a.completeNamespaces,
		Example: `  countersign mesh status
  countersign mesh status shop --since 168h`,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				shown, err := a.listMesh(ctx, conn, &adminv1.ListMeshRequest{
					Cluster: cluster, Namespace: append(args, "")[0], Callbacks: true, Outdated: true,
				})
				all, seen := shown, seenTraffic{}
				if err == nil && (cluster != "" || len(args) > 0) {
					all, err = a.listMesh(ctx, conn, &adminv1.ListMeshRequest{})
				}
				if err == nil && len(shown.namespaces) > 0 {
					seen, err = a.fetchTraffic(ctx, cmd, conn, f)
				}
				if err != nil {
					return err
				}
				s := meshstatus.Build(meshstatus.Input{
					Shown: shown.namespaces, All: all.namespaces, Traffic: seen.Traffic, Since: f.since,
					Gaps: append(shown.gaps, seen.Gaps...), Elsewhere: shown.elsewhere, Now: time.Now(),
				})
				return a.out.Print(cmd.OutOrStdout(), s, func() cli.Table { return cli.Table{Rows: s.Rows()} })
			})
		},
	}
	a.flags(cmd)
	f.addSince(cmd)
	cmd.Flags().StringVar(&cluster, "cluster", "", "only this Kubernetes cluster")
	_ = cmd.RegisterFlagCompletionFunc("cluster",
		func(cmd *cobra.Command, _ []string, typed string) ([]string, cobra.ShellCompDirective) {
			return a.completeKube(cmd, nil, typed)
		})
	return cmd
}

type meshList struct {
	namespaces      []*adminv1.MeshNamespace
	gaps, elsewhere []string // of those namespaces, and of other clusters
}

func (a *admin) listMesh(ctx context.Context, conn grpc.ClientConnInterface,
	req *adminv1.ListMeshRequest) (meshList, error) {
	var l meshList
	err := a.untilStalled(ctx, func(ctx context.Context) error {
		stream, err := adminv1.NewMeshClient(conn).ListMesh(ctx, req)
		if err != nil {
			return err
		}
		return eachMessage(stream, func(part *adminv1.ListMeshResponse) error {
			idle.Progress(ctx)
			if part.GetNamespace() == nil {
				l.elsewhere = append(l.elsewhere, part.GetGaps()...)
			} else {
				l.namespaces, l.gaps = append(l.namespaces, part.Namespace), append(l.gaps, part.Gaps...)
			}
			return nil
		})
	})
	if err != nil {
		return meshList{}, err
	}
	return l, nil
}

func (a *admin) completeNamespaces(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.completeBy(cmd, args, func(ctx context.Context, conn *grpc.ClientConn) (out []string, _ error) {
		all, err := a.listMesh(ctx, conn, &adminv1.ListMeshRequest{})
		for _, n := range all.namespaces {
			out = append(out, n.Name+"\t"+n.Cluster)
		}
		return out, err
	})
}

package admin

import (
	"context"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshstatus "countersign.io/countersign/cmd/internal/admin/mesh/status"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/internal/task/idle"
	"countersign.io/countersign/mesh/callers"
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
	cmd := a.declare(&cobra.Command{
		Use: "status [NAMESPACE]", Short: "Show the mesh's traffic, and what blocks strict mode",
		Long: meshstatus.Help, Args: cobra.MaximumNArgs(1), ValidArgsFunction: a.completeNamespaces,
		Example: `  countersign mesh status
  countersign mesh status shop --since 168h`,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				shown, err := a.listMesh(ctx, conn, &adminv1.ListMeshRequest{
					Cluster: cluster, Namespace: append(args, "")[0], Callbacks: true, Outdated: true,
				})
				if err != nil {
					return err
				}
				in := meshstatus.Input{
					Shown: shown.namespaces, Gaps: shown.gaps, Elsewhere: shown.elsewhere, Since: f.since,
				}
				if len(in.Shown) > 0 {
					if err := a.addMeshTraffic(ctx, cmd, conn, &in); err != nil {
						return err
					}
				}
				in.Now = time.Now()
				s := meshstatus.Build(in)
				return a.out.Print(cmd.OutOrStdout(), s, func() cli.Table { return cli.Table{Rows: s.Rows()} })
			})
		},
	}, behaviour{shortNames: namespaceNames()})
	a.flags(cmd)
	f.addSince(cmd)
	cmd.Flags().StringVar(&cluster, "cluster", "", "only this Kubernetes cluster")
	_ = cmd.RegisterFlagCompletionFunc("cluster",
		func(cmd *cobra.Command, _ []string, typed string) ([]string, cobra.ShellCompDirective) {
			return a.completeKube(cmd, nil, typed)
		})
	return cmd
}

// addMeshTraffic adds the recorded traffic to the input, with the namespaces and intentions that explain it.
func (a *admin) addMeshTraffic(ctx context.Context, cmd *cobra.Command, conn *grpc.ClientConn,
	in *meshstatus.Input) error {
	seen, err := a.fetchTraffic(ctx, cmd, conn, trafficFlags{since: in.Since})
	if err != nil {
		return err
	}
	include := meshstatus.PeerNamespaces(seen.Traffic)
	all, err := a.listMesh(ctx, conn, &adminv1.ListMeshRequest{Include: include})
	if err != nil {
		return err
	}
	in.All, in.Traffic, in.Gaps = all.namespaces, seen.Traffic, append(in.Gaps, seen.Gaps...)
	// Only this call needs a leader, and the rest of the page is still useful during an outage.
	in.Intentions, err = a.listIntentions(ctx, conn, &adminv1.ListIntentionsRequest{})
	if err != nil {
		in.Gaps = append(in.Gaps, "cannot list the intentions, so some that are reported as missing may exist: "+
			status.Convert(err).Message())
	}
	return nil
}

// fetchNeeds returns the intentions that the plaintext callers will need, and adds what is missing to the gaps.
func (a *admin) fetchNeeds(ctx context.Context, conn *grpc.ClientConn, seen *seenTraffic) ([]callers.Need, error) {
	include := callers.Namespaces(seen.Traffic)
	if len(include) == 0 {
		return nil, nil
	}
	all, err := a.listMesh(ctx, conn, &adminv1.ListMeshRequest{Include: include})
	if err != nil {
		return nil, err
	}
	gaps := slices.Concat(all.gaps, all.elsewhere)
	slices.Sort(gaps)
	seen.Gaps = append(seen.Gaps, slices.Compact(gaps)...)
	return callers.NewIndex(all.namespaces).Needs(seen.Traffic), nil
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

package admin

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/kubejoin"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
)

func kubeLeave(a *admin) *cobra.Command {
	var b bothSides
	var force bool
	cmd := a.declare(&cobra.Command{
		Use: "leave NAME", Short: "Unregister a joined cluster, and remove what kube join installed there",
		Long: `Undo kube join. The cluster's pods and agents lose their SVIDs at once, and the members forget their token.
If the cluster cannot be reached, the command still unregisters it, and says what is left.

A pod with a volume of csi.countersign.io cannot terminate without its node's agent. While there are such pods, the
command names them and changes nothing. Delete them first, or add --force. To stop trusting a cluster immediately, run:

  countersign kube delete NAME`,
		Example: "  countersign kube leave edge --dry-run\n  countersign kube leave edge --members-in hub",
		Args:    cobra.ExactArgs(1), ValidArgsFunction: a.completeKube,
		RunE: func(cmd *cobra.Command, args []string) error {
			return b.run(a, cmd, args[0],
				func(ctx context.Context, conn *grpc.ClientConn, _ string, old *adminv1.KubeCluster) error {
					return b.leave(ctx, a, cmd, conn, old, force)
				})
		},
	}, behaviour{dryRun: true, strict: true, done: "Unregistered Kubernetes cluster NAME"})
	b.add(cmd)
	cmd.Flags().BoolVar(&force, "force", false,
		"leave even if pods still mount the CSI volume, or if you lack the permission to remove the agents")
	return cmd
}

// departure is what leaving will do in the cluster.
type departure struct {
	kubejoin.Departure
	uninstall bool
	left      []string // what stays although it should go
}

// leave checks all that it can, then ends the trust, and then cleans up.
func (b *bothSides) leave(ctx context.Context, a *admin, cmd *cobra.Command, conn *grpc.ClientConn,
	old *adminv1.KubeCluster, force bool) error {
	name := &adminv1.NameRequest{Name: b.cluster.Name}
	d, err := b.planLeave(ctx, old, force, func() bool { return a.membersReach(ctx, conn, old) })
	if err != nil {
		return err
	}
	one, cancel := a.oneCall(ctx)
	defer cancel()
	preview := &adminv1.PreviewResponse{}
	if old != nil && (isDryRun(cmd) || callsStrictly(cmd)) {
		if preview, err = adminv1.NewPreviewClient(conn).DeleteKubeCluster(one, name); err != nil {
			return err
		}
	}
	if d.uninstall {
		preview.Effects = append(preview.Effects, "Agents would be removed from "+b.where())
	}
	if stop, err := b.stopAtPreview(a, cmd, preview, append(d.Warnings, b.describeLeft(d.left)...)); stop {
		return err
	}
	if old != nil {
		if err := deleteKubeCluster(one, cmd, conn, name); err != nil {
			return err
		}
	}
	if old == nil {
		a.confirm("Kubernetes cluster %s was already unregistered", name.Name)
	}
	if d.uninstall {
		if d.left, err = b.cluster.Uninstall(ctx, d.Departure, force); err != nil {
			warn(cmd, "the Kubernetes cluster "+name.Name+" is no longer registered, but uninstalling from it "+
				"failed. Run this command again to finish")
			return err
		}
		warn(cmd, b.describeLeft(d.left)...)
	}
	return a.printIfJSON(cmd, struct {
		Left []string `json:"left"`
	}{append([]string{}, d.left...)})
}

// membersReach reports whether a joined cluster's API server answers a member. The preview of a join finds that out.
// For an admin who may not preview one, it assumes so.
func (a *admin) membersReach(ctx context.Context, conn *grpc.ClientConn, k *adminv1.KubeCluster) bool {
	ctx, cancel := a.oneCall(ctx)
	defer cancel()
	again := proto.CloneOf(k)
	again.Replace, again.JoinAccount = true, "countersign/countersign-joined" // a preview uses no account
	_, err := adminv1.NewPreviewClient(conn).AddKubeCluster(ctx, again)
	return err == nil || status.Code(err) == codes.PermissionDenied
}

// planLeave changes nothing. isUp asks the members whether the registered cluster is still there.
func (b *bothSides) planLeave(ctx context.Context, old *adminv1.KubeCluster, force bool,
	isUp func() bool) (d departure, err error) {
	name := b.cluster.Name
	if old != nil && old.Kubeconfig != identity.KubeconfigJoined {
		return d, fmt.Errorf("%w: Kubernetes cluster %s was not registered with \"kube join\". To unregister it, "+
			"run: `countersign kube delete %s`", identity.ErrPrecondition, name, shellword.Quote(name))
	}
	refuse := func(why error, todo string) error {
		state := "Kubernetes cluster " + name + " is not registered"
		if old != nil {
			state = "Kubernetes cluster " + name + " is still trusted. To stop trusting it at once, run: " +
				"`countersign kube delete " + shellword.Quote(name) + "`"
		}
		return fmt.Errorf("%w. %s. Nothing was changed, and %s", why, todo, state)
	}
	d.Departure, err = b.cluster.PlanLeave(ctx, old)
	switch {
	case force && errors.Is(err, kubejoin.ErrPodsUnknown):
		d.Warnings = append(d.Warnings, err.Error()+". Delete any pod that still mounts the CSI volume with "+
			"\"kubectl delete pod --force\"")
		d.uninstall = true
	case errors.Is(err, kubejoin.ErrPodsUnknown):
		return d, refuse(err, "Fix that problem, or add --force")
	case err != nil && (old == nil || errors.Is(err, identity.ErrPrecondition)):
		return d, err
	case errors.Is(err, kubejoin.ErrWrongContext) && !force && isUp():
		return d, refuse(err, "The cluster seems to be up at "+old.ApiServer+", and its agents would be left "+
			"running. To uninstall them, give its context with --kube-context. To leave them, add --force")
	case errors.Is(err, kubejoin.ErrUnreachable):
		d.left = []string{fmt.Sprintf("the agents and the members' service account (%v). If the cluster still "+
			"exists, run this command again when kubectl can reach it", err)}
	case err != nil && force:
		d.left = []string{fmt.Sprintf("the agents and the members' service account (%v). Fix that problem, and run "+
			"this command again", err)}
	case err != nil:
		return d, refuse(err, "Fix that problem, or add --force")
	case old == nil && !d.Installed:
		return d, fmt.Errorf("%w: Kubernetes cluster %s is not registered, and \"kube join\" has installed nothing "+
			"in %s",
			identity.ErrNotFound, name, b.where())
	case d.Foreign:
		d.left = []string{"the agents and the members' service account, because \"kube join\" did not install them. " +
			"Uninstall the chart yourself"}
	case !d.Installed:
		d.Warnings = append(d.Warnings,
			"found nothing to uninstall in "+b.where()+". If the agents are elsewhere, run the command again "+
				"with --kube-context or -n")
	case len(d.Pods) > 0 && !force:
		return d, refuse(fmt.Errorf("%w: %s", identity.ErrPrecondition, kubejoin.DescribePods(d.Pods)),
			"Delete those pods first, or add --force")
	case len(d.Pods) > 0:
		d.Warnings = append(d.Warnings, kubejoin.DescribePods(d.Pods)+". Delete those pods with \"kubectl delete "+
			"pod --force\"")
		d.uninstall = true
	default:
		d.uninstall = true
	}
	return d, nil
}

func (b *bothSides) describeLeft(left []string) []string {
	if len(left) == 0 {
		return nil
	}
	return []string{"not removed from the kubectl context " + b.cluster.Context + ": " + strings.Join(left, "; ")}
}

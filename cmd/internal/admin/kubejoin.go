package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/admin/kubejoin"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
)

// bothSides holds the flags by which kube join and kube leave reach the cluster and the members.
type bothSides struct {
	cluster                     kubejoin.Cluster
	membersIn, membersNamespace string
	dry                         *bool
}

func (b *bothSides) add(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringVar(&b.cluster.Context, "kube-context", "", "the cluster's context of kubectl (default NAME)")
	f.StringVarP(&b.cluster.Namespace, "namespace", "n", "countersign", "namespace of the cluster's agents")
	f.StringVar(&b.membersIn, "members-in", "",
		"reach the members by kubectl exec in this `context` of kubectl (default as other commands reach them)")
	f.StringVar(&b.membersNamespace, "members-namespace", "countersign", "with --members-in: the members' namespace")
	b.dry = dryRun(cmd)
}

// run connects to the members, and gives f the CA's pin and the registration of that name, which may be nil.
func (b *bothSides) run(a *admin, cmd *cobra.Command, name string,
	f func(ctx context.Context, conn *grpc.ClientConn, pin string, old *adminv1.KubeCluster) error) error {
	b.cluster.Name, b.cluster.Context = name, cmp.Or(b.cluster.Context, name)
	b.cluster.Kubectl = kubejoin.Kubectl(func(line string) { warn(cmd, line) })
	if b.membersIn != "" {
		if t := &a.target; t.Context != "" || t.Socket != "" || len(t.Members) > 0 {
			return fmt.Errorf("%w: --members-in, --context, --member and --socket each say where the members are: "+
				"give one", identity.ErrInvalid)
		}
		a.target.Relay = []string{
			"kubectl", "--context=" + b.membersIn, "--namespace=" + b.membersNamespace, "exec", "-i",
			"statefulset/countersign", "--", "/countersign", "kube", "relay",
		}
	}
	var own error // not a member's answer, so it is not explained as one
	err := a.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		one, cancel := a.oneCall(ctx)
		defer cancel()
		bundle, pin, err := bundleOf(one, conn, "")
		if err != nil {
			return err
		}
		all, err := adminv1.NewAdminClient(conn).ListKubeClusters(one, &adminv1.ListRequest{})
		if err != nil {
			return err
		}
		b.cluster.TrustDomain = bundle.GetTrustDomain()
		var old *adminv1.KubeCluster
		for _, k := range all.KubeClusters {
			if k.Name == name {
				old = k
			}
		}
		err = f(ctx, conn, pin, old)
		if _, answered := status.FromError(err); !answered {
			own, err = err, nil
		}
		return err
	})
	return explainOldMember(cmp.Or(err, own))
}

// explainOldMember replaces the two ways in which members up to 0.3.0 refuse a join.
func explainOldMember(err error) error {
	if err != nil && (strings.Contains(err.Error(), `kubeconfig "joined": want in-cluster`) ||
		strings.Contains(err.Error(), `unknown command "relay"`)) {
		return fmt.Errorf("%w: the members run a release that cannot join clusters: upgrade all of them first",
			identity.ErrPrecondition)
	}
	return err
}

func kubeJoin(a *admin, version string) *cobra.Command {
	var b bothSides
	var o kubejoin.Options
	var v valueFlags
	var caFile string
	cmd := &cobra.Command{
		Use: "join NAME", Short: "Install agents in another Kubernetes cluster, and register it",
		Long: `Give the pods of another Kubernetes cluster their identities. The command installs the agents there with kubectl, and an
account with which the members watch its pods and follow its token keys. The members keep that account's token sealed,
and renew it. No member restarts.

Run it again to repair a join, to change values, or to upgrade the agents. It keeps the values, addresses and default ID
that you do not give again. --replace takes the API server's address and CA from the kubeconfig anew.`,
		Example: `  countersign kube join edge --server ca.example.org:8443 -f values.yaml
  countersign kube join edge --members-in hub --server ca.example.org:8443 --api-server https://edge.example.org:6443`,
		Args: cobra.ExactArgs(1), ValidArgsFunction: a.completeKube,
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if o.Values, err = v.read(cmd.InOrStdin()); err != nil {
				return err
			}
			if caFile != "" {
				if o.CA, err = readCAFile(cmd, caFile); err != nil {
					return err
				}
			}
			if version != "dev" {
				o.AppVersion = version
			}
			return b.run(a, cmd, args[0],
				func(ctx context.Context, conn *grpc.ClientConn, pin string, old *adminv1.KubeCluster) error {
					o.CAPin = pin
					return b.join(ctx, a, cmd, conn, o, old)
				})
		},
	}
	b.add(cmd)
	f := cmd.Flags()
	v.add(f)
	f.StringSliceVar(&o.Servers, "server", nil, "HOST:PORT at which the cluster's nodes reach the members (repeatable)")
	f.StringVar(&o.APIServer, "api-server", "",
		"the `URL` at which the members reach the cluster's API server (default the kubeconfig's)")
	f.StringVar(&o.APIServerName, "api-server-name", "",
		"the name in the API server's certificate, if it is not the URL's host")
	f.StringVar(&caFile, "ca-file", "", "PEM certificates that verify the API server (default the kubeconfig's)")
	f.StringVar(&o.DefaultID, "default-id", "",
		"path template for pods without an entry (default /NAME"+identity.DefaultKubeID+")")
	f.BoolVar(&o.NoDefaultID, "no-default-id", false, "a pod without an entry has no identity")
	f.BoolVar(&o.Replace, "replace", false, "replace a registration of that name that is not a join of this cluster")
	f.BoolVar(&o.RegisterOnly, "register-only", false,
		"install nothing: the chart is installed there, with the value joined")
	cmd.MarkFlagsMutuallyExclusive("default-id", "no-default-id")
	return cmd
}

// join changes the cluster only after the members have said that they would register it.
func (b *bothSides) join(ctx context.Context, a *admin, cmd *cobra.Command, conn *grpc.ClientConn, o kubejoin.Options,
	old *adminv1.KubeCluster) error {
	plan, err := b.cluster.Plan(ctx, o, old)
	if err != nil {
		return err
	}
	warn(cmd, plan.Warnings...)
	one, cancel := a.oneCall(ctx)
	defer cancel()
	preview, err := adminv1.NewPreviewClient(conn).AddKubeCluster(one, plan.Registration)
	if err == nil && !o.RegisterOnly {
		preview.Effects = append(preview.Effects, "its agents would be installed in "+b.where())
	}
	if err != nil || *b.dry {
		return a.printPreview(cmd, preview, err)
	}
	if err := b.cluster.Install(ctx, plan); err != nil {
		return err
	}
	one, cancel = a.oneCall(ctx)
	defer cancel()
	res, err := adminv1.NewAdminClient(conn).AddKubeCluster(one, plan.Registration)
	if err != nil {
		advice := "the join is half done: run this command again"
		if old == nil { // leaving would end the identities of a cluster that works
			advice += ", or undo it with countersign kube leave"
		}
		warn(cmd, advice)
		return err
	}
	warn(cmd, res.Warnings...)
	return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return kubeTable(nil, res) })
}

func (b *bothSides) where() string {
	return "namespace " + b.cluster.Namespace + " of the context " + b.cluster.Context
}

func kubeLeave(a *admin) *cobra.Command {
	var b bothSides
	cmd := &cobra.Command{
		Use: "leave NAME", Short: "Unregister a joined cluster, and remove what kube join has installed there",
		Long: `Undo countersign kube join. The cluster's pods and agents lose their SVIDs at once, and the members forget their token.
If the cluster cannot be reached, the command still unregisters it, and says what is left.

A pod with a volume of csi.countersign.io cannot end without its node's agent. While there are such pods, the agents
stay and the command fails. Delete those pods, and run it again.`,
		Example: "  countersign kube leave edge --dry-run\n  countersign kube leave edge --members-in hub",
		Args:    cobra.ExactArgs(1), ValidArgsFunction: a.completeKube,
		RunE: func(cmd *cobra.Command, args []string) error {
			return b.run(a, cmd, args[0],
				func(ctx context.Context, conn *grpc.ClientConn, _ string, old *adminv1.KubeCluster) error {
					return b.leave(ctx, a, cmd, conn, old)
				})
		},
	}
	b.add(cmd)
	return cmd
}

// leave ends the trust first, because that must not wait for the cluster.
func (b *bothSides) leave(ctx context.Context, a *admin, cmd *cobra.Command, conn *grpc.ClientConn,
	old *adminv1.KubeCluster) error {
	name := &adminv1.NameRequest{Name: b.cluster.Name}
	if old != nil && old.Kubeconfig != identity.KubeconfigJoined {
		return fmt.Errorf("%w: kube cluster %s was not joined: unregister it with countersign kube delete",
			identity.ErrPrecondition, name.Name)
	}
	found, unreached := b.cluster.PlanLeave(ctx, old)
	switch {
	case errors.Is(unreached, identity.ErrPrecondition), old == nil && unreached != nil:
		return unreached
	case old == nil && !found.Installed:
		return fmt.Errorf("%w: kube cluster %s is not registered, and %s has nothing of a join",
			identity.ErrNotFound, name.Name, b.where())
	}
	one, cancel := a.oneCall(ctx)
	defer cancel()
	preview := &adminv1.PreviewResponse{}
	var err error
	if old != nil && *b.dry {
		preview, err = adminv1.NewPreviewClient(conn).DeleteKubeCluster(one, name)
	} else if old != nil {
		err = deleteKubeCluster(one, cmd, conn, name)
	}
	if err != nil {
		return err
	}
	var left []string
	switch {
	case unreached != nil:
		left = []string{fmt.Sprintf("the agents and the members' account, if the cluster still exists: "+
			"run this command again when kubectl reaches it (%v)", unreached)}
	case found.Foreign:
		left = []string{"the agents and the members' account, which no join has installed: uninstall the chart"}
	case !found.Installed:
		warn(cmd, b.where()+" has nothing of a join: if it is elsewhere, repeat this with --kube-context or -n")
	case *b.dry:
		preview.Effects = append(preview.Effects, "its agents would be removed from "+b.where())
	default:
		if left, err = b.cluster.Uninstall(ctx, found); err != nil {
			warn(cmd, "kube cluster "+name.Name+" is no longer registered")
			return err
		}
	}
	if len(left) > 0 {
		warn(cmd, "left in the context "+b.cluster.Context+": "+strings.Join(left, "; "))
	}
	if *b.dry {
		return a.printPreview(cmd, preview, nil)
	}
	return a.printIfJSON(cmd, struct {
		Left []string `json:"left"`
	}{append([]string{}, left...)})
}

// kubeRelay is what --members-in runs in a member's pod. Commands of other releases run it too, so its name stays.
func kubeRelay(a *admin) *cobra.Command {
	return &cobra.Command{
		Use: "relay", Short: "Connect the standard streams to the admin socket", Hidden: true, Args: cobra.NoArgs,
		Example: "  countersign kube relay",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return client.Relay(cmd.Context(), a.target.Socket, cmd.InOrStdin(), cmd.OutOrStdout())
		},
	}
}

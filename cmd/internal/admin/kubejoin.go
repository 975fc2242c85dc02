package admin

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/admin/kubejoin"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
)

// bothSides holds the flags by which kube join and kube leave reach the cluster and the members.
type bothSides struct {
	cluster                     kubejoin.Cluster
	membersIn, membersNamespace string
}

func (b *bothSides) add(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringVar(&b.cluster.Context, "kube-context", "", "the kubectl context of the cluster (default NAME)")
	f.StringVarP(&b.cluster.Namespace, "namespace", "n", "countersign", "namespace of the cluster's agents")
	f.StringVar(&b.membersIn, "members-in", "",
		"reach the members through kubectl exec in this kubectl `context`, instead of directly")
	f.StringVar(&b.membersNamespace, "members-namespace", "countersign", "with --members-in: the members' namespace")
}

// kubectlFor returns a kubectl whose login plugin can use the command's terminal.
func kubectlFor(cmd *cobra.Command) func(context.Context, []byte, ...string) ([]byte, error) {
	var terminal *os.File
	if cli.IsTerminal(cmd.InOrStdin()) {
		terminal, _ = cli.File(cmd.InOrStdin())
	}
	return kubejoin.Kubectl(terminal, func(line string) { warn(cmd, line) })
}

// run connects to the members, and gives f the CA's pin and the registration of that name, which may be nil.
func (b *bothSides) run(a *admin, cmd *cobra.Command, name string,
	f func(ctx context.Context, conn *grpc.ClientConn, pin string, old *adminv1.KubeCluster) error) error {
	b.cluster.Name, b.cluster.Context = name, cmp.Or(b.cluster.Context, name)
	b.cluster.Kubectl = kubectlFor(cmd)
	if b.membersIn != "" {
		if t := &a.target; t.Context != "" || t.Socket != "" || len(t.Members) > 0 {
			return fmt.Errorf("%w: --members-in cannot be combined with --context, --member or --socket",
				identity.ErrInvalid)
		}
		// The relay's kubectl has no terminal, and only the time of one call.
		home := kubejoin.Cluster{Context: b.membersIn, Namespace: b.membersNamespace, Kubectl: b.cluster.Kubectl}
		if err := home.LogIn(cmd.Context()); err != nil {
			return err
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
	return cmp.Or(err, own)
}

func kubeJoin(a *admin, version string) *cobra.Command {
	var b bothSides
	var o kubejoin.Options
	var v valueFlags
	var caFile string
	var wait time.Duration
	cmd := a.declare(&cobra.Command{
		Use: "join NAME", Short: "Install agents in another Kubernetes cluster, and register it",
		Long: `Give the pods of another Kubernetes cluster their identities. The command installs the agents there with
kubectl, and an account with which the members watch its pods and follow its token keys. The members keep that
account's token encrypted, and renew it. No member restarts.

The command then waits for the first agent. If none connects, it warns with the likely cause. The join is still
complete, so it exits with 0, even with --strict.

Run it again to repair a join, to change values, or to upgrade the agents. It keeps the values, addresses and default ID
that you do not give again. That includes an image or its tag, so give the new one to upgrade.
--replace reads the API server's address and CA from the kubeconfig again.`,
		Example: `  countersign kube join edge --server ca.example.org:8443 -f values.yaml
  countersign kube join edge --members-in hub --server ca.example.org:8443 --api-server https://edge.example.org:6443`,
		Args: cobra.ExactArgs(1), ValidArgsFunction: a.completeKube,
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if err := checkJoinTimes(cmd, &o, wait); err != nil {
				return err
			}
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
					return b.join(ctx, a, cmd, conn, o, old, wait)
				})
		},
	}, behaviour{dryRun: true, strict: true, accept: true, done: "Joined Kubernetes cluster NAME"})
	a.addPinFlag(cmd)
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
	f.BoolVar(&o.Replace, "replace", false, "replace an existing registration of this name, even if it did not come "+
		"from joining this cluster")
	f.BoolVar(&o.RegisterOnly, "register-only", false,
		"only register the cluster, because the chart is already installed there with the value \"joined\"")
	f.DurationVar(&wait, "wait", 20*time.Second, "how long to wait for the first agent; 0: not at all")
	f.DurationVar(&o.TokenLife, "token-ttl", 0,
		"lifetime of the members' token, and so the longest outage from which the cluster recovers by itself "+
			"(default 14 days)")
	cli.ReadFlags(f, cli.AsAddress, "server")
	cmd.MarkFlagsMutuallyExclusive("default-id", "no-default-id")
	return cmd
}

func checkJoinTimes(cmd *cobra.Command, o *kubejoin.Options, wait time.Duration) error {
	switch {
	case wait < 0:
		return fmt.Errorf("%w: --wait %v is negative", identity.ErrInvalid, wait)
	case !cmd.Flags().Changed("token-ttl"):
	case o.RegisterOnly:
		return fmt.Errorf("%w: --token-ttl cannot be combined with --register-only. Set joinedTokenSeconds in the "+
			"chart's values instead", identity.ErrInvalid)
	case o.TokenLife < 10*time.Minute || o.TokenLife > 365*24*time.Hour:
		return fmt.Errorf("%w: --token-ttl %v must be between 10 minutes and 365 days",
			identity.ErrInvalid, o.TokenLife)
	}
	return nil
}

// join changes the cluster only after the members have said that they would register it.
func (b *bothSides) join(ctx context.Context, a *admin, cmd *cobra.Command, conn *grpc.ClientConn, o kubejoin.Options,
	old *adminv1.KubeCluster, wait time.Duration) error {
	plan, err := b.cluster.Plan(ctx, o, old)
	if err != nil {
		return err
	}
	one, cancel := a.oneCall(ctx)
	defer cancel()
	plan.Registration.PinEntriesTo, _ = cmd.Flags().GetString(pinFlag)
	preview, err := adminv1.NewPreviewClient(conn).AddKubeCluster(one, plan.Registration)
	if err != nil {
		return err
	}
	if !o.RegisterOnly {
		preview.Effects = append(preview.Effects, "Agents would be installed in "+b.where())
		preview.Effects = append(preview.Effects, plan.KeptImages...)
	}
	if stop, err := b.stopAtPreview(a, cmd, preview, plan.Warnings); stop {
		return err
	}
	if err := b.cluster.Install(ctx, plan); err != nil {
		return err
	}
	one, cancel = a.oneCall(ctx)
	defer cancel()
	res, err := adminv1.NewAdminClient(conn).AddKubeCluster(one, plan.Registration)
	if err != nil {
		advice := "the Kubernetes cluster was prepared, but registering it failed. Run this command again to finish " +
			"the join"
		if old == nil { // leaving would end the identities of a cluster that works
			advice += ". To undo the join instead, run: `countersign kube leave " + shellword.Quote(b.cluster.Name) +
				flagsFor(cmd, "leave") + "`"
		}
		warn(cmd, advice)
		return err
	}
	if !o.RegisterOnly && wait > 0 {
		stop := cli.Working(cmd.ErrOrStderr(), "waiting for an agent of "+b.cluster.Name)
		warning := b.cluster.AwaitAgent(ctx, plan, wait, func(ctx context.Context) ([]string, error) {
			return a.connectedNodes(ctx, conn, b.cluster.Name)
		})
		stop()
		if warning != "" {
			res.Warnings = append(res.Warnings, warning)
		}
	}
	for _, note := range plan.KeptImages {
		cli.Messagef(cmd.ErrOrStderr(), "%s", note)
	}
	warn(cmd, res.Warnings...)
	return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return kubeTable(nil, res) })
}

// connectedNodes returns the nodes of a kube cluster whose agents are connected to any member.
func (a *admin) connectedNodes(ctx context.Context, conn *grpc.ClientConn, cluster string) (nodes []string, _ error) {
	ctx, cancel := a.oneCall(ctx)
	defer cancel()
	req := &adminv1.ListRequest{Status: true}
	for {
		page, err := adminv1.NewAdminClient(conn).ListAgents(ctx, req)
		if err != nil {
			return nil, api.FromStatus(err)
		}
		for _, agent := range page.Agents {
			if agent.KubeCluster == cluster && agent.Connected {
				nodes = append(nodes, agent.KubeNode)
			}
		}
		if req.PageToken = page.NextPageToken; req.PageToken == "" {
			return nodes, nil
		}
	}
}

// stopAtPreview ends a dry run, and a change that --strict refuses. own are the warnings about the cluster, of which
// the members know nothing.
func (b *bothSides) stopAtPreview(a *admin, cmd *cobra.Command, preview *adminv1.PreviewResponse,
	own []string) (stop bool, _ error) {
	preview.NamedWarnings = warningsOf(preview)
	for _, text := range own {
		preview.Warnings = append(preview.Warnings, text)
		preview.NamedWarnings = append(preview.NamedWarnings, &adminv1.Warning{Text: text, Blocks: true})
	}
	refusal := refuseIfStrict(cmd, blocking(preview))
	if isDryRun(cmd) {
		return true, cmp.Or(a.printPreview(cmd, preview), refusal)
	}
	if refusal != nil {
		warn(cmd, preview.Warnings...)
		return true, refusal
	}
	warn(cmd, own...)
	return false, nil
}

func (b *bothSides) where() string {
	return "namespace " + b.cluster.Namespace + " of the kubectl context " + b.cluster.Context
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

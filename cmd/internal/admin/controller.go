//go:build linux

package admin

import (
	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
	runcontroller "countersign.io/countersign/cmd/internal/run/controller"
	"countersign.io/countersign/config"
)

func controllerCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "controller", Short: "Reconcile Countersign's custom resources in a Kubernetes cluster",
	}
	a.flags(cmd)
	var c runcontroller.Config
	var log config.Log
	run := &cobra.Command{
		Use:   "run",
		Short: "Reconcile WorkloadIdentity, Intention, FederatedTrustDomain and KubeCluster resources",
		Args:  cobra.NoArgs,
		Long: `Reconcile Countersign's custom resources in a Kubernetes cluster until interrupted. Use this for a Kubernetes cluster
that the members do not run in. In their own cluster, the leader does the same with kubernetes.resources: true.

With --member, the controller authenticates as an admin with its SVID, and renews that automatically. WorkloadIdentity
and Intention need the role operator; FederatedTrustDomain and KubeCluster need security (docs/admin/roles.md). A
resource that needs a higher role is refused, and its status says so.

If a member is unreachable, the controller tries another. If all members or the API server are unreachable, it logs that
and waits. It exits on errors that waiting cannot fix, such as a wrong cluster name or missing permissions.`,
		Example: `  countersign controller run --kubeconfig in-cluster --cluster edge --member ca-1.example.org:8443 --leader-election countersign`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c.Version, c.Log = cmd.Root().Version, cli.Logger(cmd.ErrOrStderr(), log)
			conn := client.NewRenewingConn(a.target, a.timeout, c.Log)
			defer conn.Close()
			return runcontroller.Run(cmd.Context(), conn, c)
		},
	}
	f := run.Flags()
	f.StringVar(&c.Kubeconfig, "kubeconfig", "in-cluster", "path of a kubeconfig, or in-cluster")
	f.StringVar(&c.Cluster, "cluster", "", "the name under which the Kubernetes cluster is registered")
	f.StringVar(&c.LeaseNamespace, "leader-election", "",
		"namespace of the Lease for leader election among several controllers (default: no election)")
	f.StringSliceVar(&c.Subjects, "subjects", nil, "common name templates and IP ranges that resources may ask for")
	f.BoolVar(&c.SecretSync, "secret-sync", false, "also follow SecretSyncs, and write their Kubernetes Secrets")
	f.StringVar(&c.Mesh, "mesh", "",
		"also serve the mesh's webhook, with these settings: a member's kubernetes.mesh section, as YAML or JSON")
	f.StringVar(&c.SPIRE, "spire", "",
		"also follow SPIRE's resources, with these settings: a member's kubernetes.spire section, as YAML or JSON")
	f.StringVar(&log.Level, "log-level", "info", "debug, info, warn or error")
	f.StringVar(&log.Format, "log-format", "text", "text or json")
	cli.ReadFlags(f, cli.AsLevel, "log-level")
	cli.ReadFlags(f, cli.AsWord, "log-format")
	_ = run.MarkFlagRequired("cluster") // fails only for an undefined flag
	cli.Service(run)
	cmd.AddCommand(run, webhookCommand())
	return cmd
}

func webhookCommand() *cobra.Command {
	var c runcontroller.Config
	var log config.Log
	var namespace string
	cmd := &cobra.Command{
		Use:   "webhook",
		Short: "Serve only the mesh's webhook",
		Args:  cobra.NoArgs,
		Long: `Serve the mesh's webhook until interrupted. It needs no member and no SVID. The chart runs this on the nodes' network
with mesh.webhook.hostNetwork, for an API server that cannot reach the addresses of pods.`,
		Example: `  countersign controller webhook --namespace countersign --mesh '{listen: ":10260", image: countersign-agent:1}'`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c.Log = cli.Logger(cmd.ErrOrStderr(), log)
			return runcontroller.RunWebhook(cmd.Context(), namespace, c)
		},
	}
	f := cmd.Flags()
	f.StringVar(&c.Kubeconfig, "kubeconfig", "in-cluster", "path of a kubeconfig, or in-cluster")
	f.StringVar(&namespace, "namespace", "", "namespace of the webhook's Service")
	f.StringVar(&c.Mesh, "mesh", "", "the settings: a member's kubernetes.mesh section, as YAML or JSON")
	f.StringVar(&log.Level, "log-level", "info", "debug, info, warn or error")
	f.StringVar(&log.Format, "log-format", "text", "text or json")
	cli.ReadFlags(f, cli.AsLevel, "log-level")
	cli.ReadFlags(f, cli.AsWord, "log-format")
	_ = cmd.MarkFlagRequired("namespace") // these fail only for an undefined flag
	_ = cmd.MarkFlagRequired("mesh")
	cli.Service(cmd)
	return cmd
}

package admin

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/pubkeys"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
)

func kubeCommand(a *admin, version string) *cobra.Command {
	cmd := &cobra.Command{Use: "kube", Short: "Register the Kubernetes clusters whose pods get identities"}
	a.flags(cmd)
	var k adminv1.KubeCluster
	var issuers []string
	var jwksFile, caFile string
	var untried bool
	add := a.declare(&cobra.Command{
		Use:     "add NAME",
		Short:   "Register a Kubernetes cluster",
		Aliases: []string{"create"},
		Long: `Register a Kubernetes cluster by hand. If the members can reach its API server,
"countersign kube join NAME" is simpler.

Its service account tokens are verified by signature (--jwks-url, --jwks-file), by its API server (--token-review with
--kubeconfig), or both. With --kubeconfig, members also watch its pods, so that a deleted pod loses its identity within a
second. The keys of --jwks-file are fixed: its pods are refused once the cluster changes them, which EKS does weekly.

With --token-review, the command first tests the API server, and refuses if no token could be verified. Use --untried
if the API server is not up yet. A cluster that is verified only by signature is always registered, and the command
reports what does not work yet.

An entry without the selector k8s:cluster matches the pods of every cluster, so a further cluster is refused while such
entries exist. --pin-entries-to limits them to the cluster that they were written for.

If the cluster changes its issuer, its pods keep their identities. Members that can read the API server's keys through
--kubeconfig learn the new issuer automatically. Otherwise repeat this command with --replace and --issuer NEW
--issuer OLD, and keep both until the old tokens have expired.`,
		Example: `  countersign kube add prod --issuer https://kubernetes.default.svc.cluster.local --kubeconfig in-cluster --token-review
  countersign kube add edge --issuer https://edge.example.org --jwks-url https://edge.example.org/keys --default-id '/edge/ns/{k8s:ns}/sa/{k8s:sa}'`,
		Args: cobra.ExactArgs(1), ValidArgsFunction: a.completeKube, // existing names are offered for --replace
		RunE: func(cmd *cobra.Command, args []string) error {
			k.Name, k.Try = args[0], !untried
			if len(issuers) > 0 {
				k.Issuer, k.OtherIssuers = issuers[0], issuers[1:]
			}
			var err error
			if k.Jwks, err = input.ReadJSON(jwksFile); err != nil {
				return err
			}
			if caFile != "" {
				if k.CaPem, err = readCAFile(cmd, caFile); err != nil {
					return err
				}
			}
			k.PinEntriesTo, _ = cmd.Flags().GetString(pinFlag)
			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				res, err := adminv1.NewAdminClient(conn).AddKubeCluster(ctx, &k)
				if err != nil {
					return err
				}
				for _, w := range res.Warnings {
					warn(cmd, oneLine(w))
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return describeKubeCluster(nil, res) })
			})
		},
	}, behaviour{dryRun: true, strict: true, accept: true, done: "Registered Kubernetes cluster NAME"})
	a.addPinFlag(add)
	f := add.Flags()
	f.StringArrayVar(&issuers, "issuer", nil,
		"the exact issuer (`iss`) of its service account tokens (repeatable, for a change of issuer)")
	f.StringVar(&k.Audience, "audience", "countersign", "the audience that service account tokens must have")
	f.StringVar(&jwksFile, "jwks-file", "", "a fixed JSON Web Key Set, for keys that members cannot fetch")
	f.StringVar(&k.JwksUrl, "jwks-url", "", "where members fetch the JSON Web Key Set (https)")
	f.StringVar(&caFile, "ca-file", "", "PEM certificates trusted for --jwks-url (default the system's)")
	f.StringVar(&k.Kubeconfig, "kubeconfig", "", "a kubeconfig's path on each member, or in-cluster")
	f.BoolVar(&k.TokenReview, "token-review", false, "ask the API server about every token")
	f.StringSliceVar(&k.AgentAccounts, "agent-account", nil,
		"NAMESPACE/SERVICEACCOUNT whose pods may be node agents (repeatable)")
	f.StringVar(&k.DefaultId, "default-id", "",
		"path template for pods without an entry (default "+identity.DefaultKubeID+", if no other cluster has that)")
	f.BoolVar(&k.NoDefaultId, "no-default-id", false, "a pod without an entry has no identity")
	f.BoolVar(&untried, "untried", false, "register the cluster even if its API server cannot be reached yet")
	f.BoolVar(&k.Replace, "replace", false, "replace a cluster of the same name")
	f.BoolVar(&k.KeyReplaced, "key-replaced", false, keyReplacedHelp)
	list := a.declare(&cobra.Command{
		Use: "list", Short: "List the registered Kubernetes clusters and their status", Args: cobra.NoArgs,
		Long: `List the registered Kubernetes clusters, and whether each member can verify the tokens of their pods. In
JSON and YAML, those results are in the field statuses.`,
		Example: "  countersign kube list -o yaml",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) error {
				res, err := c.ListKubeClusters(ctx, &adminv1.ListRequest{Status: true})
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table {
					return kubeTable(res.Statuses, res.KubeClusters...)
				})
			})
		},
	}, behaviour{filters: &filters{byOwner: true}})
	del := a.declare(&cobra.Command{
		Use: "delete NAME", Short: "Unregister a Kubernetes cluster: its pods and agents get no more SVIDs",
		Long: `Unregister a Kubernetes cluster. Its pods and agents get no more SVIDs, and those that they have are
revoked. To see where the revocation is enforced, run:

  countersign revocation show NAME`,
		Args:              cobra.ExactArgs(1),
		Example:           "  countersign kube delete edge --dry-run\n  countersign kube delete edge",
		ValidArgsFunction: a.completeKube,
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &adminv1.NameRequest{Name: args[0]}
			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				return deleteKubeCluster(ctx, cmd, conn, req)
			})
		},
	}, behaviour{dryRun: true, strict: true, done: "Unregistered Kubernetes cluster NAME"})
	cmd.AddCommand(kubeJoin(a, version), kubeLeave(a), add, kubeUpdate(a), list, del, kubeRelay(a),
		a.showFromList(list,
			recordKind{noun: "Kubernetes cluster", example: "kube show prod", complete: a.completeKube}))
	return cmd
}

// deleteKubeCluster warns of the SVIDs that remain valid.
func deleteKubeCluster(ctx context.Context, cmd *cobra.Command, plain *grpc.ClientConn,
	req *adminv1.NameRequest) error {
	conn := client.AskEffects(plain)
	if _, err := adminv1.NewAdminClient(conn).DeleteKubeCluster(ctx, req); err != nil {
		return err
	}
	warn(cmd, conn.Effects.GetWarnings()...)
	return nil
}

func describeKubeCluster(states []*adminv1.KubeClusterStatus, k *adminv1.KubeCluster) cli.Table {
	t := cli.Describe(k.Name, k, nil)
	t.Rows = append(t.Rows, cli.Row("verified by", verifiedBy(k))...)
	if states != nil {
		t.Rows = append(t.Rows, []string{"status", kubeState(states, k.Name)})
	}
	t.Advice = []string{"status"}
	return t
}

// verifiedBy says how the members verify the tokens of a cluster's pods.
func verifiedBy(k *adminv1.KubeCluster) string {
	var by []string
	if len(k.Jwks) > 0 {
		by = append(by, "jwks (stored)")
	}
	if k.JwksUrl != "" {
		by = append(by, "jwks (url)")
	}
	if k.Kubeconfig == identity.KubeconfigJoined {
		by = append(by, "jwks (joined)")
	}
	if k.TokenReview {
		by = append(by, "token review")
	}
	return strings.Join(by, ", ")
}

func kubeTable(states []*adminv1.KubeClusterStatus, ks ...*adminv1.KubeCluster) cli.Table {
	t := cli.Table{Header: []string{"NAME", "ISSUER", "AUDIENCE", "VERIFIED BY", "DEFAULT ID", "STATUS"}}
	t.Advice = []string{"STATUS"}
	if states == nil {
		t.Header = t.Header[:5]
	}
	t.Header, t.Wide = append(t.Header, "AGENT ACCOUNTS", "KUBECONFIG", "MANAGED BY"), 3
	for _, k := range ks {
		row := []string{
			k.Name, strings.Join(append([]string{k.Issuer}, k.OtherIssuers...), " "), k.Audience,
			verifiedBy(k), orDash(k.DefaultId),
		}
		if states != nil {
			row = append(row, kubeState(states, k.Name))
		}
		t.Rows = append(t.Rows,
			append(row, orDash(strings.Join(k.AgentAccounts, " ")),
				orDash(strings.TrimSpace(k.Kubeconfig+" "+k.ApiServer)), orDash(k.ManagedBy)))
	}
	t.Describe = func(i int) cli.Table { return describeKubeCluster(states, ks[i]) }
	return t
}

// kubeState returns one word for a healthy kube cluster, and otherwise each member's report.
func kubeState(states []*adminv1.KubeClusterStatus, name string) string {
	i := slices.IndexFunc(states, func(st *adminv1.KubeClusterStatus) bool { return st.Name == name })
	switch {
	case i < 0:
		return "-"
	case len(states[i].Problems) > 0:
		return oneLine("pods cannot get new SVIDs: " + strings.Join(states[i].Problems, "; "))
	case len(states[i].Warnings) > 0:
		return oneLine("ready; " + strings.Join(states[i].Warnings, "; "))
	}
	return "ready"
}

const keyReplacedHelp = "with --replace: confirm that the private key that \"countersign check\" reports is no " +
	"longer in use"

// readCAFile lets only the certificates of the file leave this machine, because the rest may be a private key.
func readCAFile(cmd *cobra.Command, path string) ([]byte, error) {
	text, err := wholeCertificates("--ca-file", path)
	if err != nil {
		return nil, err
	}
	keys, warnings, err := pubkeys.Keys{CA: text}.Accept()
	warn(cmd, warnings...)
	return keys.CA, err
}

// wholeCertificates reads a file with certificates, and fails if any is damaged.
func wholeCertificates(flag, path string) ([]byte, error) {
	raw, err := input.Read(path)
	if err != nil {
		return nil, fmt.Errorf("reading %s: %w", flag, err)
	}
	all, err := certfile.Portable(raw)
	if err != nil {
		return nil, fmt.Errorf("%w: %s %s: %v", identity.ErrInvalid, flag, path, err)
	}
	return all, nil
}

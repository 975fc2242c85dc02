package admin

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"countersign.io/countersign/cmd/internal/admin/install"
	"countersign.io/countersign/cmd/internal/admin/kubejoin"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/deploy"
	"countersign.io/countersign/identity"
)

func installCommand(version string) *cobra.Command {
	cmd := &cobra.Command{Use: "install", Short: "Print manifests that install Countersign"}
	cmd.AddCommand(installKube(version))
	return cmd
}

// uninstallCommand prints the objects of an installation that can be deleted without loss of data. The output of
// install kube does not suit kubectl delete: the API server refuses to delete part of it (deploy/keep.yaml).
func uninstallCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "uninstall", Short: "Print manifests for uninstalling Countersign, keeping the CA's data",
	}
	cmd.AddCommand(uninstallKube())
	return cmd
}

func uninstallKube() *cobra.Command {
	var o deploy.Options
	var v valueFlags
	var check bool
	cmd := &cobra.Command{
		Use: "kube", Short: "Print the Kubernetes manifests to delete in order to uninstall Countersign",
		Args:        cobra.NoArgs,
		Annotations: map[string]string{cli.Warns: "true"},
		Long: `Print manifests for kubectl delete that uninstall Countersign. They are those that "countersign install kube" prints with
the same values, except for the namespace and the CustomResourceDefinitions. The volumes that hold the CA's data are
kept, and installing again reuses them.

Run it with --check first, also if you uninstall with Helm. It then prints no manifests, but uses kubectl to find the
namespaces, pods and resources that would hang or be cut off, and names the next step. It changes nothing. The exit code
is 1 until nothing is left.`,
		Example: `  countersign uninstall kube --check
  countersign uninstall kube | kubectl delete --ignore-not-found -f -
  countersign uninstall kube -f values.yaml | kubectl delete --ignore-not-found -f -     # as it was installed`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if check {
				return checkUninstall(cmd, o.Namespace)
			}
			var err error
			if o.Values, err = v.read(cmd.InOrStdin()); err != nil {
				return err
			}
			out, err := deploy.Removable(o)
			if err != nil {
				return err
			}
			if bytes.Contains(out, []byte("kind: CSIDriver")) {
				fmt.Fprintln(cmd.ErrOrStderr(), "note: pods that have a volume of csi.countersign.io, such as those "+
					"of the mesh, cannot terminate once the agents are gone. To find them first, add --check")
			}
			_, err = cmd.OutOrStdout().Write(out)
			return err
		},
	}
	v.add(cmd.Flags())
	cmd.Flags().StringVarP(&o.Namespace, "namespace", "n", "countersign", "namespace of the members and agents")
	cmd.Flags().BoolVar(&check, "check", false,
		"list what still depends on Countersign in kubectl's current context, instead of printing manifests")
	return cmd
}

// checkUninstall names only the first step that is left, because the order matters: the pods of the mesh lose their
// volumes by leaving it, and until then their calls depend on the Intention resources.
func checkUninstall(cmd *cobra.Command, namespace string) error {
	cluster := kubejoin.Cluster{Namespace: namespace, Kubectl: kubectlFor(cmd)}
	d, err := cluster.FindDependents(cmd.Context())
	if err != nil {
		return fmt.Errorf("cannot tell what depends on Countersign: %w", err)
	}

	out := cmd.OutOrStdout()
	list := func(title string, names []string) {
		if len(names) > 0 {
			fmt.Fprintf(out, "%s:\n  %s\n", title, strings.Join(names, "\n  "))
		}
	}
	list("Namespaces in the mesh, whose calls would fail", d.Namespaces)
	list("Pods with a Countersign volume, which could not terminate", d.Pods)
	list("Resources that could not be deleted afterwards", d.Resources)

	var next string
	switch {
	case len(d.Namespaces) > 0:
		next = "turn the mesh off, which keeps the applications running: " +
			"docs/access/mesh-off.md#remove-the-mesh-completely"
	case len(d.Pods) > 0:
		next = "replace or delete these pods. If a workload's own manifest has the volume, remove it there. Pods " +
			"that have only left the mesh come back without it"
	case len(d.Resources) > 0:
		next = "delete these resources while the members still run. That also deletes their records in Countersign, " +
			"and the Secrets of any SecretSync. Run: `kubectl delete " + strings.Join(d.Kinds, ",") + " -A --all`"
	default:
		_, err := fmt.Fprint(out, "Nothing in this Kubernetes cluster depends on Countersign. To uninstall it and "+
			"keep the CA's data, run \"helm uninstall\", or\nrepeat this command without --check, and pipe it into: "+
			"kubectl delete --ignore-not-found -f -\n")
		return err
	}
	return errors.New("it is too early to uninstall Countersign. First " + next)
}

// valueFlags holds values files, and single values that override them.
type valueFlags struct{ files, sets []string }

func (v *valueFlags) add(f *pflag.FlagSet) {
	f.StringArrayVarP(&v.files, "values", "f", nil,
		"YAML file of values, - for standard input (repeatable; the last one wins)")
	f.StringArrayVar(&v.sets, "set", nil,
		"set a chart value: KEY.PATH=VALUE, where VALUE is YAML (repeatable; overrides --values)")
}

func installKube(version string) *cobra.Command {
	var o deploy.Options
	var domain string
	var v valueFlags
	cmd := &cobra.Command{
		Use: "kube --trust-domain NAME", Short: "Print the objects that install Countersign on Kubernetes",
		Args: cobra.NoArgs,
		Long: `Print manifests for kubectl apply that install Countersign: the members, the agents, the CSI driver and their RBAC rules.

They are rendered from the Helm chart (deploy/chart), which is built into this program and takes the values listed in
docs/reference/chart-values.md. The command does not contact a cluster, and the same values give the same output.

The values must say where the members' seal key is: seal.keySecret names a Secret that you create and keep a copy of
(docs/install/kubernetes.md). The other choices are members.config.seal.key and seal.onVolume.`,
		Example: `  countersign install kube --trust-domain example.org --set seal.keySecret=countersign-seal --kube-version "$(kubectl version)" | kubectl apply -f -
  countersign install kube -f values.yaml --set members.replicas=5 --set 'members.config={x509_ttl: 30m}' | kubectl diff -f -
  countersign install kube -f values.yaml --test | kubectl apply -f -     # a pod that fetches an SVID from its volume`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			values, err := v.read(cmd.InOrStdin())
			if err != nil {
				return err
			}
			if domain != "" {
				values = deploy.Merge(values, map[string]any{"trustDomain": domain})
			}
			if d, _ := values["trustDomain"].(string); d == "" {
				return fmt.Errorf("%w: --trust-domain is required. Give the SPIFFE trust domain, such as example.org",
					identity.ErrInvalid)
			}
			o.Values, o.Keep = values, o.NewSpace || o.CRDs
			if o.KubeVersion, err = install.ServerVersion(o.KubeVersion); err != nil {
				return err
			}
			if version != "dev" {
				o.AppVersion = version
			}
			out, err := deploy.Render(o)
			if err != nil {
				return err
			}
			if err := install.Check(out); err != nil {
				return err
			}
			for _, w := range deploy.Warnings(o) {
				warn(cmd, oneLine(w))
			}
			_, err = cmd.OutOrStdout().Write(out)
			return err
		},
	}
	f := cmd.Flags()
	f.StringVar(&domain, "trust-domain", "",
		"the first part of every identity, such as example.org; cannot be changed later")
	f.StringVarP(&o.Namespace, "namespace", "n", "countersign", "namespace of the members and agents")
	cli.ReadFlags(f, cli.AsTrustDomain, "trust-domain")
	v.add(f)
	f.StringVar(&o.KubeVersion, "kube-version", "",
		"the API server's version, or the output of \"kubectl version\"; enables features that need a newer "+
			"Kubernetes (default the oldest supported version)")
	f.BoolVar(&o.NewSpace, "create-namespace", true,
		"print the namespace too, with the Pod Security label that its pods need")
	f.BoolVar(&o.CRDs, "crds", true, "include the CustomResourceDefinitions")
	f.BoolVar(&o.Test, "test", false, "print only a test pod that fetches an SVID from its volume, as helm test does")
	return cmd
}

// read merges the values of the files and flags. Later values override earlier ones.
func (v *valueFlags) read(stdin io.Reader) (map[string]any, error) {
	values := map[string]any{}
	for _, name := range v.files {
		more, err := readValues(stdin, name)
		if err != nil {
			return nil, fmt.Errorf("reading values from %s: %w", name, err)
		}
		values = deploy.Merge(values, more)
	}
	for _, s := range v.sets {
		var err error
		if values, err = deploy.Set(values, s); err != nil {
			return nil, fmt.Errorf("--set: %w", err)
		}
	}
	return values, nil
}

func readValues(stdin io.Reader, name string) (map[string]any, error) {
	if name == "-" {
		return deploy.ReadValues(stdin)
	}
	f, err := os.Open(name)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return deploy.ReadValues(f)
}

package admin

import (
	"fmt"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/admin/mesh/export"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
)

// meshExport is countersign mesh export.
func meshExport() *cobra.Command {
	var ports []string
	cmd := &cobra.Command{
		Use: "export SERVICE.NAMESPACE", Short: "Print a manifest that lets other clusters call a Service",
		Long: `Print a Service NAME-export for kubectl apply. While it exists, this cluster's gateway passes
connections on to the Service, if all of its pods have the proxy. The intentions decide at the destination.
The Service itself is not changed. To end the export, pipe the same output to kubectl delete -f -.`,
		Example: `  countersign mesh export db.shop | kubectl apply -f -
  countersign mesh export db.shop --port 5432 | kubectl apply -f -`,
		Args: cobra.ExactArgs(1), ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			data, err := export.Manifest(args[0], ports)
			return printManifest(cmd, data, err)
		},
	}
	cmd.Flags().StringSliceVar(&ports, "port", nil, "only this port of the Service (repeatable; default: all)")
	completeNothing(cmd, "port")
	return cmd
}

// meshImport is countersign mesh import.
func meshImport() *cobra.Command {
	var f export.Import
	cmd := &cobra.Command{
		Use:         "import SERVICE.NAMESPACE",
		Short:       "Print a manifest that lets this cluster call another cluster's Service",
		Annotations: map[string]string{cli.Warns: "true"},
		Long: `Print a Service without a selector for kubectl apply. Pods in the mesh that dial it reach the exported
Service through the other cluster's gateway. The destination's intentions decide.

With --from, the members look up the ports, the IDs and the gateway, and follow their changes. One pod of an exported
StatefulSet is imported as POD.NAMESPACE. Without --from, give --gateway, --id and --port, which then stay as they are.

The new Service has the name of the other. If this cluster has a Service of that name, applying the output changes that
Service: give the import another name with --as.`,
		Example: `  countersign mesh import db.shop --from main | kubectl apply -f -
  countersign mesh import db-0.shop --from east.example.org/main --as db-0-east.shop | kubectl apply -f -
  countersign mesh import db.shop --gateway east.example.org:8443 --port 5432 \
    --id spiffe://example.org/ns/shop/sa/db --as db-east.shop | kubectl apply -f -`,
		Args: cobra.ExactArgs(1), ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			data, err := export.ImportManifest(args[0], f)
			return printManifest(cmd, data, err)
		},
	}
	p := cmd.Flags()
	p.StringVar(&f.From, "from", "",
		"the Kubernetes cluster that exports the Service: CLUSTER, or a partner's TRUST_DOMAIN/CLUSTER")
	p.StringSliceVar(&f.Gateways, "gateway", nil,
		"HOST:PORT of the other cluster's gateway (repeatable; default with --from: where that cluster says it is)")
	p.StringSliceVar(&f.IDs, "id", nil, "a SPIFFE ID that the Service's pods have (repeatable; not with --from)")
	p.StringSliceVar(&f.Ports, "port", nil, "a port of the Service (repeatable; not with --from)")
	p.StringVar(&f.As, "as", "", "NAME.NAMESPACE in this cluster (default: the same as in the other)")
	cli.ReadFlags(p, cli.AsWholeID, "from", "id")
	cli.ReadFlags(p, cli.AsID, "as")
	completeNothing(cmd, "from", "gateway", "id", "port", "as")
	return cmd
}

// completeNothing keeps a shell from offering files.
func completeNothing(cmd *cobra.Command, flags ...string) {
	for _, name := range flags {
		_ = cmd.RegisterFlagCompletionFunc(name, cobra.NoFileCompletions)
	}
}

func printManifest(cmd *cobra.Command, manifest []byte, err error) error {
	if err != nil {
		return fmt.Errorf("%w: %w", identity.ErrInvalid, err)
	}
	_, err = cmd.OutOrStdout().Write(manifest)
	return err
}

package admin

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v3"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/mesh/generate"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
)

func intentionGenerate(a *admin) *cobra.Command {
	var f trafficFlags
	var namespace string
	cmd := &cobra.Command{
		Use: "generate --to DESTINATION", Short: "Print the allow intentions that the recorded traffic needs",
		Args: cobra.NoArgs,
		Long: `Print a YAML file with one allow intention for each caller, destination and port in the recorded traffic.
This command changes nothing. Review every caller in the file, because an unwanted caller that got through is listed
like any other. Then give the file to "intention simulate", "intention create" or "apply".

Only allowed calls from verified SPIFFE IDs get an intention, and only if the current intentions still allow them.
If a pod of the mesh called in plaintext, the intention that it will need is commented out.
Comments list the other calls, and say what may be missing. With -o json, the comments go to standard error.`,
		Example: `  countersign intention generate --to spiffe://example.org/db --since 168h > db.yaml
  countersign intention generate --to 'spiffe://example.org/ns/shop/*' --kubernetes-namespace shop > shop.yaml`,
	}
	cmd.Flags().Var(&onceFlag{value: &f.to}, "to",
		"the SPIFFE ID of the called service, or a pattern such as 'spiffe://example.org/ns/shop/*'")
	cmd.Flags().StringVar(&namespace, "kubernetes-namespace", "",
		"print Intention resources for kubectl, in this namespace, where the called services must run")
	cli.ReadFlags(cmd.Flags(), cli.AsWholeID, "to")
	f.addSince(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if f.to == "" {
			return fmt.Errorf("%w: --to is required. Give %s", identity.ErrInvalid, idUsage)
		}
		to, err := identity.ParsePattern(f.to)
		if err != nil {
			return fmt.Errorf("%w: --to: %w", identity.ErrInvalid, err)
		}
		if namespace != "" && !mesh.IsLabel(namespace) {
			return fmt.Errorf("%w: --kubernetes-namespace: %.80q is not a valid namespace name",
				identity.ErrInvalid, namespace)
		}
		return a.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
			seen, err := a.fetchTraffic(ctx, cmd, conn, f)
			if err != nil {
				return err
			}
			current, err := a.listIntentions(ctx, conn, &adminv1.ListIntentionsRequest{To: f.to})
			if err != nil {
				return err
			}
			needs, err := a.fetchNeeds(ctx, conn, &seen)
			if err != nil {
				return err
			}
			result := generate.Run(generate.Observation{
				To: to, Since: f.since, Now: time.Now(), Traffic: seen.Traffic, Needs: needs, Gaps: seen.Gaps,
			}, current)
			if a.out.String() == "json" {
				return a.printGeneratedJSON(cmd, result, namespace)
			}
			if _, err := fmt.Fprint(cmd.OutOrStdout(), result.YAML(namespace)); err != nil {
				return err
			}
			warn(cmd, seen.Gaps...)
			cli.Messagef(cmd.ErrOrStderr(), "%s", result.Summary())
			return nil
		})
	}
	return cmd
}

func (a *admin) printGeneratedJSON(cmd *cobra.Command, result *generate.Result, namespace string) error {
	var document map[string]any
	if err := yaml.Unmarshal([]byte(result.List(namespace)), &document); err != nil {
		return fmt.Errorf("converting the intentions to JSON: %w", err)
	}
	fmt.Fprint(cmd.ErrOrStderr(), result.Comments(), result.Suggestions(namespace))
	return a.printIfJSON(cmd, document)
}

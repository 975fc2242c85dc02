package admin

import (
	"context"

	"github.com/spf13/cobra"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
)

func allowRootCommand(a *admin) *cobra.Command {
	var req adminv1.AllowRootRequest
	return a.declare(&cobra.Command{
		Use: "allow-root PIN", Short: "Let an upstream CA's root return after a compromise", Args: cobra.ExactArgs(1),
		Long: `Let the upstream CA bring back a root that the cluster has left after a theft. PIN is the root's CA pin,
which countersign check shows while the upstream has that root.

Do this only if neither the root nor an unexpired authority under it was stolen. Proxies may keep rejecting the root, so
follow "Return to an earlier root" in docs/operate/upstream-changes.md.`,
		Example: "  countersign bundle allow-root " +
			"sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08",
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			req.Pin = args[0]
			const warning = `proxies may still reject this root. Before it signs, follow "Return to an earlier ` +
				`root" in docs/operate/upstream-changes.md`
			if err := warnFirst(cmd, warning); err != nil {
				return err
			}
			var res *adminv1.AllowRootResponse
			if err := a.callTrust(cmd, func(ctx context.Context, c adminv1.TrustClient) (err error) {
				res, err = c.AllowRoot(ctx, &req)
				return err
			}); err != nil {
				return err
			}
			a.markDryRun(cmd)
			a.confirm("Allowed the root with the CA pin %s", res.Pin)
			return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table {
				return cli.Table{Rows: [][]string{{"CA pin:", res.Pin}}}
			})
		},
	}, behaviour{dryRun: true, strict: true})
}

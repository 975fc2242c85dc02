package admin

import (
	"context"
	"strconv"

	"github.com/spf13/cobra"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
)

func authorityCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "authority", Short: "List and taint the trust domain's signing keys (X.509 and JWT authorities)",
	}
	a.flags(cmd)
	list := a.declare(&cobra.Command{
		Use: "list", Short: "List the X.509 and JWT authorities and their states", Args: cobra.NoArgs,
		Example: "  countersign authority list\n  countersign authority list -o json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) error {
				res, err := c.ListAuthorities(ctx, &adminv1.Empty{})
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return authorityTable(res) })
			})
		},
	}, behaviour{filters: &filters{}})
	cmd.AddCommand(list, taintCommand(a, "authority"), a.showFromList(list,
		recordKind{noun: "authority", example: "authority show $AUTHORITY_ID", complete: a.completeAuthorities}))
	return cmd
}

func authorityTable(res *adminv1.ListAuthoritiesResponse) cli.Table {
	t := cli.Table{Header: []string{"ID", "KIND", "STATE", "UNTIL", "KEY", "UPSTREAM", "ALGORITHM"}}
	t.Describe = func(i int) cli.Table { return cli.Describe(res.Authorities[i].Id, res.Authorities[i], nil) }
	for _, a := range res.Authorities {
		key := a.Key
		if a.SealTerm != 0 {
			key += " (data key " + strconv.FormatUint(uint64(a.SealTerm), 10) + ")"
		}
		t.Rows = append(t.Rows, []string{
			a.Id, a.Kind, a.State, timeCell(a.NotAfter), key, orDash(a.Upstream), orDash(a.Algorithm),
		})
	}
	return t
}

package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
)

type identityRow = adminv1.ListIdentitiesResponse_Identity

// identitiesPerCall is the most that a member sends.
const identitiesPerCall = 200

func (a *admin) identityList() *cobra.Command {
	var within time.Duration
	cmd := a.declare(&cobra.Command{
		Use: "list", Short: "List the SPIFFE IDs, which of them are in use, and when their certificates expire",
		Long: `List the SPIFFE IDs that entries name, that pods can get, or that workloads and ACME clients hold. An ID is in
use while a connected agent holds an X.509-SVID for it, or an ACME client has a certificate with it. EXPIRES is when the
first of those certificates expires. Agents renew an SVID when about half of its lifetime is left.

JWT-SVIDs, minted certificates and the workloads of disconnected agents appear only in the audit log. While a member
does not answer, an ID without a known holder has the state "unknown".`,
		Example: "  countersign identity list\n  countersign identity list --expires-within 10m\n" +
			"  countersign identity list --id 'spiffe://example.org/ns/shop/*' -o json",
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if cmd.Flags().Changed("expires-within") && within <= 0 {
				return fmt.Errorf("%w: --expires-within %v must be a positive duration, such as 10m",
					identity.ErrInvalid, within)
			}
			return a.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				all, err := a.listIdentities(ctx, adminv1.NewLiveClient(conn))
				if err != nil {
					return err
				}
				if within > 0 {
					keepExpiring(all, time.Now().Add(within))
				}
				warn(cmd, all.Gaps...)
				return a.out.Print(cmd.OutOrStdout(), all, func() cli.Table { return identityListTable(all) })
			})
		},
	}, behaviour{filters: &filters{
		unknown: "no listed ID matches --id. Give a whole SPIFFE ID or a pattern, such as spiffe://example.org/shop/*",
	}})
	cmd.Flags().DurationVar(&within, "expires-within", 0,
		"only IDs with a certificate in use that expires within this time")
	return cmd
}

// listIdentities joins all pages.
func (a *admin) listIdentities(ctx context.Context, c adminv1.LiveClient) (*adminv1.ListIdentitiesResponse, error) {
	all := &adminv1.ListIdentitiesResponse{}
	for after := ""; ; {
		call, cancel := a.oneCall(ctx)
		page, err := c.ListIdentities(call, &adminv1.ListIdentitiesRequest{After: after, Limit: identitiesPerCall})
		cancel()
		if err != nil {
			return nil, err
		}

		all.Identities = append(all.Identities, page.Identities...)
		all.Partial = all.Partial || page.Partial
		for _, gap := range page.Gaps {
			if !slices.Contains(all.Gaps, gap) {
				all.Gaps = append(all.Gaps, gap)
			}
		}
		if page.Next == "" || page.Next == after {
			return all, nil
		}
		after = page.Next
	}
}

// keepExpiring also keeps the IDs in use whose expiry is unknown, because leaving them out would read as an answer.
func keepExpiring(all *adminv1.ListIdentitiesResponse, by time.Time) {
	all.Identities = slices.DeleteFunc(all.Identities, func(r *identityRow) bool {
		if r.ExpiresAt == nil {
			return r.Workloads == 0
		}
		return r.ExpiresAt.AsTime().After(by)
	})
}

func identityListTable(all *adminv1.ListIdentitiesResponse) cli.Table {
	t := cli.Table{Header: []string{"ID", "STATE", "WORKLOADS", "ACME", "EXPIRES", "ENTRIES", "PODS"}}
	for _, r := range all.Identities {
		state := "unused"
		if r.Workloads+r.AcmeClients > 0 {
			state = "in use"
		} else if all.Partial {
			state = "unknown"
		}
		t.Rows = append(t.Rows, []string{
			r.Id, state, number(r.Workloads), number(r.AcmeClients), timeCell(r.ExpiresAt), number(r.Entries),
			number(r.Pods),
		})
	}
	return t
}

// holderText describes a holder in "identity show". The agent's selectors are left out, because the agent has a row.
func holderText(h *adminv1.IdentityHolder) string {
	own := slices.DeleteFunc(slices.Clone(h.Selectors), func(s string) bool { return strings.HasPrefix(s, "agent:") })
	text := cmp.Or(strings.Join(own, " "), "a workload")
	if h.Agent != "" {
		text += " on agent " + cmp.Or(h.AgentName, h.Agent)
	}
	if h.ExpiresAt != nil {
		text += ", until " + timeCell(h.ExpiresAt)
	}
	return text
}

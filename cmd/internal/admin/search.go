package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/api/words"
	"countersign.io/countersign/cmd/internal/auditwords"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
)

// searchCommand returns the command "search".
func searchCommand(a *admin) *cobra.Command {
	var limit uint32
	cmd := &cobra.Command{
		Use: "search TEXT...", Short: "Find identities, services, agents, entries and secrets by a part of their names",
		Long: `Find the names that contain every word, in upper or lower case. Entries and agents are also found by
their selectors, and an identity by the name of its pod. Pods and Services are known only in Kubernetes clusters with a
kubeconfig; in one with more than 1,000 pods they may be 30 seconds old. The values of secrets are never searched.`,
		Example: "  countersign search billing\n  countersign search shop web -o json",
		Args:    cobra.RangeArgs(1, 8), ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				res, err := adminv1.NewInsightClient(conn).Search(ctx,
					&adminv1.SearchRequest{Text: strings.Join(args, " "), Limit: limit})
				if err != nil {
					return err
				}
				t, notes := cli.Table{Header: []string{"KIND", "NAME", "DETAIL"}}, res.Gaps
				for _, g := range res.Groups {
					for _, hit := range g.Hits {
						addRow(&t, g.Kind, hit.Name, hit.Detail)
					}
					if g.More {
						notes = append(notes, "there are more "+g.Kind+" results. Add a search word, or raise "+
							"--limit")
					}
				}
				return printWithNotes(cmd, a, res, t, notes)
			})
		},
	}
	a.flags(cmd)
	cmd.Flags().Uint32Var(&limit, "limit", 10, "how many of each kind to show, at most 100")
	return cmd
}

// identityCommand returns the group "identity".
func identityCommand(a *admin) *cobra.Command {
	group := &cobra.Command{Use: "identity", Short: "See which SPIFFE IDs are in use, and everything about one"}
	a.flags(group)
	group.AddCommand(a.identityList(), cli.ReadArgument(cli.AsID, &cobra.Command{
		Use: "show ID", Short: "Show which workloads hold an ID, and its SVIDs, intentions, policies and denials",
		Long: `Show the entries and templates that give a SPIFFE ID, the workloads and ACME clients that hold it now, the pods
that can get it, the intentions and secret policies that name it, and its newest SVIDs and refusals in the audit logs of
all members. An SVID is marked if it is revoked, or if its root was removed. A path stands for the ID in this trust
domain. Intentions are listed, not evaluated. To test a call, use "countersign intention check".`,
		Example: "  countersign identity show /ns/shop/sa/web",
		Args:    cobra.ExactArgs(1), ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				d, err := adminv1.NewInsightClient(conn).DescribeIdentity(ctx,
					&adminv1.DescribeIdentityRequest{Id: args[0]})
				if err != nil {
					return err
				}
				return printWithNotes(cmd, a, d, identityTable(d), d.Gaps)
			})
		},
	}))
	return group
}

func identityTable(d *adminv1.DescribeIdentityResponse) (t cli.Table) {
	t.Labels = true
	t.Names = []string{d.Id}
	addRow(&t, "identity", d.Id)
	if d.Blocked != "" {
		addRow(&t, "blocked", d.Blocked)
	}
	if len(d.Sources) == 0 {
		addRow(&t, "granted by", "nothing in this cluster (see \"countersign entry create\")")
	}
	for _, x := range d.Sources {
		label := "granted by"
		if x.Withheld {
			label = "not granted by"
		}
		addRow(&t, label, x.Kind+" "+x.Name+": "+x.Why)
	}
	for _, h := range d.Holders {
		addRow(&t, "held by", holderText(h))
	}
	for _, p := range d.Pods {
		addRow(&t, "pod", p.Namespace+"/"+p.Name+" on node "+p.Node+" of Kubernetes cluster "+p.Cluster)
	}
	for _, g := range d.Agents {
		addRow(&t, "agent", strings.TrimSpace(g.Id+" "+words.AgentMachine(g)))
	}
	for _, r := range d.Outbound {
		addRow(&t, "outbound", ruleText(r, "to "+r.To))
	}
	for _, r := range d.Inbound {
		addRow(&t, "inbound", ruleText(r, "from "+r.From))
	}
	for _, p := range d.SecretPolicies {
		verb := "may "
		if p.Deny {
			verb = "may not "
		}
		can := slices.Clone(p.Can)
		for _, o := range d.Overruled {
			if o.Prefix == p.Prefix && o.Id == p.Id {
				can = slices.DeleteFunc(can, func(c string) bool { return c == o.Capability })
				addRow(&t, "secrets", "may not "+o.Capability+" "+p.Prefix+": "+o.Why)
			}
		}
		if p.Deny || len(can) > 0 {
			addRow(&t, "secrets", verb+strings.Join(can, ", ")+" "+p.Prefix+" (as "+p.Id+")")
		}
	}
	for _, e := range d.Svids {
		text := fmt.Sprintf("%s %s by member %s, until %s, %s", timeCell(e.Time), e.Action,
			e.Member, timeCell(e.NotAfter), cmp.Or(e.Serial, "for "+strings.Join(e.Audience, " ")))
		if e.Withdrawn != "" {
			text += " (" + e.Withdrawn + ")"
		}
		addRow(&t, "SVID", text)
	}
	for _, e := range d.Refusals {
		label := "denied"
		if strings.HasPrefix(e.Action, "admin.") { // no workload was denied its identity
			label = "failed admin request"
		}
		addRow(&t, label,
			fmt.Sprintf("%s %s by member %s: %s", timeCell(e.Time), e.Action, e.Member, auditwords.Reason(e.Reason)))
	}
	return t
}

func ruleText(r *meshv1.Intention, other string) string {
	text := r.Action + " " + other
	if len(r.Ports) > 0 {
		text += ", port " + strings.Trim(fmt.Sprint(r.Ports), "[]")
	}
	if len(r.Http) > 0 {
		text += ", some HTTP requests"
	}
	if r.Shadow {
		text += ", not enforced"
	}
	if r.ExpiresAt != nil {
		text += ", until " + timeCell(r.ExpiresAt)
	}
	return text + " (intention " + r.Id + ")"
}

// addRow escapes the cells, which others wrote.
func addRow(t *cli.Table, cells ...string) {
	for i := range cells {
		cells[i] = orDash(identity.Printable(cells[i]))
	}
	t.Rows = append(t.Rows, cells)
}

// printWithNotes adds the notes to a table. The other formats have them as fields.
func printWithNotes(cmd *cobra.Command, a *admin, answer any, t cli.Table, notes []string) error {
	err := a.out.Print(cmd.OutOrStdout(), answer, func() cli.Table { return t })
	for _, note := range notes {
		if !a.out.JSON() {
			cli.Messagef(cmd.ErrOrStderr(), "note: %s", note)
		}
	}
	return err
}

package admin

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/words"
	"countersign.io/countersign/cmd/internal/cli"
)

func entryExplain(a *admin) *cobra.Command {
	var req adminv1.ExplainEntriesRequest
	cmd := &cobra.Command{
		Use: "explain", Short: "Show why a workload has no identity, and which entries almost match it",
		Long: `Compare a workload's selectors with all entries as they are now. Show the identities that it would get,
the nearest entries, and the selectors that fail in each. Without flags, explain the latest request that was denied
because no entry matched.

A pod is found through its agent, its last denied request, or the API server of a Kubernetes cluster that has a
kubeconfig. The ID of a request is in the audit log. "countersign-agent explain" shows a process its own selectors.`,
		Example: `  countersign entry explain
  countersign entry explain --pod shop/web-0
  countersign entry explain --request IDQJ5A535T-5
  countersign entry explain -s unix:uid:1000 -s agent:kind:join_token`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				res, err := adminv1.NewLiveClient(conn).ExplainEntries(ctx, &req)
				if err != nil {
					return err
				}
				return printWithNotes(cmd, a, res, nearestTable(res), res.Gaps)
			})
		},
	}
	f := cmd.Flags()
	f.StringVar(&req.Pod, "pod", "", "explain this pod: NAMESPACE/NAME or CLUSTER/NAMESPACE/NAME")
	f.StringVar(&req.RequestId, "request", "", "explain the denied request with this ID")
	f.StringArrayVarP(&req.Selectors, "selector", "s", nil, "explain a workload with this type:name:value (repeatable)")
	f.Uint32Var(&req.Limit, "limit", 3, "how many entries to show, at most 20")
	cli.ReadFlags(f, cli.AsSelector, "selector")
	_ = cmd.RegisterFlagCompletionFunc("selector", completeSelectors)
	return cmd
}

func nearestTable(res *adminv1.ExplainEntriesResponse) (t cli.Table) {
	t.Labels = true
	for _, w := range res.Workloads {
		addRow(&t, "workload", w.Source)
		for _, s := range w.Selectors {
			addRow(&t, "  has", s)
		}
		for _, id := range w.SpiffeIds {
			addRow(&t, "  gets", id)
		}
		if len(w.SpiffeIds) == 0 {
			addRow(&t, "  gets", "no identity: "+w.Refusal)
		} else if w.Refusal != "" {
			addRow(&t, "  but", w.Refusal)
		}
		for _, c := range w.Nearest {
			t.Names = append(t.Names, c.Entry.GetId())
			addRow(&t, "entry", fmt.Sprintf("%s gives %s", c.Entry.GetId(), c.Entry.GetSpiffeId()))
			if len(c.Mismatches) == 0 {
				addRow(&t, "  matches", strings.Join(c.Entry.GetSelectors(), " "))
			}
			for _, m := range c.Mismatches {
				addRow(&t, "  needs", m.Selector+", "+words.Mismatch(m))
			}
			if c.Note != "" {
				addRow(&t, "  but", c.Note)
			}
		}
	}
	return t
}

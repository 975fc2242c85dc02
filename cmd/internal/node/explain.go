package node

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/localsocket"
	runsecrets "countersign.io/countersign/cmd/internal/run/secrets"
	"countersign.io/countersign/identity"
)

func explainCommand(w *workload) *cobra.Command {
	cmd := &cobra.Command{
		Use: "explain", Short: "Show the caller's selectors, and its identities or why it has none", Args: cobra.NoArgs,
		Long: `Show the selectors that this process presents, and the identities that it gets for them. Run it as the workload's
user, in its unit or in its pod. Selectors of the program itself, such as unix:path, are those of countersign-agent.

The exit code is 4 if the process is denied an identity, and 5 if no member can answer now. The output does not show
other entries. An admin can run "countersign entry explain" to see the closest entries, and the selector that fails in
each.`,
		Example: "  countersign-agent explain\n  countersign-agent explain -o json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			ctx, cancel := context.WithTimeout(cmd.Context(), w.timeout)
			defer cancel()
			x, err := w.explain(ctx)
			if err != nil {
				return err
			}
			if err := w.out.Print(cmd.OutOrStdout(), x, func() cli.Table { return explanationTable(x) }); err != nil {
				return err
			}
			return refusalOf(x)
		},
	}
	w.flags(cmd)
	return cmd
}

func (w *workload) explain(ctx context.Context) (*workloadv1.Explanation, error) {
	addr, err := endpoint(w.endpoint)
	if err != nil {
		return nil, err
	}
	client, err := runsecrets.Dial(addr)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	x, err := workloadv1.NewDiagnosisClient(client.Conn()).Explain(runsecrets.Header(ctx), &workloadv1.ExplainRequest{})
	switch api.Code(err) {
	case codes.Unimplemented:
		return nil, fmt.Errorf("%w: the agent at %s is too old for this command. Upgrade the agent. A workload "+
			"without an identity can still see its selectors with: `countersign-agent fetch x509`",
			identity.ErrPrecondition, addr)
	case codes.Unavailable:
		return nil, localsocket.Explain("agent", addr, "", api.FromStatus(err))
	case codes.DeadlineExceeded:
		return nil, fmt.Errorf("%w: the agent at %s did not answer within --timeout. To see whether the agent can "+
			"reach a member, run: `countersign-agent health`", identity.ErrUnavailable, addr)
	}
	return x, api.FromStatus(err)
}

func explanationTable(x *workloadv1.Explanation) (t cli.Table) {
	add := func(what, text string) { t.Rows = append(t.Rows, []string{what, identity.Printable(text)}) }
	t.Names, t.Labels = x.SpiffeIds, true
	for _, s := range x.Selectors {
		add("selector", s)
	}
	if !x.Confirmed {
		add("note", "This list has only the selectors that the agent observes. A member adds selectors for the agent "+
			"and for the pod's token.")
	}
	for _, id := range x.SpiffeIds {
		add("identity", id)
	}
	if len(x.SpiffeIds) == 0 {
		add("identity", "none")
	}
	return t
}

func refusalOf(x *workloadv1.Explanation) error {
	listed, _ := identity.NoEntrySelectors(x.Refusal)
	switch why := identity.Printable(x.Refusal); {
	case why == "":
		return nil
	case x.Temporary:
		return fmt.Errorf("%w: no member can check this process's identity right now (%s). For details, run: "+
			"`countersign-agent health`",
			identity.ErrUnavailable, why)
	case len(listed) > 0:
		return fmt.Errorf("%w: no entry matches these selectors. An admin can find the closest registration entries "+
			"with \"countersign entry explain\"", identity.ErrDenied)
	default:
		return fmt.Errorf("%w: this process was denied an identity (%s)", identity.ErrDenied, why)
	}
}

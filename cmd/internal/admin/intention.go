package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/mesh/rulefile"
)

// intentionCommand returns the group of commands that says who may call whom.
func intentionCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "intention",
		Short: "Manage intentions: the rules that allow or deny calls between workloads",
		Long: `An intention allows or denies calls from a source to a destination. The destination's proxy enforces it.
A call is allowed only if an allow matches and no deny does. The order of intentions does not matter.

A source or destination is a SPIFFE ID (spiffe://example.org/web), everything below a path
('spiffe://example.org/ns/shop/*'), or a trust domain (spiffe://example.org). See docs/access/intentions.md.`,
	}
	a.flags(cmd)
	cmd.AddCommand(intentionCreate(a), intentionUpdate(a), intentionList(a), intentionShow(a), intentionDelete(a),
		intentionCheck(a), intentionExplain(a), intentionSimulate(a), intentionTraffic(a), intentionGenerate(a))
	return cmd
}

// intentions is call for the Intentions service.
func (a *admin) intentions(cmd *cobra.Command, f func(context.Context, adminv1.IntentionsClient) error) error {
	return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		return f(ctx, adminv1.NewIntentionsClient(conn))
	})
}

// listIntentions reads all pages.
func (a *admin) listIntentions(ctx context.Context, conn *grpc.ClientConn,
	req *adminv1.ListIntentionsRequest) ([]*identity.Intention, error) {
	all := []*identity.Intention{}
	for req.PageSize = 1000; ; {
		ctx, cancel := a.oneCall(ctx)
		res, err := adminv1.NewIntentionsClient(conn).ListIntentions(ctx, req)
		cancel()
		if err != nil {
			return nil, err
		}
		for _, w := range res.Intentions {
			all = append(all, new(api.IntentionFromWire(w)))
		}
		if req.PageToken = res.NextPageToken; req.PageToken == "" {
			return all, nil
		}
	}
}

func intentionList(a *admin) *cobra.Command {
	req := &adminv1.ListIntentionsRequest{}
	cmd := a.declare(&cobra.Command{
		Use: "list", Short: "List the intentions", Args: cobra.NoArgs,
		Example: `  countersign intention list --to spiffe://example.org/db
  countersign intention list -o yaml > rules.yaml`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				all, err := a.listIntentions(ctx, conn, req)
				if err != nil {
					return err
				}
				slices.SortStableFunc(all, func(x, y *identity.Intention) int {
					return cmp.Or(cmp.Compare(x.To, y.To), cmp.Compare(x.From, y.From))
				})
				return a.out.Print(cmd.OutOrStdout(), map[string]any{"intentions": all},
					func() cli.Table { return intentionTable(all...) })
			})
		},
	}, behaviour{filters: &filters{byOwner: true}})
	a.nameFlags(cmd, &req.From, &req.To, "only intentions whose %s overlaps this SPIFFE ID or pattern")
	cmd.Flags().StringVar(&req.ManagedBy, "managed-by", "", "only intentions whose owner begins with this text")
	return cmd
}

// shownIntention is one rule as the commands print it.
type shownIntention struct {
	rulefile.Result
	Status *intentionStatus `json:"status,omitempty"`
}

type intentionStatus struct {
	Agents        uint32   `json:"agents"`
	Delivered     uint32   `json:"delivered"`
	Disconnected  uint32   `json:"disconnected,omitempty"`
	Waiting       []string `json:"waiting,omitempty"`
	SilentMembers []string `json:"silent_members,omitempty"`
}

func (s *intentionStatus) String() string {
	text := fmt.Sprintf("%d of %s received this intention", s.Delivered, prose.Count(s.Agents, "agent", "agents"))
	if s.Agents == 0 {
		text = "no known agent serves a proxy for this intention's destination"
	}
	if len(s.Waiting) > 0 {
		text += fmt.Sprintf("; %d disconnected; waiting for %s",
			s.Disconnected, strings.Join(s.Waiting, ", "))
	}
	if len(s.SilentMembers) > 0 {
		text += "; agents are not counted for members that did not answer: " + strings.Join(s.SilentMembers, ", ")
	}
	return identity.Printable(text)
}

func intentionShow(a *admin) *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "show INTENTION-ID", Short: "Show one intention, and how many agents have it", Args: cobra.ExactArgs(1),
		Example:           "  countersign intention show 7C2E4F -o yaml",
		ValidArgsFunction: a.completeIntentions,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.intentions(cmd, func(ctx context.Context, c adminv1.IntentionsClient) error {
				r, err := c.GetIntention(ctx, &adminv1.IntentionRequest{Id: args[0]})
				if err != nil {
					return err
				}
				res, err := c.IntentionStatus(ctx, &adminv1.IntentionStatusRequest{Ids: args})
				if err != nil {
					return err
				}
				if len(res.Statuses) != 1 || res.Statuses[0].Revision != r.Revision {
					return fmt.Errorf("%w: intention %s was changed while it was being read. Try again",
						identity.ErrUnavailable, r.Id)
				}
				s := res.Statuses[0]
				return a.printIntention(cmd, shownIntention{
					Result: rulefile.Result{
						Intention: api.IntentionFromWire(r),
						Warnings:  append(s.Warnings, rulefile.ManagedWarning(r.ManagedBy)...),
					},
					Status: &intentionStatus{s.Agents, s.Delivered, s.Disconnected, s.Waiting, res.SilentMembers},
				})
			})
		},
	}, behaviour{shortNames: intentionNames()})
}

func (a *admin) printIntention(cmd *cobra.Command, r shownIntention) error {
	warn(cmd, forReader(r.Warnings, r.ManagedBy)...)
	return a.out.Print(cmd.OutOrStdout(), r, func() cli.Table {
		t := describeIntention(&r.Intention)
		if r.Status != nil {
			t.Rows = append(t.Rows, nil, []string{r.Status.String()})
		}
		return t
	})
}

// forReader returns a record's warnings without the one against changing what has a manager.
func forReader(warnings []string, manager string) []string {
	return slices.DeleteFunc(slices.Clone(warnings), func(w string) bool {
		return slices.Contains(rulefile.ManagedWarning(manager), w)
	})
}

func describeIntention(r *identity.Intention) cli.Table {
	return cli.Describe(r.ID, r, cli.Words{
		"ports": cli.Row("ports", portsText(r)),
		"http":  cli.Row("HTTP", httpTexts(r)...),
	})
}

func portsText(r *identity.Intention) string {
	var ports []string
	for _, p := range r.Ports {
		ports = append(ports, fmt.Sprint(p))
	}
	return cmp.Or(strings.Join(ports, ","), "all")
}

func httpTexts(r *identity.Intention) (matches []string) {
	for _, m := range r.HTTP {
		matches = append(matches, m.String())
	}
	return matches
}

func intentionTable(rules ...*identity.Intention) cli.Table {
	t := cli.Table{Header: []string{"ID", "ACTION", "FROM", "TO", "PORTS", "HTTP", "EXPIRES", "MANAGED BY", "NOTE"}}
	for _, r := range rules {
		action, expires := string(r.Action), ""
		if r.Shadow {
			action += " (shadow)"
		}
		if !r.ExpiresAt.IsZero() {
			expires = r.ExpiresAt.UTC().Format(time.RFC3339)
		}
		t.Rows = append(t.Rows,
			cells(r.ID, action, string(r.From), string(r.To), portsText(r),
				strings.Join(httpTexts(r), ", "), expires, r.ManagedBy, r.Note))
	}
	return t
}

func (a *admin) completeIntentions(cmd *cobra.Command, args []string,
	typed string) ([]string, cobra.ShellCompDirective) {
	return a.completeBy(cmd, args, func(ctx context.Context, conn *grpc.ClientConn) (out []string, err error) {
		// A page token is the ID after which the page begins.
		req := &adminv1.ListIntentionsRequest{PageSize: 1000, PageToken: typed[:max(0, len(typed)-1)]}
		res, err := adminv1.NewIntentionsClient(conn).ListIntentions(ctx, req)
		for _, r := range res.GetIntentions() {
			out = append(out, fmt.Sprintf("%s\t%s %s -> %s", r.Id, r.Action, r.From, r.To))
		}
		return out, err
	})
}

// nameFlags adds --from and --to, which complete to the IDs that entries give. usage has a %s for the name's role.
func (a *admin) nameFlags(cmd *cobra.Command, from, to *string, usage string) {
	cmd.Flags().Var(&onceFlag{value: from}, "from", fmt.Sprintf(usage, "source"))
	cmd.Flags().Var(&onceFlag{value: to}, "to", fmt.Sprintf(usage, "destination"))
	cli.ReadFlags(cmd.Flags(), cli.AsWholeID, "from", "to")
	names := func(cmd *cobra.Command, _ []string, _ string) (out []string, _ cobra.ShellCompDirective) {
		entries, directive := a.completeEntries(cmd, nil, "")
		for _, e := range entries {
			if _, id, _ := strings.Cut(e, "\t"); !strings.Contains(id, "{") {
				out = append(out, id)
			}
		}
		return out, directive
	}
	_ = cmd.RegisterFlagCompletionFunc("from", names)
	_ = cmd.RegisterFlagCompletionFunc("to", names)
}

// onceFlag is a string flag that cannot be repeated. Otherwise a deny with two sources would silently lose the first.
type onceFlag struct{ value *string }

func (f *onceFlag) String() string { return *f.value }

func (f *onceFlag) Type() string { return "string" }

func (f *onceFlag) Set(text string) error {
	if *f.value != "" {
		return errors.New("the flag can be given only once")
	}
	if text == "" { // probably an unset variable, which must not widen a filter to everything
		return errors.New("the value is empty")
	}
	*f.value = text
	return nil
}

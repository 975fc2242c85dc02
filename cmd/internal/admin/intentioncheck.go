package admin

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/cmd/internal/auditwords"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

// asksAboutCall gives a command the flags that describe a call, and makes it show the member's answer.
func (a *admin) asksAboutCall(cmd *cobra.Command, show func(*adminv1.ExplainIntentionResponse) error) *cobra.Command {
	req := &adminv1.ExplainIntentionRequest{}
	var port string
	var headers []string
	a.nameFlags(cmd, &req.From, &req.To, "the SPIFFE ID of the %s")
	p := cmd.Flags()
	p.Var(&onceFlag{&port}, "port", "the program's own port, behind the proxy (default: every port)")
	p.Var(&onceFlag{&req.Method}, "method", "the method of an HTTP request; it needs --path")
	p.Var(&onceFlag{&req.Path}, "path", "the path of the HTTP request, as it is sent; it needs --method")
	p.StringArrayVar(&headers, "header", nil, "a header of the HTTP request, NAME=VALUE (repeatable)")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if req.From == "" || req.To == "" {
			return fmt.Errorf("%w: both --from and --to are required", identity.ErrInvalid)
		}
		if p.Changed("port") {
			n, err := parsePort(port)
			if err != nil {
				return fmt.Errorf("%w: %w", identity.ErrInvalid, err)
			}
			req.Port = uint32(n)
		}
		req.Method = strings.ToUpper(req.Method)
		for _, text := range headers {
			h, _ := parseHeader(text)
			req.Headers = append(req.Headers, &meshv1.Header{Name: h.Name, Value: h.Value})
		}
		var res *adminv1.ExplainIntentionResponse
		err := a.intentions(cmd, func(ctx context.Context, c adminv1.IntentionsClient) (err error) {
			res, err = c.ExplainIntention(ctx, req)
			return err
		})
		if err != nil {
			return err
		}
		warn(cmd, res.Warnings...)
		return show(res)
	}
	return cmd
}

func intentionCheck(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "check", Short: "Check whether the intentions allow a call (exit code 0 if so, 6 if not)",
		Args: cobra.NoArgs,
		Long: `Check whether the destination's proxy would allow a connection, or with --method and --path an HTTP
request. The exit code is 0 if it is allowed and 6 if it is denied. It is 2 if the answer depends on something that you
left out: the port, or the request.`,
		Example: `  countersign intention check --from spiffe://example.org/web --to spiffe://example.org/db --port 5432
  countersign intention check --from spiffe://example.org/web --to spiffe://example.org/api --port 8080 --method GET --path /orders/7`,
	}
	return a.asksAboutCall(cmd, func(res *adminv1.ExplainIntentionResponse) error {
		d := res.Decision
		err := a.out.Print(cmd.OutOrStdout(), d, func() cli.Table {
			return cli.Table{Rows: [][]string{cells(auditwords.Decision(d))}}
		})
		if err != nil {
			return err
		}
		switch d.GetVerdict() {
		case intention.Allowed.String():
			return nil
		case intention.PerRequest.String():
			return fmt.Errorf("%w: an HTTP intention applies, so the answer depends on the request (traffic other "+
				"than HTTP is denied). Add --method and --path", identity.ErrInvalid)
		case "per-port":
			return fmt.Errorf("%w: whether the call is allowed depends on the port. Add --port", identity.ErrInvalid)
		}
		advice := "To see why, run"
		if cmd.Flags().Changed("header") { // a header may hold a credential, so the error does not repeat it
			advice = "To see why, add your --header flags to this command"
		}
		return fmt.Errorf("%w. %s: `countersign intention explain%s`",
			cli.ErrCallDenied, advice, flagsFor(cmd, "explain", "header"))
	})
}

func intentionExplain(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "explain", Short: "Show which intention decides a call, which it overrides, and which almost match",
		Args: cobra.NoArgs,
		Long: `Evaluate a call as check does, and list the relevant intentions. The exit code is 0 whatever the verdict.
Each intention is labelled with one of these:

  decides        the deciding intention; of several that qualify, the oldest
  beaten         an allow that matches, and loses to a deny
  agrees         it matches, and gives the same verdict
  per-request    it depends on the request: give --method and --path
  per-port       it depends on the port: give --port
  shadow         it matches, and is not enforced
  expired        it would match, but has expired
  other-request  it is for another method, path or header
  other-port     it is for another port
  too-wide       an allow opens a Service outside the mesh only if its destination is below /countersign/outside
  reversed       it allows the opposite direction
  other-source   it allows another source to call this destination`,
		Example: "  countersign intention explain --from spiffe://example.org/web --to " +
			"spiffe://example.org/db --port 5432",
	}
	return a.asksAboutCall(cmd, func(res *adminv1.ExplainIntentionResponse) error {
		return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return explanationTable(res) })
	})
}

func explanationTable(res *adminv1.ExplainIntentionResponse) cli.Table {
	rows := [][]string{cells(auditwords.Decision(res.Decision))}
	if res.Shadow != nil {
		rows = append(rows, cells("With the shadow intentions enforced: "+auditwords.Decision(res.Shadow)))
	}
	for i, r := range res.Rules {
		t := intentionTable(new(api.IntentionFromWire(r.Intention)))
		if i == 0 {
			rows = append(rows, nil, append(cells("MATCH"), t.Header...))
		}
		rows = append(rows, append(cells(r.Part), t.Rows[0]...))
	}
	if res.Omitted > 0 {
		rows = append(rows, cells(fmt.Sprintf("and %d more (see \"countersign intention list\")", res.Omitted)))
	}
	return cli.Table{Rows: rows}
}

package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/internal/text/prose"
)

// evictSeveral previews every eviction before it makes the first. An unknown name, a ban or a missing role therefore
// changes nothing. The output has the same form as for one agent.
func (a *admin) evictSeveral(cmd *cobra.Command, ids []string, banned bool) error {
	var requests []*adminv1.NameRequest
	for i, id := range ids {
		if slices.Index(ids, id) == i { // two names may stand for one agent
			requests = append(requests, &adminv1.NameRequest{Name: id, Banned: banned})
		}
	}

	preview, err := a.previewEvictions(cmd, requests)
	if err != nil {
		return fmt.Errorf("no agent was evicted: %w", err)
	}
	refusal := refuseIfStrict(cmd, blocking(preview))
	if isDryRun(cmd) {
		return cmp.Or(a.printPreview(cmd, preview), refusal)
	}
	if refusal != nil {
		return a.printChange(cmd, outcome{}, preview, refusal)
	}

	effects, evicted := &adminv1.PreviewResponse{}, 0
	err = a.connectForMany(cmd, func(ctx context.Context, plain *grpc.ClientConn) error {
		conn := client.AskEffects(plain)
		for _, req := range requests {
			if _, err := client.Call(ctx, a.oneCall, adminv1.NewAdminClient(conn).EvictAgent, req); err != nil {
				return err
			}
			evicted++
			addEviction(effects, conn.Effects, req.Name)
			if a.confirms(cmd) {
				cli.Linef(cmd.ErrOrStderr(), "Evicted agent %s", req.Name)
			}
		}
		return nil
	})
	if err != nil {
		warn(cmd, effects.Warnings...)
		return fmt.Errorf("evicted %d of %d agents, and stopped at %s: %w",
			evicted, len(requests), requests[evicted].Name, err)
	}

	a.confirm("Evicted %s", prose.Count(evicted, "agent", "agents"))
	out, err := nothingReturned(nil, nil)
	return a.printChange(cmd, out, effects, err)
}

func (a *admin) previewEvictions(cmd *cobra.Command,
	requests []*adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
	all := &adminv1.PreviewResponse{}
	err := a.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		for _, req := range requests {
			one, err := client.Call(ctx, a.oneCall, adminv1.NewPreviewClient(conn).EvictAgent, req)
			if err != nil {
				return err
			}
			addEviction(all, one, req.Name)
		}
		return nil
	})
	return all, err
}

// addEviction merges the report about one agent into that of all. Its sentences say "the agent", so each gets the ID.
func addEviction(all, one *adminv1.PreviewResponse, id string) {
	if one == nil { // the member sent no report
		return
	}
	label := ownPart(id) + ": "
	for _, texts := range [][]string{one.Effects, one.Warnings, one.Gains, one.Losses} {
		for i := range texts {
			texts[i] = label + texts[i]
		}
	}
	for _, w := range one.NamedWarnings {
		w.Text = label + w.Text
	}
	proto.Merge(all, one)
}

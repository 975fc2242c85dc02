package admin

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/shellword"
)

// A member that answers has banWait to apply a ban, and is asked again after banPause.
const banWait, banPause = 2 * time.Second, 200 * time.Millisecond

// awaitBan returns a warning for each member that may lack a ban which was just committed. A banned agent tries every
// member, and one that is cut off from the others serves it from its old state.
func awaitBan(ctx context.Context, c adminv1.AdminClient) []string {
	deadline := time.Now().Add(banWait)
	var index uint64
	for {
		st, err := c.ClusterStatus(ctx, &adminv1.Empty{})
		if err != nil {
			return []string{fmt.Sprintf("the ban is stored, but it is unknown whether every member has it (%v). To "+
				"check again, repeat the ban", api.FromStatus(err))}
		}

		// The member that took the ban has applied it, so the highest index of the first answer includes the ban.
		if index == 0 {
			for _, m := range st.Members {
				index = max(index, m.AppliedIndex)
			}
		}

		warnings, lagging := membersWithoutBan(st, index)
		if !lagging || time.Now().After(deadline) || !retry.Sleep(ctx, banPause) {
			return warnings
		}
	}
}

// membersWithoutBan warns of the members that have not applied the log up to an index, and reports whether one of them
// answers. It never advises stopping such a member, which will catch up and may be needed for the quorum.
func membersWithoutBan(st *adminv1.ClusterStatusResponse, index uint64) (warnings []string, lagging bool) {
	for _, m := range st.Members {
		switch {
		case m.AppliedIndex >= index:
		case m.AppliedIndex == 0 && m.LastContact == nil:
			warnings = append(warnings, fmt.Sprintf("member %s is unreachable, so it may lack the ban and serve the "+
				"machine for as long as its max_staleness allows. If that member is running but cut off from the "+
				"others, stop it until its network is repaired", m.Id))
		default:
			lagging = true
			warnings = append(warnings, fmt.Sprintf("member %s is lagging, and may serve the machine until it has "+
				"caught up. To check again, repeat the ban", m.Id))
		}
	}
	return warnings, lagging
}

// laterAgents warns about agents that have joined by token under the name of a banned agent, and after it.
func laterAgents(ctx context.Context, conn grpc.ClientConnInterface, id string) (warnings []string) {
	agents, _ := allAgents(ctx, conn, false) // a ban does not fail if the caller's role may not list them
	i := slices.IndexFunc(agents, func(g *adminv1.Agent) bool { return g.Id == id })
	if i < 0 || agents[i].Name == "" {
		return nil
	}
	name, joined := agents[i].Name, agents[i].AttestedAt.AsTime()

	for _, g := range agents {
		later := g.Id != id && !g.AttestedAt.AsTime().Before(joined)
		if later && g.Kind == node.KindJoin && g.Name == name && !g.Banned {
			warnings = append(warnings, fmt.Sprintf("a later agent has joined as %q, and is not banned. If that is "+
				"the same machine, and you have not rebuilt it, run: `countersign agent ban %s`",
				name, shellword.Quote(g.Id)))
		}
	}
	return warnings
}

// addLaterAgents adds the warnings of laterAgents to the dry run of a ban.
func (a *admin) addLaterAgents(cmd *cobra.Command, args []string, preview *adminv1.PreviewResponse) {
	_ = a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error { // the preview stands without them
		preview.Warnings = append(preview.Warnings, laterAgents(ctx, conn, args[0])...)
		return nil
	})
}

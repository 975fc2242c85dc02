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
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

// resolveAgent is agentNamed for a command that acts on one agent of the name, and says which.
func (a *admin) resolveAgent(cmd *cobra.Command, name string) (string, error) {
	id, earlier, err := a.agentNamed(cmd, name)
	noteSuperseded(cmd, earlier)
	if err == nil && id != name {
		cli.Linef(cmd.ErrOrStderr(), "Resolved %s to %s", name, id)
	}
	return id, err
}

// agentNamed returns the ID of the agent with a name, or else the name. It also returns the agents that this one
// supersedes, the latest first. A name is one that agent list shows, or an ID without the part that all share.
func (a *admin) agentNamed(cmd *cobra.Command, name string) (id string, earlier []*adminv1.Agent, _ error) {
	if name == "" || strings.HasPrefix(name, idScheme) {
		return name, nil, nil
	}

	var ids []string
	err := a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		ids, earlier, err = searchAgents(ctx, cmd, conn, name)
		return err
	})
	switch {
	case err != nil || len(ids) == 0:
		return name, nil, err
	case len(ids) > 1:
		return "", nil, ambiguous("agents", name, ids, nil)
	}
	return ids[0], earlier, nil
}

// searchAgents returns the agents with a name, and those that they supersede. It warns if there may be others.
func searchAgents(ctx context.Context, cmd *cobra.Command, conn *grpc.ClientConn,
	given string) (ids []string, earlier []*adminv1.Agent, _ error) {
	agents, err := listForName(ctx, conn, given, shutsOut(cmd))
	ids, settled := matchAgents(agents, given)
	earlier = supersededAgents(agents, given)
	slices.SortFunc(earlier, func(a, b *adminv1.Agent) int { return cmp.Compare(b.Revision, a.Revision) })

	if silent := membersWithNames(agents, given); !settled && len(silent) > 0 {
		unknown, advice := "host names", "If %q is one of those agents, give its ID instead"
		if len(earlier) > 0 {
			unknown = "states"
		}
		if len(ids) > 0 {
			advice = "If one of those agents is also named %q, repeat the command with that agent's ID"
		}
		warn(cmd, fmt.Sprintf("the %s of some agents are unknown, because %s did not answer. "+advice,
			unknown, strings.Join(silent, " and "), given))
		if refusal := refuseIfStrict(cmd, 1); refusal != nil && len(ids) > 0 { // it may be the wrong one
			return nil, nil, refusal
		}
	}
	return ids, earlier, err
}

// shutsOut reports whether a command that takes an agent's name takes access away, so that it must not be delayed.
func shutsOut(cmd *cobra.Command) bool {
	has := func(flag, value string) bool {
		return cmd.Flags().Changed(flag) && cmd.Flag(flag).Value.String() == value
	}
	undoes := has("banned", "true") || has("block", "0s")
	return slices.Contains([]string{"ban", "evict", "create"}, cmd.Name()) && !undoes && !has("dry-run", "true")
}

// A search for a name first gives the other members briefAsk to accept a connection, and longestAsk in all.
const briefAsk, longestAsk = 200 * time.Millisecond, 2 * time.Second

// listForName returns the agents among which to look for a name. Only the member at which an agent is connected knows
// the host name that it reports. A silent member is awaited only if its answer could change the result. An urgent
// command does not even await it then, if the others know an agent of that name to act on.
func listForName(ctx context.Context, conn *grpc.ClientConn, given string, urgent bool) ([]*adminv1.Agent, error) {
	agents, err := allAgents(ctx, conn, false)
	if _, settled := matchAgents(agents, given); err != nil || settled {
		return agents, err
	}
	began := time.Now()
	agents, err = allAgents(callmeta.WithWaitLimit(ctx, briefAsk), conn, true)
	ids, settled := matchAgents(agents, given)
	found := slices.ContainsFunc(agents, func(g *adminv1.Agent) bool { return !g.Banned && slices.Contains(ids, g.Id) })
	left := longestAsk - time.Since(began)
	if err != nil || settled || (urgent && found) || len(membersWithNames(agents, given)) == 0 || left <= 0 {
		return agents, err
	}
	return allAgents(callmeta.WithWaitLimit(ctx, left), conn, true)
}

func allAgents(ctx context.Context, conn grpc.ClientConnInterface, askMembers bool) (all []*adminv1.Agent, _ error) {
	for token, more := "", true; more; more = token != "" {
		res, err := adminv1.NewAdminClient(conn).ListAgents(ctx,
			&adminv1.ListRequest{PageSize: pageSize, PageToken: token, Status: askMembers})
		if err != nil {
			return nil, err
		}
		all, token = append(all, res.Agents...), res.NextPageToken
	}
	return all, nil
}

// membersWithNames returns the members that did not answer, and may know the name of an agent that has none here,
// or be connected to one that has the given name.
func membersWithNames(agents []*adminv1.Agent, given string) (silent []string) {
	for _, g := range agents {
		if g.Name == "" || g.Name == given {
			silent = append(silent, g.SilentMembers...)
		}
	}
	slices.Sort(silent)
	return slices.Compact(silent)
}

// matchAgents returns the agents with a name, and whether no other member can know of a further one.
func matchAgents(agents []*adminv1.Agent, given string) (ids []string, settled bool) {
	earlier := supersededAgents(agents, given)
	for _, g := range agents {
		if (g.Name == given && !slices.Contains(earlier, g)) || ownPart(g.Id) == given {
			ids = append(ids, g.Id)
		}
	}
	if slices.ContainsFunc(ids, func(id string) bool { return ownPart(id) == given }) {
		return ids, true
	}
	return ids, !slices.ContainsFunc(agents, func(g *adminv1.Agent) bool {
		outOfTheWay := g.Banned && len(ids) > 0
		mayBeConnected := slices.Contains(earlier, g) && g.State != "away"
		return (g.Name == "" || mayBeConnected) && !g.Connected && !outOfTheWay
	})
}

// supersededAgents returns the agents with a name that are not known to be connected, and for which a later one has
// attested with the same common name.
func supersededAgents(agents []*adminv1.Agent, name string) []*adminv1.Agent {
	named := slices.DeleteFunc(slices.Clone(agents), func(g *adminv1.Agent) bool { return g.Name != name })
	records := make([]identity.Agent, len(named))
	for i, g := range named {
		records[i] = identity.Agent{ID: g.Id, Revision: g.Revision}
		for _, s := range g.Selectors {
			records[i].Selectors = append(records[i].Selectors, identity.Selector(s))
		}
	}
	superseded := node.Superseded(records)
	return slices.DeleteFunc(named, func(g *adminv1.Agent) bool { return g.Connected || !superseded[g.Id] })
}

// noteSuperseded mentions the records that a change leaves out. A ban and its end cover them.
func noteSuperseded(cmd *cobra.Command, earlier []*adminv1.Agent) {
	if len(earlier) == 0 || earlier[0].Banned || cmd.Name() == "ban" || cmd.Name() == "show" {
		return
	}
	advice := "To see the IDs, run: `countersign agent list`"
	if cmd.Name() == "evict" {
		advice = "If the machine is gone for good, repeat the command for each, or rotations will wait for the " +
			"machine. " + advice
	}
	cli.Messagef(cmd.ErrOrStderr(), "note: this command does not affect %s named %q. %s",
		prose.Count(len(earlier), "earlier agent", "earlier agents"), earlier[0].Name, advice)
}

// otherWaits are the words that --ignore takes for waits that concern no machine.
var otherWaits = []string{"settling", "publishing", "ca.upstream", "oidc.publish", "new-chain"}

// resolveIgnored replaces the names of agents in --ignore. A member's name stays, even if an agent has it too.
func (a *admin) resolveIgnored(cmd *cobra.Command, names []string) error {
	for i, name := range names {
		if name == "" || strings.HasPrefix(name, idScheme) {
			continue
		}
		var st *adminv1.StatusResponse
		err := a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) (err error) {
			st, err = c.Status(ctx, &adminv1.Empty{})
			return err
		})
		named := func(m *adminv1.StatusResponse_MemberStatus) bool { return m.Id == name }
		isMember := slices.ContainsFunc(st.GetMembers(), named)
		if err == nil && !isMember {
			names[i], err = a.resolveAgent(cmd, name)
		}
		if err != nil {
			return err
		}

		if !isMember && names[i] == name && identity.CheckAgentName(name) == nil && !slices.Contains(otherWaits, name) {
			cli.Messagef(cmd.ErrOrStderr(), "note: no member or agent is named %q. If you mean an evicted agent, give "+
				"--ignore its ID. To see what a rotation waits for, run: `countersign bundle status`", name)
		}
	}
	return nil
}

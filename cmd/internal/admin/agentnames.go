package admin

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
)

// allowAgentNames lets every command that takes an agent's ID take its whole name too.
func allowAgentNames(root *cobra.Command, a *admin) {
	for _, verb := range []string{"show", "ban", "evict"} {
		cmd := subcommand(root, "agent "+verb)
		wholeAgentNames(cmd).wrap(cmd, a)
	}
	for _, c := range slices.Concat(subcommand(root, "bundle").Commands(), subcommand(root, "authority").Commands()) {
		if c.Flag("ignore") == nil {
			continue
		}
		run, ignore := c.RunE, c.Flag("ignore").Value.(pflag.SliceValue)
		c.RunE = func(cmd *cobra.Command, args []string) error {
			if err := a.resolveIgnored(cmd, ignore); err != nil {
				return err
			}
			return run(cmd, args)
		}
	}
}

// wholeAgentNames are the names that agent list shows, and the IDs without the part that all share.
func wholeAgentNames(cmd *cobra.Command) nameKind {
	warned := false
	page := func(ctx context.Context, conn *grpc.ClientConn, given, token string) ([]string, string, error) {
		res, err := listForName(ctx, conn, given, token)
		ids, settled := matchAgents(res.GetAgents(), given)
		if silent := membersWithNames(res.GetAgents()); !settled && len(silent) > 0 && !warned {
			warned = true
			warn(cmd, fmt.Sprintf("the host names of some agents are unknown, because %s did not answer: "+
				"if %q is one of those, give the agent's ID", strings.Join(silent, " and "), given))
		}
		return ids, res.GetNextPageToken(), err
	}
	return nameKind{
		plural: "agents", page: page, certain: func(_, _ string) bool { return true },
		whole: func(given string) bool { return strings.HasPrefix(given, idScheme) },
	}
}

// briefAsk is how long a search for a name first waits for the other members.
const briefAsk = 250 * time.Millisecond

// listForName returns one page of the agents, in which to look for a name. Only the member at which an agent is
// connected knows the host name that it reports. A silent member is awaited only if its answer could change the result,
// so that it delays no other ban.
func listForName(ctx context.Context, conn *grpc.ClientConn, given, token string) (*adminv1.ListAgentsResponse, error) {
	list := func(ctx context.Context, askMembers bool) (*adminv1.ListAgentsResponse, error) {
		return adminv1.NewAdminClient(conn).ListAgents(ctx,
			&adminv1.ListRequest{PageSize: pageSize, PageToken: token, Status: askMembers})
	}
	stored, err := list(ctx, false)
	if err != nil {
		return nil, err
	}
	if _, settled := matchAgents(stored.Agents, given); settled {
		return stored, nil
	}
	var full *adminv1.ListAgentsResponse
	failed := make(chan error, 1)
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() { // at the same time as the brief question, so that the two waits do not add up
		var err error
		full, err = list(ctx, true)
		failed <- err
	}()
	if token == "" && stored.NextPageToken == "" { // the member would keep a hurried answer for further pages
		hurried, cancel := context.WithTimeout(ctx, briefAsk)
		defer cancel()
		brief, err := list(hurried, true)
		if _, settled := matchAgents(brief.GetAgents(), given); err == nil && settled {
			return brief, nil
		}
	}
	err = <-failed
	return full, err
}

// membersWithNames returns the members that did not answer, and may know the name of an agent that has none here.
func membersWithNames(agents []*adminv1.Agent) (silent []string) {
	for _, g := range agents {
		if g.Name == "" {
			silent = append(silent, g.SilentMembers...)
		}
	}
	slices.Sort(silent)
	return slices.Compact(silent)
}

// matchAgents returns the agents with a name, and whether no other member can know of a further one.
func matchAgents(agents []*adminv1.Agent, given string) (ids []string, settled bool) {
	for _, g := range agents {
		if g.Name == given || ownPart(g.Id) == given {
			ids = append(ids, g.Id)
		}
	}
	if slices.ContainsFunc(ids, func(id string) bool { return ownPart(id) == given }) {
		return ids, true
	}
	return ids, !slices.ContainsFunc(agents, func(g *adminv1.Agent) bool {
		outOfTheWay := g.Banned && len(ids) > 0
		return g.Name == "" && !g.Connected && !outOfTheWay
	})
}

// resolveIgnored replaces the names of agents in --ignore. A member's name stays, even if an agent has it too.
func (a *admin) resolveIgnored(cmd *cobra.Command, ignore pflag.SliceValue) error {
	k, names := wholeAgentNames(cmd), slices.Clone(ignore.GetSlice())
	for i, name := range names {
		if name == "" || k.whole(name) {
			continue
		}
		var ids []string
		var st *adminv1.StatusResponse
		err := a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) (err error) {
			st, err = c.Status(ctx, &adminv1.Empty{})
			return err
		})
		named := func(m *adminv1.StatusResponse_MemberStatus) bool { return m.Id == name }
		if err == nil && !slices.ContainsFunc(st.Members, named) {
			ids, err = k.find(cmd, a, name)
		}
		switch {
		case err != nil:
			return err
		case len(ids) > 1:
			return k.ambiguous(name, ids, nil)
		case len(ids) == 1:
			cli.Linef(cmd.ErrOrStderr(), "%s stands for %s", name, ids[0])
			names[i] = ids[0]
		}
	}
	return ignore.Replace(names)
}

package admin

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/words"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
)

const unknownAgent = "--id matches no registered agent. To see the names and IDs, omit --id. To list the evictions, " +
	"run: `countersign audit query --action admin.evict_agent,agent.forget`"

func agentCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{Use: "agent", Short: "List, evict and ban node agents"}
	a.flags(cmd)
	banned := false
	list := a.declare(&cobra.Command{
		Use: "list", Short: "List the attested agents", Args: cobra.NoArgs, Example: "  countersign agent list",
		Long: `List the attested agents. An agent's state is connected, away (disconnected) or banned. It is unknown if the agent may
be connected to a member that does not answer within two seconds. The members know since when an agent is away for one
day, unless one of them restarts.

The name comes from the agent's join token, node, certificate or instance, or else is the host name that it reports.
The address is where it is connected from, or last attested from. Neither need be unique.
The other commands take a name in place of the ID, unless several agents have it.`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				all := &adminv1.ListAgentsResponse{}
				for page := (&adminv1.ListRequest{PageSize: 1000, Status: true}); ; page.PageToken = all.NextPageToken {
					res, err := client.Call(ctx, a.oneCall, adminv1.NewAdminClient(conn).ListAgents, page)
					if err != nil {
						return err
					}
					all.Agents, all.NextPageToken = append(all.Agents, res.Agents...), res.NextPageToken
					if all.NextPageToken == "" {
						break
					}
				}
				warnOfUnknownState(cmd, all.Agents...)
				return a.out.Print(cmd.OutOrStdout(), all, func() cli.Table { return agentTable(all.Agents...) })
			})
		},
	}, behaviour{filters: &filters{bySelector: true, unknown: unknownAgent}})
	show := a.declare(&cobra.Command{
		Use: "show SPIFFE-ID", Short: "Show one agent", Args: cobra.ExactArgs(1),
		Example: "  countersign agent show spiffe://example.org/countersign/agent/kube/prod/node-7 -o yaml\n" +
			"  countersign agent show kube/prod/node-7",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) error {
				res, err := c.GetAgent(ctx, &adminv1.NameRequest{Name: args[0]})
				if err != nil {
					return err
				}
				warnOfUnknownState(cmd, res)
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return describeAgent(res) })
			})
		},
	}, behaviour{argument: cli.AsID, agentName: true, shortNames: agentNames()})
	ban := a.declare(&cobra.Command{
		Use: "ban SPIFFE-ID", Short: "Ban an agent, so that it cannot attest again", Args: cobra.ExactArgs(1),
		Long: `Ban an agent, so that it cannot attest again. The ban also covers other agents of the same machine: those on the same
Kubernetes node, and those whose certificates have the same common name. A warning lists them. Use --dry-run to see
them first.

The ban also revokes the unused join tokens that have the agent's name or Kubernetes node. A warning lists the unused
tokens without a name, which stay valid.

The command then waits a few seconds for every member to have the ban. A warning names each member that may still serve
the machine. The exit code is 0 all the same, because the ban is stored.

Using a new join token admits the machine again. To lift the ban, run:

  countersign agent evict --banned ID`,
		Example: "  countersign agent ban spiffe://example.org/countersign/agent/kube/prod/node-7",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.change(cmd, func(ctx context.Context, conn *client.Reporting) (outcome, error) {
				c := adminv1.NewAdminClient(conn)
				out, err := nothingReturned(c.BanAgent(ctx, &adminv1.NameRequest{Name: args[0]}))
				if err == nil {
					*out.warnings = append(awaitBan(ctx, c), laterAgents(ctx, conn, args[0])...)
				}
				return out, err
			})
		},
	}, behaviour{
		argument: cli.AsID, agentName: true, dryRun: true, addToPreview: a.addLaterAgents, strict: true,
		done: "Banned agent NAME",
	})
	evict := a.declare(&cobra.Command{
		Use: "evict SPIFFE-ID...", Short: "Evict agents: each must attest again, or get a new join token",
		Args:        cobra.MinimumNArgs(1),
		Annotations: map[string]string{cli.Warns: "true"},
		Aliases:     []string{"delete"},
		Long: `Delete an agent's record, so that it must attest again. A banned agent stays banned unless you give --banned.
If you give several agents, the command checks all of them before it evicts any.

An agent that joined with a token needs a new one, because its registered key is deleted too. To rebuild or relabel a
machine, use "countersign token create --replace" instead, which keeps the workloads running.`,
		Example: "  countersign agent evict spiffe://example.org/countersign/agent/join/1f3a --dry-run\n" +
			"  countersign agent evict spiffe://example.org/countersign/agent/join/1f3a\n" +
			"  countersign agent evict web-1 web-2 web-3",
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 1 {
				return a.evictSeveral(cmd, args, banned)
			}
			return a.change(cmd, func(ctx context.Context, conn *client.Reporting) (outcome, error) {
				req := &adminv1.NameRequest{Name: args[0], Banned: banned}
				return nothingReturned(adminv1.NewAdminClient(conn).EvictAgent(ctx, req))
			})
		},
	}, behaviour{agentName: true, dryRun: true, strict: true, done: "Evicted agent NAME"})
	evict.Flags().BoolVar(&banned, "banned", false,
		"evict a banned agent too, which lifts the ban for all agents of its machine")
	show.ValidArgsFunction, ban.ValidArgsFunction = a.completeAgents, a.completeAgents
	evict.ValidArgsFunction = func(cmd *cobra.Command, _ []string, typed string) ([]string, cobra.ShellCompDirective) {
		return a.completeAgents(cmd, nil, typed)
	}
	cmd.AddCommand(list, show, ban, evict)
	return cmd
}

// warnOfUnknownState says why the state of any of the agents is unknown.
func warnOfUnknownState(cmd *cobra.Command, agents ...*adminv1.Agent) {
	if i := slices.IndexFunc(agents, func(g *adminv1.Agent) bool { return g.State == "unknown" }); i >= 0 {
		cli.Messagef(cmd.ErrOrStderr(), "warning: member %s did not answer, so agents connected to it have the state "+
			"unknown. To check the members, run: `countersign cluster status`",
			strings.Join(agents[i].SilentMembers, ", "))
	}
}

func describeAgent(g *adminv1.Agent) cli.Table {
	return cli.Describe(g.Id, g, cli.Words{
		"id":          slices.Concat(cli.Row("ID", g.Id), cli.Row("name", g.Name)),
		"name":        nil,
		"lasting_key": cli.Row("persistent key", g.LastingKey),
	})
}

func agentTable(agents ...*adminv1.Agent) cli.Table {
	t := cli.Table{Wide: 5, Header: []string{
		"ID", "NAME", "ADDRESS", "KIND", "NODE", "ATTESTED", "STATE", "WORKLOADS",
		"HAS REVISION", "MEMBER", "VERSION", "HAS BUNDLE", "SELECTORS",
	}}
	for _, g := range agents {
		workloads, acked, bundle := "-", "-", "-"
		if g.Connected {
			bundle = fmt.Sprint(g.AckedBundleSequence)
		}
		if g.Version != "" || g.AckedRevision > 0 {
			workloads, acked = fmt.Sprint(g.Workloads), fmt.Sprint(g.AckedRevision)
		}
		state := g.State
		if g.DisconnectedAt != nil {
			state += " since " + timeCell(g.DisconnectedAt)
		}
		t.Rows = append(t.Rows, []string{
			g.Id, orDash(g.Name), orDash(g.Address), g.Kind, orDash(words.AgentNode(g)), timeCell(g.AttestedAt),
			state, workloads, acked,
			orDash(strings.Join(g.Members, " ")), orDash(g.Version), bundle, orDash(strings.Join(g.Selectors, " ")),
		})
	}
	return t
}

package main

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/words"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/operate"
	"countersign.io/countersign/identity"
)

func tokenCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{Use: "token", Short: "Make one-time tokens by which members and agents join"}
	a.flags(cmd)
	var server, agent bool
	var node string
	var ttl time.Duration
	create := &cobra.Command{
		Use:   "create --server | --agent",
		Short: "Print a token: addresses, the CA's pin and a one-time secret",
		Example: `  countersign token create --server > /run/join          # for a new member: join_token_file: /run/join
  countersign token create --agent --kube-node prod/node-7  # the agent there may speak for that node's pods
  countersign token create --agent --ttl 1h`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if server == agent {
				return fmt.Errorf("%w: say --server or --agent", identity.ErrInvalid)
			}
			req := &adminv1.CreateTokenRequest{Purpose: identity.JoinAgent, Ttl: durationpb.New(ttl)}
			if server {
				req.Purpose = identity.JoinServer
			}
			if node != "" {
				cluster, name, ok := strings.Cut(node, "/")
				if !ok || server {
					return fmt.Errorf("%w: --kube-node %q: want CLUSTER/NODE, with --agent", identity.ErrInvalid, node)
				}
				req.KubeCluster, req.KubeNode = cluster, name
			}
			return a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) error {
				res, err := c.CreateToken(ctx, req)
				if err != nil {
					return err
				}
				// The bare token, so that it can be piped into a file.
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table {
					return cli.Table{Rows: [][]string{{res.Token}}}
				})
			})
		},
	}
	create.Flags().BoolVar(&server, "server", false, "the token admits a member of the CA cluster")
	create.Flags().BoolVar(&agent, "agent", false, "the token admits a node agent")
	create.Flags().StringVar(&node, "kube-node", "",
		"CLUSTER/NODE: you vouch that the agent runs on this Kubernetes node")
	create.Flags().DurationVar(&ttl, "ttl", 10*time.Minute, "how long the token can be used (at the most 24h)")
	cmd.AddCommand(create)
	return cmd
}

func agentCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{Use: "agent", Short: "See and judge node agents"}
	a.flags(cmd)
	var dryBan, dryEvict *bool
	banned := false
	list := &cobra.Command{
		Use: "list", Short: "List the attested agents", Args: cobra.NoArgs, Example: "  countersign agent list",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) error {
				all := &adminv1.ListAgentsResponse{}
				for page := (&adminv1.ListRequest{}); ; page.PageToken = all.NextPageToken {
					res, err := c.ListAgents(ctx, page)
					if err != nil {
						return err
					}
					all.Agents, all.NextPageToken = append(all.Agents, res.Agents...), res.NextPageToken
					if all.NextPageToken == "" {
						break
					}
				}
				return a.out.Print(cmd.OutOrStdout(), all, func() cli.Table { return agentTable(all.Agents...) })
			})
		},
	}
	show := &cobra.Command{
		Use: "show SPIFFE-ID", Short: "Show one agent", Args: cobra.ExactArgs(1),
		Example: "  countersign agent show spiffe://example.org/countersign/agent/kube/prod/node-7 -o yaml",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) error {
				res, err := c.GetAgent(ctx, &adminv1.NameRequest{Name: args[0]})
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return agentTable(res) })
			})
		},
	}
	ban := &cobra.Command{
		Use: "ban SPIFFE-ID", Short: "Shut an agent out for good: it cannot attest again", Args: cobra.ExactArgs(1),
		Long: `Shut an agent out for good: it cannot attest again. So are the others of its machine: those of the same Kubernetes node, and those whose
certificates have the same common name. The command names them before it is done; --dry-run only names them. A join token that is used later lets
the machine in again, and countersign agent evict --banned ends the ban.`,
		Example: "  countersign agent ban spiffe://example.org/countersign/agent/kube/prod/node-7",
		RunE: func(cmd *cobra.Command, args []string) error {
			if !*dryBan {
				a.printAlsoBanned(cmd, args[0])
			}
			return a.changeByName(cmd, *dryBan, args[0],
				func(ctx context.Context, c adminv1.AdminClient, r *adminv1.NameRequest) error {
					_, err := c.BanAgent(ctx, r)
					return err
				}, func(
					ctx context.Context, c adminv1.PreviewClient, r *adminv1.NameRequest,
				) (*adminv1.PreviewResponse, error) {
					return c.BanAgent(ctx, r)
				})
		},
	}
	dryBan = dryRun(ban)
	evict := &cobra.Command{
		Use: "evict SPIFFE-ID", Short: "Forget an agent: it must attest again", Args: cobra.ExactArgs(1),
		Long: `Forget an agent: it must attest again. One that joined by a token needs a new one for that, since its lasting key goes with the record: write
the output of countersign token create --agent to the file that join_token_file names on its node. A banned agent stays banned without --banned.`,
		Example: "  countersign agent evict spiffe://example.org/countersign/agent/join/1f3a",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.changeByName(cmd, *dryEvict, args[0],
				func(ctx context.Context, c adminv1.AdminClient, r *adminv1.NameRequest) error {
					r.Banned = banned
					_, err := c.EvictAgent(ctx, r)
					return err
				}, func(
					ctx context.Context, c adminv1.PreviewClient, r *adminv1.NameRequest,
				) (*adminv1.PreviewResponse, error) {
					r.Banned = banned
					return c.EvictAgent(ctx, r)
				})
		},
	}
	dryEvict = dryRun(evict)
	evict.Flags().BoolVar(&banned, "banned", false, "a banned agent too: its ban ends, for all of the machine")
	for _, c := range []*cobra.Command{show, ban, evict} {
		c.ValidArgsFunction = a.completeAgents
	}
	cmd.AddCommand(list, show, ban, evict)
	return cmd
}

// printAlsoBanned names the other agents that a ban will shut out. The ban proceeds even if the preview fails.
func (a *admin) printAlsoBanned(cmd *cobra.Command, id string) {
	_ = a.connectFor(cmd, 3*time.Second, func(ctx context.Context, conn *grpc.ClientConn) error {
		res, err := adminv1.NewPreviewClient(conn).BanAgent(ctx, &adminv1.NameRequest{Name: id})
		for _, e := range res.GetEffects() {
			if who, why, ok := strings.Cut(e, " would be shut out too: "); ok {
				fmt.Fprintf(cmd.ErrOrStderr(), "%s is shut out too: %s\n", who, why)
			}
		}
		return err
	})
}

func agentTable(agents ...*adminv1.Agent) cli.Table {
	t := cli.Table{Header: []string{"ID", "KIND", "NODE", "ATTESTED", "STATE", "WORKLOADS", "ACKED"}}
	for _, g := range agents {
		t.Rows = append(t.Rows, []string{
			g.Id, g.Kind, orDash(words.AgentNode(g)), timeCell(g.AttestedAt), words.AgentState(g),
			strconv.Itoa(int(g.Workloads)), strconv.FormatUint(g.AckedRevision, 10),
		})
	}
	return t
}

func timeCell(t *timestamppb.Timestamp) string { return operate.TimeCell(t) }

func orDash(s string) string { return operate.OrDash(s) }

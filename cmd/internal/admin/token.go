package admin

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task/idle"
	"countersign.io/countersign/internal/text/prose"
)

func tokenCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{Use: "token", Short: "Manage the one-time tokens by which members and agents join"}
	a.flags(cmd)
	var server, agent bool
	var node, file, name, replace string
	var labels []string
	var ttl time.Duration
	create := a.declare(&cobra.Command{
		Use:   "create --server | --agent | --replace NAME",
		Short: "Create a one-time join token for a member or an agent",
		Long: `Create a one-time token with which one member or agent joins. The setting join_token_file names the file
that holds it, which only its owner may read. With join_token_file: /dev/stdin, the member or agent reads the token
from standard input.

Each --label gives the agent the selector agent:label:KEY:VALUE. A label is not enough for an admin, a downstream
cluster or a guarded ID.

--replace is for a machine that you rebuild or relabel. It takes the name or the address of a member, or the name or the
ID of an agent. Add --server or --agent if a member and an agent share the name, and in scripts.

A member is removed from the cluster at once, and the command fails if that member still answers. With --server, it is
no error if the member was already removed and all others answer.

An agent is evicted when the token is used, and the command fails if that agent is banned or blocked. The token gets the
agent's name, labels and Kubernetes node, unless you give others. If you give one label, give all of them.`,
		Example: `  countersign token create --server --write join            # for a new member: carry it to its join_token_file
  countersign token create --agent --kube-node prod/node-7  # the agent there may get SVIDs for that node's pods
  countersign token create --agent --name web-1 --label role=web --ttl 1h
  countersign token create --replace web-1                  # for the rebuilt machine`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if (server && agent) || (!server && !agent && replace == "") {
				return fmt.Errorf("%w: exactly one of --server (for a member) and --agent is required",
					identity.ErrInvalid)
			}
			req := &adminv1.CreateTokenRequest{Ttl: durationpb.New(ttl), Name: name, Replace: replace}
			var err error
			if req.Labels, err = parseLabels(labels); err != nil {
				return err
			}
			if server {
				req.Purpose = identity.JoinServer
			} else if agent {
				req.Purpose = identity.JoinAgent
			}
			if node != "" {
				cluster, name, ok := strings.Cut(node, "/")
				if !ok || server {
					return fmt.Errorf("%w: cannot use --kube-node %q. The flag must have the form CLUSTER/NODE, and "+
						"requires --agent",
						identity.ErrInvalid, node)
				}
				req.KubeCluster, req.KubeNode = cluster, name
			}
			if file == "-" {
				file = ""
			}
			if file != "" {
				if err := checkTokenFile(file); err != nil {
					return err
				}
			}
			return a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) error {
				res, err := c.CreateToken(ctx, req)
				if err != nil {
					return err
				}
				if replace != "" && res.Purpose == "" {
					return fmt.Errorf("%w: nothing was replaced, because the member's release does not have "+
						"--replace. Upgrade the members first", identity.ErrPrecondition)
				}
				for _, note := range res.Notes {
					cli.Messagef(cmd.ErrOrStderr(), "note: %s", note)
				}
				created := fmt.Sprintf("Created %s, valid for %s",
					strings.TrimSpace("join token "+cmp.Or(name, res.Id)),
					prose.Duration(time.Until(res.ExpiresAt.AsTime())))
				a.confirm("%s", created)
				if file != "" {
					if err := durable.WriteFile(file, []byte(res.Token+"\n"), 0o600); err != nil {
						return err
					}
					res.Token = ""
					a.confirm("%s, and wrote it to %s", created, file)
					return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table {
						return cli.Table{Names: []string{"wrote the token to " + file}} // -o name is stable
					})
				}
				closeToOthers(cmd.OutOrStdout())
				// The bare token, so that it can be piped into a file.
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table {
					return cli.Table{Rows: [][]string{{res.Token}}}
				})
			})
		},
	}, behaviour{dryRun: true})
	create.Flags().BoolVar(&server, "server", false, "the token admits a member of the CA cluster")
	create.Flags().BoolVar(&agent, "agent", false, "the token admits a node agent")
	create.Flags().StringVar(&node, "kube-node", "",
		"CLUSTER/NODE: the Kubernetes node that the agent runs on; it can then get SVIDs for that node's pods")
	create.Flags().DurationVar(&ttl, "ttl", 10*time.Minute, "how long the token can be used (at most 24h)")
	create.Flags().StringVar(&file, "write", "", "write the token to this file (mode 0600) instead of printing it")
	create.Flags().StringVar(&name, "name", "", "a name for the token and its agent, such as the machine's")
	create.Flags().StringVar(&replace, "replace", "", "`NAME` of the dead member or the agent that the token replaces")
	create.Flags().StringArrayVar(&labels, "label", nil,
		"`KEY=VALUE` that entries can select as agent:label:KEY:VALUE (repeatable)")
	list, revoke := a.tokenList(), a.tokenRevoke()
	cmd.AddCommand(cli.BareValue(create), list, revoke, a.showFromList(list,
		recordKind{noun: "join token", example: "token show web-1", complete: revoke.ValidArgsFunction}))
	return cmd
}

func parseLabels(flags []string) (map[string]string, error) {
	labels := map[string]string{}
	for _, flag := range flags {
		key, value, ok := strings.Cut(flag, "=")
		if !ok || strings.Contains(value, "=") {
			return nil, fmt.Errorf("%w: --label %q must be one KEY=VALUE, such as role=web. Repeat the flag for more "+
				"labels",
				identity.ErrInvalid, flag)
		}
		if old, twice := labels[key]; twice && old != value {
			return nil, fmt.Errorf("%w: --label %s is given twice, with different values", identity.ErrInvalid, key)
		}
		labels[key] = value
	}
	return labels, nil
}

func listTokens(ctx context.Context, conn *grpc.ClientConn) (*adminv1.ListJoinTokensResponse, error) {
	all := &adminv1.ListJoinTokensResponse{}
	for {
		res, err := adminv1.NewJoinTokensClient(conn).ListJoinTokens(ctx,
			&adminv1.ListJoinTokensRequest{PageToken: all.NextPageToken})
		if err != nil {
			return nil, err
		}
		idle.Progress(ctx)
		all.Tokens, all.NextPageToken = append(all.Tokens, res.Tokens...), res.NextPageToken
		if all.NextPageToken == "" {
			return all, nil
		}
	}
}

func (a *admin) tokenList() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "list", Short: "List the join tokens, without their secrets", Args: cobra.NoArgs,
		Long: `List the join tokens. A token is unused, used, revoked or expired. It is listed until a day after its
expiry.`,
		Example: "  countersign token list -o wide",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.download(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				res, err := listTokens(ctx, conn)
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return tokenTable(res.Tokens...) })
			})
		},
	}, behaviour{filters: &filters{}})
}

func (a *admin) tokenRevoke() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "revoke ID | NAME", Short: "Revoke an unused join token", Args: cobra.ExactArgs(1),
		Aliases: []string{"delete"},
		Long: `Revoke an unused join token. Give its ID from countersign token list, or its name. If the token was already
used, the command fails and names the agent that it admitted.`,
		Example: "  countersign token revoke web-1",
		ValidArgsFunction: func(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
			return a.completeBy(cmd, args, func(ctx context.Context, conn *grpc.ClientConn) (ids []string, err error) {
				res, err := listTokens(ctx, conn)
				for _, j := range res.GetTokens() {
					if j.State == "unused" {
						ids = append(ids, j.Id+"\t"+j.Name)
					}
				}
				return ids, err
			})
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			if strings.Contains(args[0], "cs1.ey") { // a machine may be named cs1.example.org
				return fmt.Errorf("%w: expected the token's ID or name, but got the secret token itself. To find the "+
					"ID, run: `countersign token list`",
					identity.ErrInvalid)
			}
			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				res, err := adminv1.NewJoinTokensClient(conn).RevokeJoinToken(ctx,
					&adminv1.RevokeJoinTokenRequest{Name: args[0]})
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return tokenTable(res) })
			})
		},
	}, behaviour{argument: cli.AsID, dryRun: true, done: "Revoked join token NAME"})
}

func tokenTable(tokens ...*adminv1.JoinToken) cli.Table {
	t := cli.Table{Wide: 2, Header: []string{"ID", "NAME", "ADMITS", "STATE", "EXPIRES", "LABELS", "NODE", "AGENT"}}
	for _, j := range tokens {
		var labels []string
		for _, key := range slices.Sorted(maps.Keys(j.Labels)) {
			labels = append(labels, key+"="+j.Labels[key])
		}
		t.Rows = append(t.Rows, []string{
			j.Id, orDash(j.Name), j.Purpose, j.State, timeCell(j.ExpiresAt), orDash(strings.Join(labels, " ")),
			orDash(strings.Trim(j.KubeCluster+"/"+j.KubeNode, "/")), orDash(j.Agent),
		})
	}
	t.Describe = func(i int) cli.Table { return cli.Describe(tokens[i].Id, tokens[i], nil) }
	return t
}

// checkTokenFile finds the common faults of --write before a token is made. The file is replaced by a rename, which
// would also replace a device or a link.
func checkTokenFile(path string) error {
	if info, err := os.Lstat(path); err == nil && !info.Mode().IsRegular() {
		return fmt.Errorf("%w: --write %s is not a regular file. Give another path, or omit --write to print the token",
			identity.ErrInvalid, path)
	}
	if info, err := os.Stat(filepath.Dir(path)); err != nil || !info.IsDir() {
		return fmt.Errorf("%w: --write %s: cannot find the directory %s. Create it first",
			identity.ErrInvalid, path, filepath.Dir(path))
	}
	return nil
}

// closeToOthers gives mode 0600 to the empty file that a shell has made for "> FILE". Members and agents refuse a token
// that others can read, so they report a failure here.
func closeToOthers(out io.Writer) {
	if f, ok := out.(*os.File); ok {
		if info, err := f.Stat(); err == nil && info.Mode().IsRegular() && info.Size() == 0 {
			_ = f.Chmod(0o600)
		}
	}
}

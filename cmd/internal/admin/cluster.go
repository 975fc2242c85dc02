package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
)

func clusterCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{Use: "cluster", Short: "Manage the members of the CA cluster"}
	a.flags(cmd)
	members := a.declare(&cobra.Command{
		Use: "members", Short: "List the members, as seen by the member that you ask", Args: cobra.NoArgs,
		Aliases: []string{"list"},
		Example: "  countersign cluster members",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) error {
				res, err := c.Status(ctx, &adminv1.Empty{})
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res.Members, func() cli.Table {
					t := cli.Table{Header: []string{"NAME", "ADDRESS", "ROLE"}}
					t.Describe = func(i int) cli.Table { return describeMember(res.Members[i]) }
					for _, m := range res.Members {
						t.Rows = append(t.Rows, []string{m.Id, m.Address, role(m.Voter, m.Leader)})
					}
					return t
				})
			})
		},
	}, behaviour{filters: &filters{}})
	remove := a.declare(&cobra.Command{
		Use: "remove NAME", Short: "Remove a member permanently", Args: cobra.ExactArgs(1),
		ValidArgsFunction: a.completeMembers,
		Annotations:       map[string]string{cli.Warns: "true"},
		Aliases:           []string{"delete"},
		Long: `Remove a member permanently. To rejoin, a machine needs an empty data_dir and a new join token, and a pod
needs a restart. The command fails if fewer than a majority of the remaining members would be up.

Anyone with the removed member's disk and seal key can still decrypt the CA's keys:
see docs/operate/cluster.md.`,
		Example: "  countersign cluster remove ca-3 --dry-run\n  countersign cluster remove ca-3",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) error {
				_, err := c.RemoveMember(ctx, &adminv1.NameRequest{Name: args[0]})
				return err
			})
		},
	}, behaviour{
		dryRun: true,
		done: "Removed member NAME from the cluster. On a machine, stop that member, and empty its data_dir. " +
			"On Kubernetes, its pod joins again when it restarts, unless you lower members.replicas",
	})
	transfer := &cobra.Command{
		Use: "transfer-leader [NAME]", Short: "Transfer leadership to another member", Args: cobra.MaximumNArgs(1),
		ValidArgsFunction: a.completeMembers,
		Long: `Transfer leadership to the named member, or to the most up-to-date one. A leader does this automatically when you
stop it.`,
		Example: "  countersign cluster transfer-leader\n  countersign cluster transfer-leader ca-2",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) error {
				a.confirm("Transferred leadership to %s", cmp.Or(strings.Join(args, ""), "another member"))
				_, err := c.TransferLeader(ctx, &adminv1.NameRequest{Name: strings.Join(args, "")})
				return err
			})
		},
	}
	cmd.AddCommand(clusterStatusCommand(a), members, remove, transfer, finishUpgradeCommand(a), confirmTimeCommand(a),
		recoverCommand(a),
		a.showFromList(members, recordKind{noun: "member", example: "cluster show ca-2", complete: a.completeMembers}))
	return cmd
}

func clusterStatusCommand(a *admin) *cobra.Command {
	var wait time.Duration
	cmd := &cobra.Command{
		Use: "status", Short: "Show the health of every member", Args: cobra.NoArgs,
		Long: `Show the health of every member, and any problems that need attention. The command also works without a leader, and
then reports that there is none.

The exit code is 0 if the cluster is healthy, 1 if there is a problem, and 5 if no member answers.`,
		Example: "  countersign cluster status\n  countersign cluster status --wait 2m\n" +
			"  countersign cluster status -o json | jq '.members[] | select(.healthy | not)'",
		RunE: func(cmd *cobra.Command, _ []string) error {
			var last *adminv1.ClusterStatusResponse
			defer cmd.SetContext(cmd.Context())
			problem := cli.Wait(cmd.Context(), cmd.ErrOrStderr(), wait, func(ctx context.Context) error {
				cmd.SetContext(ctx)
				return a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) error {
					res, err := c.ClusterStatus(ctx, &adminv1.Empty{})
					if err != nil {
						return err
					}
					last = res
					return clusterHealth(res)
				})
			})
			if last == nil || cli.ExitCode(problem) > cli.ExitFailure { // an earlier answer would be out of date
				return problem
			}

			err := a.out.Print(cmd.OutOrStdout(), last, func() cli.Table { return clusterTable(last) })
			if err == nil && !a.out.JSON() {
				err = a.out.Print(cmd.OutOrStdout(), last, func() cli.Table { return memberTable(last) })
			}
			return cmp.Or(err, problem)
		},
	}
	cmd.Flags().DurationVar(&wait, "wait", 0, "how long to wait for the cluster to become healthy, such as 2m")
	return cmd
}

func finishUpgradeCommand(a *admin) *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "finish-upgrade", Short: "Turn on the new release's features, which rules out a rollback",
		Args: cobra.NoArgs,
		Long: `Raise the cluster's feature level to that of the members' release, which turns on its new features.
This cannot be undone, because the earlier release can no longer open the members' data. The command fails while a
member is down or runs an older release.

Without this command, the level rises seven days after the last member's upgrade, unless a member has
cluster.hold_level. If you keep that setting, it holds the next upgrade too.`,
		Example: "  countersign cluster finish-upgrade --dry-run\n  countersign cluster finish-upgrade",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				res, err := adminv1.NewUpgradesClient(conn).FinishUpgrade(ctx, &adminv1.FinishUpgradeRequest{})
				if err != nil {
					return err
				}
				a.confirm("Raised the cluster's feature level from %d to %d. Older releases can no longer "+
					"join", res.PreviousLevel, res.Level)
				if res.PreviousLevel == res.Level {
					a.confirm("The cluster is already at feature level %d", res.Level)
				}
				return a.printIfJSON(cmd, res)
			})
		},
	}, behaviour{dryRun: true})
}

func confirmTimeCommand(a *admin) *cobra.Command {
	return &cobra.Command{
		Use: "confirm-time DATE", Short: "Confirm today's date to a single member that distrusts its clock",
		Args: cobra.ExactArgs(1),
		Long: `Confirm today's date to a single member that distrusts its clock. Take DATE from a source other than the member's
machine, whose clock may be wrong.

Members compare their clocks before steps that depend only on the time, such as removing an expired authority. A single
member cannot do that, so it suspends those steps after a clock jump or several days of downtime, and
"countersign status" reports it. This command resumes them if the member's clock matches DATE. If it does not, correct
the clock first.`,
		Example: "  countersign cluster confirm-time 2026-11-23",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				res, err := adminv1.NewTimekeepingClient(conn).ConfirmTime(ctx,
					&adminv1.ConfirmTimeRequest{Date: args[0]})
				if err != nil {
					return err
				}
				a.confirm("Confirmed the date. The member trusts its clock, which shows %s", timeCell(res.Now))
				return nil
			})
		},
	}
}

func describeMember(m *adminv1.StatusResponse_MemberStatus) cli.Table {
	return cli.Describe(m.Id, m, cli.Words{
		"id":     cli.Row("name", m.Id),
		"leader": cli.Row("role", role(m.Voter, m.Leader)),
	})
}

func role(voter, leader bool) string {
	switch {
	case leader:
		return "leader"
	case voter:
		return "follower"
	}
	return "non-voter"
}

// clusterHealth returns an error if the cluster needs attention, so that scripts see it in the exit code.
func clusterHealth(s *adminv1.ClusterStatusResponse) error {
	if s.Healthy {
		return nil
	}
	var why []string
	if s.LeaderId == "" {
		why = append(why, "this member cannot reach a leader, so it cannot make changes until it is connected to a "+
			"majority of the members")
	}
	for _, m := range s.Members {
		if !m.Healthy {
			why = append(why, m.Id+": "+m.UnhealthyBecause)
		}
	}
	return errors.New("the cluster is unhealthy: " + oneLine(strings.Join(why, "; ")))
}

func clusterTable(s *adminv1.ClusterStatusResponse) cli.Table {
	healthy := "yes"
	if !s.Healthy {
		healthy = "no"
	}
	t := cli.Table{Labels: true, Advice: []string{"upgrade held by"}, Rows: [][]string{
		{"trust domain", s.TrustDomain}, {"leader", orDash(s.LeaderId)}, {"healthy", healthy},
		{"member failures tolerated", strconv.Itoa(int(s.FailureTolerance))},
		{"feature level", strconv.Itoa(int(s.Level))},
	}}
	if s.LevelRisesAt != nil {
		t.Rows = append(t.Rows, []string{"rollback possible until", timeCell(s.LevelRisesAt)})
	}
	var holders []string
	for _, m := range s.Members {
		if m.HoldsLevel && m.Level > s.Level {
			holders = append(holders, m.Id)
		}
	}
	if len(holders) > 0 {
		t.Rows = append(t.Rows,
			[]string{"upgrade held by",
				strings.Join(holders, ", ") + ". To finish the upgrade, which rules out a rollback, " +
					"run: `countersign cluster finish-upgrade`"})
	}
	return t
}

func memberTable(s *adminv1.ClusterStatusResponse) cli.Table {
	t := cli.Table{
		Header: []string{
			"NAME", "ADDRESS", "ROLE", "HEALTHY", "ISSUING", "CHANGES APPLIED", "BEHIND BY", "VERSION", "LEVEL",
			"DISK FREE", "UP",
		},
	}
	yes := map[bool]string{true: "yes", false: "no"}
	for _, m := range s.Members {
		row := []string{
			m.Id, m.Address, role(m.Voter, m.Leader), yes[m.Healthy], yes[m.Issuing],
			strconv.FormatUint(m.AppliedIndex, 10), strconv.FormatUint(m.Lag, 10), orDash(m.Version), "-", "-", "-",
		}
		if m.Level > 0 {
			row[8] = strconv.Itoa(int(m.Level))
		} else { // the member did not answer
			row[4], row[5], row[6] = "-", "-", "-"
		}
		if m.DiskTotal > 0 {
			row[9] = fmt.Sprintf("%s (%d%%)", humanize.IBytes(m.DiskFree), m.DiskFree*100/m.DiskTotal)
		}
		if m.StartedAt != nil {
			row[10] = time.Since(m.StartedAt.AsTime()).Round(time.Second).String()
		}
		t.Rows = append(t.Rows, row)
	}
	return t
}

package admin

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/anchor"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/parse/textfile"
)

// maxAnchorBytes is room for the roots of a rotation every hour for ten years.
const maxAnchorBytes = 128 << 20

var errNoAnchors = errors.New("the member runs an older version, which keeps neither earlier roots nor heads: " +
	"use countersign bundle show --format pem")

func (a *admin) auditAnchors() *cobra.Command {
	return &cobra.Command{
		Use: "anchors", Short: "Print the cluster's roots and the heads of its logs, for a check without a member",
		Long: `Anchors prints, as JSON, every root that the cluster has had, the keys that were compromised, and the heads that the members
have recorded of their audit logs. It holds no secret. Keep it where the members' machines cannot change it, and give it to
"countersign audit verify --anchors". Export it before you copy a log, or the copy may end before its head.`,
		Example: "  countersign audit anchors > anchors.json", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			set, err := a.fetchAnchors(cmd)
			if err != nil {
				return err
			}
			raw, err := json.Marshal(set)
			if err == nil {
				_, err = fmt.Fprintln(cmd.OutOrStdout(), cli.HarmlessJSON(raw))
			}
			return err
		},
	}
}

func (a *admin) fetchAnchors(cmd *cobra.Command) (*anchor.Set, error) {
	var res *adminv1.AnchorSet
	err := a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		res, err = adminv1.NewAnchorsClient(conn).GetAnchors(ctx, &adminv1.Empty{},
			grpc.MaxCallRecvMsgSize(maxAnchorBytes))
		if status.Code(err) == codes.Unimplemented {
			return nil
		}
		return err
	})
	if err != nil {
		return nil, err
	} else if res == nil {
		return nil, errNoAnchors
	}
	set, err := anchor.Parse([]byte(res.Json))
	if err != nil {
		return nil, fmt.Errorf("reading the member's answer: %v", err)
	}
	return set, nil
}

func readAnchors(path string) (*anchor.Set, error) {
	raw, err := input.ReadFile(path, maxAnchorBytes)
	if err != nil {
		return nil, fmt.Errorf("reading --anchors: %w", err)
	}
	if raw, err = textfile.Decode(raw); err != nil {
		return nil, fmt.Errorf("%w: --anchors %s: %v", identity.ErrInvalid, path, err)
	}
	set, err := anchor.Parse(raw)
	if err != nil {
		return nil, fmt.Errorf("--anchors %s: %w", path, err)
	}
	return set, nil
}

func (a *admin) auditAcknowledge() *cobra.Command {
	req := &adminv1.AcknowledgeLossRequest{}
	cmd := &cobra.Command{
		Use: "acknowledge", Short: "End the alarm about an audit log that has lost records", Args: cobra.NoArgs,
		Long: `Acknowledge ends one alarm of "countersign check" and "countersign audit verify", which give the log's number. It erases nothing:
the lost head, your name and your reason stay on record, and verify shows them. A later loss raises a new alarm.
It needs the role security.`,
		Example: `  countersign audit acknowledge --log 2 --reason "ca-2 was put back to Monday's snapshot"`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				loss, err := adminv1.NewAnchorsClient(conn).AcknowledgeLoss(ctx, req)
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), loss, func() cli.Table {
					return cli.Table{Rows: [][]string{
						{"member", loss.Member}, {"lost record", strconv.FormatUint(loss.Record, 10)},
						{"acknowledged by", loss.AcknowledgedBy}, {"reason", loss.Reason},
					}}
				})
			})
		},
	}
	cmd.Flags().Uint64Var(&req.Log, "log", 0, "the log's number, from the alarm")
	cmd.Flags().StringVar(&req.Reason, "reason", "", "why the records were lost")
	_ = cmd.MarkFlagRequired("log")
	_ = cmd.MarkFlagRequired("reason")
	return cmd
}

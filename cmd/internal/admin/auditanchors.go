package admin

import (
	"context"
	"encoding/json"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/parse/textfile"
)

// maxAnchorBytes is room for the roots of a rotation every hour for ten years.
const maxAnchorBytes = 128 << 20

func (a *admin) auditAnchors() *cobra.Command {
	return &cobra.Command{
		Use: "anchors", Short: "Export the roots and hashes needed to verify an audit log offline",
		Long: `Print, as JSON, all past and current roots, the compromised keys, and the heads of the audit logs.
A head is the number and hash of a log's newest record, which each member regularly stores in the cluster.

The output contains no secrets. Keep it where the members' machines cannot change it, and pass it to
"countersign audit verify --anchors". Export it before you copy a log, or the copy may look truncated.`,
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
		return err
	})
	if err != nil {
		return nil, err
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
		Use: "acknowledge", Short: "Clear the alarm about an audit log that has lost records", Args: cobra.NoArgs,
		Long: `Clear an alarm about lost audit records. "countersign check" and "countersign audit verify" show the
log's number. The evidence of the loss, your name and your reason are kept, and "audit verify" shows them.
A later loss raises a new alarm. This command needs the role security.`,
		Example: `  countersign audit acknowledge --log 2 --reason "ca-2 was restored from Monday's snapshot"`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				loss, err := adminv1.NewAnchorsClient(conn).AcknowledgeLoss(ctx, req)
				if err != nil {
					return err
				}
				a.confirm("Cleared the alarm for audit log %d of member %s", loss.Log, loss.Member)
				return a.out.Print(cmd.OutOrStdout(), loss, func() cli.Table {
					return cli.Table{Rows: [][]string{
						{"Member:", loss.Member}, {"Lost record:", strconv.FormatUint(loss.Record, 10)},
						{"Acknowledged by:", loss.AcknowledgedBy}, {"Reason:", loss.Reason},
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

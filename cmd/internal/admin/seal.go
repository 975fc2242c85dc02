package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
)

func sealCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "seal", Short: "Manage the keys that encrypt data at rest",
		Long: `Private keys and secrets are encrypted at rest with data keys, which all members share. Each member encrypts its copy of
the data keys with its own seal key (the setting seal.key). docs/operate/sealing.md is the guide.`,
	}
	a.flags(cmd)
	status := &cobra.Command{
		Use: "status", Short: "Show the data keys, what each one encrypts, and which members have them",
		Args:    cobra.NoArgs,
		Example: "  countersign seal status\n  countersign seal status -o json | jq .values_old",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) error {
				res, err := c.SealStatus(ctx, &adminv1.Empty{})
				if err != nil {
					return err
				}
				if a.out.JSON() {
					return a.out.Print(cmd.OutOrStdout(), res, nil)
				}
				for _, t := range sealTables(res) {
					if err := a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return t }); err != nil {
						return err
					}
				}
				return nil
			})
		},
	}
	rotate := a.declare(&cobra.Command{
		Use: "rotate", Short: "Create a new data key, and re-encrypt all data with it", Args: cobra.NoArgs,
		Long: `Create a new data key, distribute it to every member, and re-encrypt all data with it. Issuance continues meanwhile.

Every member must receive the key first, so the rotation waits for a member that is down until it returns or you remove
it (countersign cluster remove NAME). The rotation continues after Ctrl-C or --timeout (5m by default); run the command again
to watch it.

Old data keys are kept so that older data can still be decrypted. countersign seal drop deletes them.`,
		Example: "  countersign seal rotate --dry-run\n  countersign seal rotate\n" +
			"  countersign seal rotate --timeout 10m -o json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return sealProgress(cmd, a, func(
				ctx context.Context, c adminv1.AdminClient,
			) (grpc.ServerStreamingClient[adminv1.SealProgress], error) {
				return c.RotateSeal(ctx, &adminv1.Empty{})
			})
		},
	}, behaviour{dryRun: true, done: "Rotated the data key"})
	rewrap := a.declare(&cobra.Command{
		Use: "rewrap", Short: "Rewrap this member's data keys, and re-encrypt data that uses an old one",
		Args: cobra.NoArgs,
		Long: `Encrypt one member's data keys again with its current seal.key, for example after you rotated that key in its KMS. The
command also re-encrypts any data that still uses an old data key.

To switch to a different seal.key, list the old one in seal.old_keys and restart the member. It then rewraps its data
keys automatically.`,
		Example: "  countersign seal rewrap",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return sealProgress(cmd, a, func(
				ctx context.Context, c adminv1.AdminClient,
			) (grpc.ServerStreamingClient[adminv1.SealProgress], error) {
				return c.RewrapSeal(ctx, &adminv1.Empty{})
			})
		},
	}, behaviour{done: "Rewrapped this member's data keys"})
	cmd.AddCommand(status, rotate, rewrap, sealDrop(a))
	return cmd
}

func sealDrop(a *admin) *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "drop", Short: "Delete the retired data keys, which no longer encrypt anything", Args: cobra.NoArgs,
		Long: `Permanently delete the retired data keys on every member. All members must be up, because one that is down might need an
old data key to start. Backups are not affected: each contains the data keys that it needs. If there are more than 100
data keys, the oldest are deleted automatically.

A copy of the state in diverged/ under a member's data_dir keeps its own data keys until you remove it.
countersign check lists such copies.`,
		Example: "  countersign seal drop --dry-run\n  countersign seal drop",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) error {
				res, err := c.DropSeal(ctx, &adminv1.Empty{})
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table {
					return cli.Table{Rows: [][]string{{"Deleted data keys:", ranges(res.Dropped)}}}
				})
			})
		},
	}, behaviour{dryRun: true})
}

// sealProgress prints a change's steps as they come: lines, or one JSON or YAML document for each.
func sealProgress(cmd *cobra.Command, a *admin,
	start func(context.Context, adminv1.AdminClient) (grpc.ServerStreamingClient[adminv1.SealProgress], error)) error {
	if !isDryRun(cmd) {
		a.timeout = a.timeoutOr(cmd, 5*time.Minute) // a member may have to come back first
	}
	return a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) error {
		stream, err := start(ctx, c)
		if err != nil {
			return err
		}
		for {
			p, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				return nil
			}
			if late := whyEnded(ctx); late != nil {
				return fmt.Errorf("stopped watching the encryption key change (%v). If the change has started, it "+
					"continues in the background. To see its progress, run: `countersign seal status`", late)
			}
			if err != nil {
				return err
			}
			err = a.out.Print(cmd.OutOrStdout(), p, func() cli.Table {
				return cli.Table{Rows: [][]string{{progressLine(p)}}, Messages: true}
			})
			if err != nil {
				return fmt.Errorf("writing the progress: %w", err)
			}
		}
	})
}

// whyEnded is ctx.Err, but goes by the clock: the member may answer that the deadline has passed before the timer of
// ctx has fired here.
func whyEnded(ctx context.Context) error {
	if deadline, ok := ctx.Deadline(); ok && !time.Now().Before(deadline) {
		return context.DeadlineExceeded
	}
	return ctx.Err()
}

func progressLine(p *adminv1.SealProgress) string {
	out := p.Phase
	switch p.Phase {
	case "distribute":
		out = fmt.Sprintf("Members with the new data key: %d of %d", p.Done, p.Total)
	case "activate":
		out = "All members have the new data key. Waiting for the leader to activate it"
	case "reseal":
		out = fmt.Sprintf("Values re-encrypted: %d of %d", p.Done, p.Total)
	}
	if len(p.WaitingFor) > 0 { // the detail then only repeats this list
		out += ", waiting for " + strings.Join(p.WaitingFor, ", ")
	} else if p.Detail != "" {
		out += ": " + p.Detail
	}
	return out
}

func sealTables(s *adminv1.SealStatusResponse) []cli.Table {
	terms := cli.Table{Header: []string{"DATA KEY", "STATE", "VALUES", "KEY ID", "CREATED"}}
	for _, t := range s.Terms {
		state := t.State
		if len(t.Holders) > 0 && t.State == "pending" {
			state += " (held by " + strings.Join(t.Holders, ", ") + ")"
		}
		terms.Rows = append(terms.Rows, []string{
			strconv.Itoa(int(t.Number)), state, strconv.FormatUint(t.Values, 10), t.KeyId,
			t.CreatedAt.AsTime().UTC().Format(time.RFC3339),
		})
	}
	members := cli.Table{Header: []string{"MEMBER", "DATA KEYS", "SEAL KEY"}}
	members.Advice = []string{"SEAL KEY"}
	for _, m := range s.Members {
		kek := cmp.Or(m.Problem, m.Kek)
		members.Rows = append(members.Rows, []string{m.Id, ranges(m.Terms), orDash(kek)})
	}
	old := cli.Table{
		Rows: [][]string{
			{"Encrypted values:", strconv.FormatUint(s.Values, 10)},
			{"Still using an old data key:", strconv.FormatUint(s.ValuesOld, 10)},
		},
	}
	return []cli.Table{terms, members, old}
}

// ranges writes 1,2,3,7 as 1-3, 7.
func ranges(terms []uint32) string {
	var out []string
	for i := 0; i < len(terms); {
		j := i
		for j+1 < len(terms) && terms[j+1] == terms[j]+1 {
			j++
		}
		if j == i {
			out = append(out, fmt.Sprint(terms[i]))
		} else {
			out = append(out, fmt.Sprintf("%d-%d", terms[i], terms[j]))
		}
		i = j + 1
	}
	return orDash(strings.Join(out, ", "))
}

package admin

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/check"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/diagnostics"
	"countersign.io/countersign/internal/telemetry/redact"
)

func debugCommand(a *admin) *cobra.Command {
	var d cli.Debug
	cmd := &cobra.Command{
		Use: "debug --write FILE", Short: "Save a member's profiles, metrics and settings for a bug report",
		Args: cobra.NoArgs,
		Long: `Profile the member that you connect to, even if it has no leader, and save one .tar.gz. A remote admin
needs the role operator without a scope. For an agent or a proxy, use countersign-agent debug.

` + cli.DebugHelp,
		Example: `  countersign debug --duration 30s --write debug.tar.gz
  kubectl -n countersign exec countersign-1 -- countersign debug --write - > debug.tar.gz`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return d.Save(cmd, &a.out, func(add cli.AddPart) error { return a.debugMember(cmd, &d, add) })
		},
	}
	a.flags(cmd)
	d.Flags(cmd)
	return cmd
}

// debugMember uses one connection, so that all parts are of one member.
func (a *admin) debugMember(cmd *cobra.Command, d *cli.Debug, add cli.AddPart) error {
	var link *client.Link
	failure := d.Receive(cmd.Context(), a.timeout, add, func(ctx context.Context, add cli.AddPart) (err error) {
		if link, err = a.target.Dial(ctx); err != nil {
			return err
		}
		if err := checkOutlasts(link.Expires(), d.Duration); err != nil {
			return err
		}
		return link.Explain(captureMember(ctx, link.Conn, d.Duration, add))
	})
	if link == nil {
		return failure
	}
	defer link.Close()
	if failure != nil {
		return failure
	}
	// These come last, so that their work is not in the CPU profile.
	ask := func(name string, call func(context.Context) (any, error)) error {
		ctx, cancel := a.oneCall(cmd.Context())
		defer cancel()
		var text bytes.Buffer
		answer, err := call(ctx)
		if cmd.Context().Err() != nil {
			return cmd.Context().Err()
		}
		if err = link.Explain(err); err == nil {
			err = cli.WriteJSON(&text, answer)
		}
		if err != nil {
			return add(diagnostics.Part{Name: name, Error: redact.String(err.Error())})
		}
		return add(diagnostics.Part{Name: name, Data: []byte(redact.String(text.String()))})
	}
	if err := ask(diagnostics.StatusFile, func(ctx context.Context) (any, error) {
		return adminv1.NewAdminClient(link.Conn).Status(ctx, &adminv1.Empty{})
	}); err != nil {
		return err
	}
	a.timeout = a.timeoutOr(cmd, time.Minute) // as for countersign check
	return ask(diagnostics.FindingsFile, func(ctx context.Context) (any, error) {
		r := &check.Report{Examined: []string{}, Findings: []check.Finding{}}
		err := r.AskMember(ctx, link.Conn)
		r.SortAndFilter(nil)
		return r, err
	})
}

// checkOutlasts refuses a capture that the expiry of the caller's SVID would cut off before the CPU profile.
func checkOutlasts(expires time.Time, d time.Duration) error {
	if left := time.Until(expires); !expires.IsZero() && left <= d {
		return fmt.Errorf("%w: your SVID expires in %v, before profiling would finish. Shorten --duration, renew the "+
			"SVID, or run the command on the member's machine",
			identity.ErrPrecondition, left.Truncate(time.Second))
	}
	return nil
}

func captureMember(ctx context.Context, conn *grpc.ClientConn, d time.Duration, add cli.AddPart) error {
	stream, err := adminv1.NewDebugClient(conn).Capture(ctx, &adminv1.CaptureRequest{Duration: durationpb.New(d)})
	for err == nil {
		var p *adminv1.CapturePart
		if p, err = stream.Recv(); errors.Is(err, io.EOF) {
			return nil
		} else if err == nil {
			err = add(diagnostics.Part{Name: p.Name, Data: p.Data, Error: p.Error})
		}
	}
	return err
}

package admin

import (
	"context"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/task/idle"
)

// admin holds the settings that all operator commands share: the socket, the output format and the timeout of a call.
type admin struct {
	target  client.Target
	timeout time.Duration
	stale   bool
	out     cli.Output

	behaviours   map[*cobra.Command]behaviour
	confirmation string // see confirm
}

// flags adds the common flags to a command group.
func (a *admin) flags(cmd *cobra.Command) {
	cmd.PersistentFlags().StringVar(&a.target.Socket, "socket", "",
		"admin socket of a member on this machine (default $COUNTERSIGN_ADMIN_SOCKET, "+config.DefaultAdminSocket+
			", or that of countersign dev); with --member, the Workload API socket that gives you your SVID (default "+
			"$SPIFFE_ENDPOINT_SOCKET, "+config.DefaultAgentSocket+")")
	a.remoteFlags(cmd)
	cmd.PersistentFlags().DurationVar(&a.timeout, "timeout", 15*time.Second,
		"timeout for each request; a few commands have a longer default, which docs/reference/commands.md lists")
	cmd.PersistentFlags().BoolVar(&a.stale, "stale", false,
		"read this member's local state without asking the leader; it may be out of date")
	a.out.Flag(cmd)
}

// timeoutOr returns --timeout if it was given, and otherwise the default of a request that takes longer than most.
func (a *admin) timeoutOr(cmd *cobra.Command, longer time.Duration) time.Duration {
	if cmd.Flags().Changed("timeout") {
		return a.timeout
	}
	return longer
}

// call connects and runs f within the timeout. It converts the member's errors to sentinel errors.
func (a *admin) call(cmd *cobra.Command, f func(context.Context, adminv1.AdminClient) error) error {
	return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		return f(ctx, adminv1.NewAdminClient(conn))
	})
}

// connect is like call, but passes the connection, so that f can use any operator service.
func (a *admin) connect(cmd *cobra.Command, f func(context.Context, *grpc.ClientConn) error) error {
	return a.connectFor(cmd, a.timeout, f)
}

// connectFor is like connect with the given timeout. Zero means no timeout.
func (a *admin) connectFor(cmd *cobra.Command, timeout time.Duration,
	f func(context.Context, *grpc.ClientConn) error) error {
	ctx, cancel := context.WithCancel(cmd.Context())
	if timeout > 0 {
		ctx, cancel = context.WithTimeout(cmd.Context(), timeout)
	}
	defer cancel()
	l, err := a.target.Dial(ctx)
	if err != nil {
		return err
	}
	defer l.Close()
	return l.Explain(f(accepting(a.allowStale(ctx), cmd), l.Conn))
}

// allowStale passes --stale on to the member.
func (a *admin) allowStale(ctx context.Context) context.Context {
	if a.stale {
		return metadata.AppendToOutgoingContext(ctx, api.StaleKey, "true")
	}
	return ctx
}

// connectForMany is like connect for a command with any number of calls. f limits each of them with oneCall.
func (a *admin) connectForMany(cmd *cobra.Command, f func(context.Context, *grpc.ClientConn) error) error {
	return a.connectFor(cmd, 0, f)
}

// oneCall applies --timeout to one of a command's many calls.
func (a *admin) oneCall(ctx context.Context) (context.Context, context.CancelFunc) {
	if a.timeout <= 0 {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, a.timeout)
}

// download is like connect for an answer of any size. --timeout begins anew whenever f calls idle.Progress.
func (a *admin) download(cmd *cobra.Command, f func(context.Context, *grpc.ClientConn) error) error {
	return a.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		return a.untilStalled(ctx, func(ctx context.Context) error { return f(ctx, conn) })
	})
}

// untilStalled ends the context of f once --timeout has passed without a call of idle.Progress.
func (a *admin) untilStalled(ctx context.Context, f func(context.Context) error) error {
	if a.timeout <= 0 {
		return f(ctx)
	}
	ctx, cancel := idle.WithTimeout(ctx, a.timeout, context.DeadlineExceeded)
	defer cancel()
	err := f(ctx)
	if err != nil && ctx.Err() != nil {
		return status.FromContextError(context.Cause(ctx)).Err()
	}
	return err
}

// remoteFlags adds the flags for a member on another machine.
func (a *admin) remoteFlags(cmd *cobra.Command) {
	f := cmd.PersistentFlags()
	f.StringVar(&a.target.Context, "context", "",
		"cluster that you have logged in to (default $"+client.ContextVariable+", or the selected context)")
	_ = cmd.RegisterFlagCompletionFunc("context", completeContexts)
	f.StringSliceVar(&a.target.Members, "member", nil,
		"host:port of a remote member, called with an admin SVID (repeatable: an up-to-date one is preferred; "+
			"default $COUNTERSIGN_MEMBER, or the admin socket)")
	f.StringVar(&a.target.SVID, "svid", "", "with --member: directory with svid.pem, key.pem and bundle.pem, "+
		"or the certificate's file (default the Workload API)")
	f.StringVar(&a.target.Key, "svid-key", "", "with --svid FILE: its private key, PEM (0600)")
	f.StringVar(&a.target.Bundle, "svid-bundle", "", "with --svid FILE: the trust bundle, PEM")
	f.StringVar(&a.target.As, "as", "",
		"with --member: the SPIFFE ID to use, if the Workload API gives you several (default the first)")
	cli.ReadFlags(f, cli.AsID, "as")
}

// Package consolecmd is "countersign console": it connects package console to a member and to a browser.
package consolecmd

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/operate"
	"countersign.io/countersign/console"
	"countersign.io/countersign/identity"
)

// Member is a connection that outlasts an SVID and the failure of a member.
type Member struct {
	Conn    grpc.ClientConnInterface
	Timeout time.Duration
	// Check runs "countersign check" over Conn, and leaves out the findings of the checks in ignore.
	Check func(ctx context.Context, ignore []string) (*adminv1.ExamineResponse, error)
}

// Connect runs f with a Member, as the common flags say.
type Connect func(cmd *cobra.Command, f func(context.Context, Member) error) error

// Command returns "countersign console".
func Command(a operate.Admin, connect Connect) *cobra.Command {
	var port uint16
	var noOpen bool
	var ignore []string
	cmd := &cobra.Command{
		Use: "console", Short: "See the installation in your browser, live", Args: cobra.NoArgs,
		Long: `Serve the console on 127.0.0.1, print a link to it, and open the link if this machine has a desktop.

The link works once, within 5 minutes. The console only reads, and uses your credentials: roles and the audit log apply
as they do to every command. It runs until you interrupt it, until it was not used for 30 minutes, or for 12 hours.`,
		Example: `  countersign console
  countersign console --member ca-1.example.org:8443,ca-2.example.org:8443
  countersign console --port 8200 --no-open`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			// Wrong flags and credentials are reported in the terminal, with the exit code of every other command.
			if err := a.Connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				_, err := adminv1.NewAdminClient(conn).Status(ctx, &adminv1.Empty{})
				return err
			}); err != nil {
				return err
			}
			return connect(cmd, func(ctx context.Context, m Member) error {
				l, err := net.Listen("tcp4", "127.0.0.1:"+strconv.Itoa(int(port)))
				if err != nil {
					return fmt.Errorf("%w: %v: name another --port, or none", identity.ErrPrecondition, err)
				}
				defer l.Close()
				c, err := console.New(console.Config{Listener: l, Conn: m.Conn, Timeout: m.Timeout,
					Check: func(ctx context.Context) (*adminv1.ExamineResponse, error) { return m.Check(ctx, ignore) }})
				if err != nil {
					return err
				}
				return serve(ctx, cmd, c, !noOpen && hasDesktop())
			})
		},
	}
	a.Flags(cmd)
	cmd.Flags().Uint16Var(&port, "port", 0, "port on 127.0.0.1 (default a free one)")
	cmd.Flags().BoolVar(&noOpen, "no-open", false, "only print the link")
	cmd.Flags().StringSliceVar(&ignore, "ignore", nil, "leave out what these checks find, such as kek (repeatable)")
	return cmd
}

// serve prints the link alone on standard output, for scripts.
func serve(ctx context.Context, cmd *cobra.Command, c *console.Console, open bool) error {
	fmt.Fprintf(cmd.ErrOrStderr(), "This link works once, within %.0f minutes. Ctrl-C ends the console.\n",
		console.LinkLife.Minutes())
	fmt.Fprintln(cmd.OutOrStdout(), c.Link())
	if open {
		remove, err := openBrowser("xdg-open", c.Link())
		if err != nil {
			fmt.Fprintf(cmd.ErrOrStderr(), "Open the link yourself: %v\n", err)
		} else {
			defer remove()
		}
	}
	err := c.Run(ctx)
	if errors.Is(err, console.ErrSessionEnded) {
		fmt.Fprintln(cmd.ErrOrStderr(), err)
		return nil
	}
	return err
}

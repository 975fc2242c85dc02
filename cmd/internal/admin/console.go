package admin

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/console"
	"countersign.io/countersign/cmd/internal/admin/browser"
	"countersign.io/countersign/cmd/internal/admin/check"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks/place"
)

// consoleCommand returns "countersign console".
func consoleCommand(a *admin) *cobra.Command {
	var port uint16
	var noOpen bool
	var ignore []string
	cmd := &cobra.Command{
		Use: "console", Short: "Open the read-only web console in your browser", Args: cobra.NoArgs,
		Long: `Serve the console on 127.0.0.1, print a link to it, and open the link if this machine has a desktop.

The link works once, within 5 minutes. The console is read-only and uses your credentials, so roles and the audit log
apply as for any command. It stops when you interrupt it, after 30 idle minutes, or after 12 hours.`,
		Example: `  countersign console
  countersign console --member ca-1.example.org:8443,ca-2.example.org:8443
  countersign console --port 8200 --no-open`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			cli.Logger(cmd.ErrOrStderr(), config.Log{}) // for SIGHUP
			// Wrong flags and credentials are reported in the terminal, with the exit code of every other command.
			if err := a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				_, err := adminv1.NewAdminClient(conn).Status(ctx, &adminv1.Empty{})
				return err
			}); err != nil {
				return err
			}
			l, err := net.Listen("tcp4", "127.0.0.1:"+strconv.Itoa(int(port)))
			if err != nil {
				return fmt.Errorf("%w: cannot start the console (%v). Choose another --port, or omit it to use a "+
					"free port", identity.ErrPrecondition, err)
			}
			defer l.Close()
			conn := a.consoleConn()
			defer conn.Close()
			c, err := console.New(console.Config{
				Listener: l, Conn: conn, Timeout: a.timeout, Check: a.consoleCheck(conn, ignore),
			})
			if err != nil {
				return err
			}
			return serveConsole(a.allowStale(cmd.Context()), cmd, c, !noOpen && browser.Available())
		},
	}
	cli.ServiceUnlessAtTerminal(cmd)
	a.flags(cmd)
	cmd.Flags().Uint16Var(&port, "port", 0, "port on 127.0.0.1 (default a free one)")
	cmd.Flags().BoolVar(&noOpen, "no-open", false, "only print the link")
	cmd.Flags().StringSliceVar(&ignore, "ignore", nil, "hide the findings of this check, such as kek (repeatable)")
	return cmd
}

// serveConsole prints the link alone on standard output, for scripts.
func serveConsole(ctx context.Context, cmd *cobra.Command, c *console.Console, open bool) error {
	fmt.Fprintf(cmd.ErrOrStderr(), "This link works once, within %.0f minutes. Press Ctrl-C to stop the console.\n",
		console.LinkLife.Minutes())
	fmt.Fprintln(cmd.OutOrStdout(), c.Link())
	if open {
		remove, err := browser.Open(c.Link())
		if err != nil {
			fmt.Fprintf(cmd.ErrOrStderr(), "Cannot open a browser (%v). Open the link yourself.\n", err)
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

// consoleConn returns a connection that outlasts an SVID and the failure of a member. The console sets the deadlines.
func (a *admin) consoleConn() *client.RenewingConn {
	conn := client.NewRenewingConn(a.target, 0, slog.New(slog.DiscardHandler))
	conn.KeepStatus = true
	return conn
}

// consoleCheck returns a function that makes the findings of countersign check.
func (a *admin) consoleCheck(conn grpc.ClientConnInterface,
	ignore []string) func(context.Context) (*adminv1.ExamineResponse, error) {
	return func(ctx context.Context) (*adminv1.ExamineResponse, error) {
		r := &check.Report{}
		_ = r.ExamineLocal("", len(a.target.Remote()) > 0) // only a named file can fail
		err := r.AskMember(ctx, conn)
		r.SortAndFilter(ignore)
		res := &adminv1.ExamineResponse{Examined: r.Examined, Dependencies: r.ReceivedDependencies()}
		for _, f := range r.Problems() {
			for _, effect := range f.Effects {
				if f.Explains(effect) {
					f.What += fmt.Sprintf(". Also reported by the check %s (%s)", effect.Check, effect.Where)
				} else {
					f.What += fmt.Sprintf(". Related (%s): %s", effect.Where, effect.What)
				}
			}
			if strings.Contains(f.Todo, "`"+f.Command+"`") { // the remedy already shows it
				f.Command = ""
			}
			res.Findings = append(res.Findings, &adminv1.Finding{
				Severity: f.Severity, Check: f.Check, Where: f.Where, What: f.What, Todo: f.Todo, Command: f.Command,
				Subject: place.NewSubject(f.Subject.Kind, f.Subject.Key),
			})
		}
		for range r.Ignored { // the verdict says how many it leaves out
			res.Findings = append(res.Findings, &adminv1.Finding{Severity: "ignored"})
		}
		return res, err
	}
}

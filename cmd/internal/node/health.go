package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"os"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/localsocket"
	runagent "countersign.io/countersign/cmd/internal/run/agent"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/input"
)

// healthReport is an agent's answer at /ready. If the agent is not ready, it is also the error.
type healthReport struct {
	Ready    bool     `json:"ready"`
	Reason   string   `json:"reason"`   // why it is not ready
	Degraded []string `json:"degraded"` // why a ready agent needs attention

	lines []string // as the agent sent them; nil if it did not answer
}

func (r *healthReport) Error() string { return r.Reason }

func healthCommand() *cobra.Command {
	var addr string
	var wait time.Duration
	var out cli.Output
	cmd := &cobra.Command{
		Use: "health", Short: "Check whether the local agent is ready (exit code 0 if it is)", Args: cobra.NoArgs,
		Example: "  countersign-agent health\n  countersign-agent health --wait 1m -o json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			var report *healthReport
			err := cli.Wait(cmd.Context(), cmd.ErrOrStderr(), wait, func(ctx context.Context) error {
				report = checkHealth(ctx, cmd, addr)
				if report.Ready {
					return nil
				}
				return report
			})
			if err != nil && !errors.As(err, &report) {
				return err
			}

			if report.lines == nil {
				err = fmt.Errorf("%w: %s. Check that the agent is running, or give its health address with --address",
					identity.ErrUnavailable, report.Reason)
			} else if !report.Ready {
				err = fmt.Errorf("%w: the agent is not ready", identity.ErrUnavailable)
			}
			if out.JSON() {
				return cmp.Or(err, out.Print(cmd.OutOrStdout(), report, nil))
			}
			for _, line := range report.lines {
				cli.Messagef(cmd.OutOrStdout(), "%s", line)
			}
			return err
		},
	}
	cmd.Flags().StringVar(&addr, "address", "127.0.0.1:8081",
		`the agent's health address; if nothing listens at the default, "countersign dev" is tried`)
	cmd.Flags().DurationVar(&wait, "wait", 0, "how long to wait for the agent to become ready, such as 1m")
	out.Flag(cmd)
	return cmd
}

func checkHealth(ctx context.Context, cmd *cobra.Command, addr string) *healthReport {
	ready, text, err := localsocket.AskReady(ctx, addr)
	if errors.Is(err, syscall.ECONNREFUSED) && !cmd.Flags().Changed("address") {
		if dev := devHealthAddress(config.DefaultAgentSocket, "/etc/countersign/agent.yaml"); dev != "" {
			addr = dev
			cli.Linef(cmd.ErrOrStderr(), `Checking the agent of "countersign dev" at %s`, addr)
			ready, text, err = localsocket.AskReady(ctx, addr)
		}
	}

	report := &healthReport{Degraded: []string{}}
	if err != nil {
		report.Reason = fmt.Sprintf("no agent answers at %s (%v)", addr, err)
		return report
	}

	report.Ready, report.lines = ready, strings.Split(text, "\n")
	if !ready {
		report.Reason = strings.TrimPrefix(text, "not ready: ")
	}
	for _, line := range report.lines {
		if note, ok := strings.CutPrefix(line, "degraded: "); ok {
			report.Degraded = append(report.Degraded, note)
		}
	}
	return report
}

// devHealthAddress returns the health address of the agent that the other commands would use, if that is the agent of
// a running countersign dev. Otherwise it returns "".
//
// A probe must fail while the machine's own agent is down. So if one of that agent's files exists, dev counts only
// when SPIFFE_ENDPOINT_SOCKET names it.
func devHealthAddress(machineFiles ...string) string {
	for _, path := range machineFiles {
		if _, err := os.Lstat(path); !errors.Is(err, os.ErrNotExist) && os.Getenv("SPIFFE_ENDPOINT_SOCKET") == "" {
			return ""
		}
	}
	at, err := endpoint("")
	if err != nil {
		return ""
	}
	u, err := url.Parse(at)
	if err != nil || u.Scheme != "unix" {
		return ""
	}
	text, err := input.Read(runagent.HealthFile(u.Path))
	if err != nil {
		return ""
	}
	addr, err := netip.ParseAddrPort(string(text))
	if err != nil || !addr.Addr().IsLoopback() {
		return ""
	}
	// A dev that was killed leaves the file behind, and another program may have its port by now.
	conn, err := net.DialTimeout("unix", u.Path, time.Second)
	if err != nil {
		return ""
	}
	defer conn.Close()
	return addr.String()
}

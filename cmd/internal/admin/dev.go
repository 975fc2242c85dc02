//go:build linux

package admin

import (
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/run/dev"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/text/shellword"
)

func devCommand() *cobra.Command {
	d := &dev.Domain{}
	cmd := &cobra.Command{
		Use: "dev", Short: "Run a member and an agent in one process, for development", Args: cobra.NoArgs,
		Long: `Run a whole trust domain in one process: one member, one agent, everything in one directory, and an
entry that gives every process of yours an identity. It is for development only: there is no redundancy, and all your
processes share that identity. If a default port is taken, it uses a free one.`,
		Example: `  countersign dev
  countersign-agent fetch x509            # in another terminal
  countersign entry create -s unix:path:/usr/bin/curl -s agent:kind:join_token --id spiffe://dev.test/curl`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			d.Version = cmd.Root().Version
			if err := findDevPorts(cmd, d); err != nil {
				return err
			}
			d.Ready = func(dir, admin, agent string) { greet(cmd.OutOrStdout(), d, dir, admin, agent) }
			return d.Run(cmd.Context(), cli.Logger(cmd.ErrOrStderr(), config.Log{Level: d.LogLevel, Format: "text"}))
		},
	}
	f := cmd.Flags()
	f.StringVar(&d.Dir, "data", "", "directory for all data (default ~/.countersign/dev)")
	f.StringVar(&d.TrustDomain, "trust-domain", "dev.test", "trust domain")
	f.StringVar(&d.Listen, "listen", "127.0.0.1:18443", "TLS port of the member")
	f.StringVar(&d.Health, "health", "127.0.0.1:18080", "address of the member's /live and /ready")
	f.StringVar(&d.AgentHealth, "agent-health", "127.0.0.1:18081", "address of the agent's /live and /ready")
	f.StringVar(&d.LogLevel, "log", "error", "debug, info, warn or error")
	return cmd
}

// findDevPorts replaces each default address that is taken by a free one. An address that the user names stays.
func findDevPorts(cmd *cobra.Command, d *dev.Domain) error {
	for flag, address := range map[string]*string{
		"listen": &d.Listen, "health": &d.Health, "agent-health": &d.AgentHealth,
	} {
		if cmd.Flags().Changed(flag) {
			continue
		}
		l, err := net.Listen("tcp", *address)
		if err != nil {
			l, err = net.Listen("tcp", "127.0.0.1:0")
		}
		if err != nil {
			return fmt.Errorf("finding a free port for --%s: %w", flag, err)
		}
		defer l.Close() // not earlier, so that the ports differ
		*address = l.Addr().String()
	}
	return nil
}

// greet prints commands that work as they stand in another terminal, in the same folder.
func greet(out io.Writer, d *dev.Domain, dir, admin, agent string) {
	exportAgent := "export SPIFFE_ENDPOINT_SOCKET=" + shellword.Quote("unix://"+agent)
	var exports string                             // needed with --data, and beside an installed member or agent
	selected, err := client.Target{}.ContextName() // the commands must not reach that cluster
	if found, _ := client.AdminSocket(""); found != admin || selected != "" || err != nil {
		exports += "  export COUNTERSIGN_ADMIN_SOCKET=" + shellword.Quote(admin) + "\n"
	}
	if found, _ := client.WorkloadSocket(""); found != "unix://"+agent {
		exports += "  " + exportAgent + "\n"
	}
	bin, _ := filepath.Split(os.Args[0])
	fmt.Fprintf(out, `Countersign is running, for development, in %s.
Try these in another terminal:

%s  %[3]s fetch x509
  %[3]s fetch jwt --audience me
  %s status

For any SPIFFE library: %s
The member listens on %s. Health and metrics are on %s (member) and %s (agent).
Interrupt (Ctrl-C) to stop.
`, dir, exports, shellword.Quote(bin+"countersign-agent"), shellword.Quote(bin+"countersign"), exportAgent,
		d.Listen, d.Health, d.AgentHealth)
}

//go:build linux

package admin

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"

	"github.com/spf13/cobra"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/run/dev"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
)

func devCommand(a *admin) *cobra.Command {
	d := &dev.Domain{}
	var paths []string
	cmd := &cobra.Command{
		Use: "dev [flags] [-- COMMAND [ARG...]]", Short: "Run a member and an agent in one process, for development",
		Args: func(cmd *cobra.Command, args []string) error {
			// A "--" without a command, as from an unset variable, must not block a test job for ever.
			withCommand := len(args) > 0
			if withCommand != (cmd.ArgsLenAtDash() == 0) {
				return errors.New(`expected the command to run after "--", as in "countersign dev -- go test ./..."`)
			}
			return nil
		},
		Long: `Run a whole trust domain in one process: one member, one agent, and everything in one directory. It is for
development only. All your processes get the identity /user/NAME, unless --apply names files with your own entries,
in the format of "countersign apply". Records that you remove from those files are deleted at the next start with
--apply. If a default port is taken, dev uses a free one.

With a command, dev starts in a temporary directory on free ports, and runs the command with SPIFFE_ENDPOINT_SOCKET and
COUNTERSIGN_ADMIN_SOCKET set. The command gets the standard output and the signals, and decides the exit code.
Afterwards, dev stops and removes the temporary directory. A directory that --data names is never deleted.

To start over, stop dev and delete its directory. docs/start/develop.md is the guide, and covers Compose too.`,
		Example: `  countersign dev
  countersign-agent fetch x509            # in another terminal
  countersign dev --apply access.yaml -- go test ./...
  countersign dev --apply access.yaml --agent-socket /run/spiffe/agent.sock`,
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			d.Version = cmd.Root().Version
			for name, field := range map[string]*string{
				"trust-domain": &d.TrustDomain, "listen": &d.Listen,
				"health": &d.Health, "agent-health": &d.AgentHealth,
			} {
				if flag := cmd.Flag(name); flag.Changed { // otherwise dev may depart from the default
					*field = flag.Value.String()
				}
			}

			if len(paths) > 0 {
				if d.Files, err = readFiles(cmd, paths, true); err != nil {
					return err
				}
				d.Report = func(answer *adminv1.ApplyResponse) error { return a.reportDevFiles(cmd, answer) }
			}

			log := cli.Logger(cmd.ErrOrStderr(), config.Log{Level: d.LogLevel, Format: "text"})
			if len(args) > 0 {
				return d.RunCommand(cmd.Context(), args, log)
			}

			d.Ready = func(dir, admin, agent string) { greet(cmd.OutOrStdout(), d, dir, admin, agent) }
			return d.Run(cmd.Context(), log)
		},
	}

	f := cmd.Flags()
	f.StringArrayVar(&paths, "apply", nil, "a file or directory of records to apply at the start (repeatable)")
	f.StringVar(&d.Dir, "data", "",
		"directory for all data (default ~/.countersign/dev, or with a command a temporary one)")
	f.StringVar(&d.AgentSocket, "agent-socket", "",
		"path of the Workload API socket, for other users or containers (default agent.sock in the private directory)")
	f.String("trust-domain", dev.DefaultTrustDomain, "trust domain; existing data or the files replace the default")
	f.String("listen", dev.DefaultListen, "TLS port of the member")
	f.String("health", dev.DefaultHealth, "address of the member's /live and /ready")
	f.String("agent-health", dev.DefaultAgentHealth, "address of the agent's /live and /ready")
	f.StringVar(&d.LogLevel, "log", "error", "debug, info, warn or error")
	cli.ReadFlags(f, cli.AsTrustDomain, "trust-domain")
	cli.ReadFlags(f, cli.AsLevel, "log")
	cli.AllowEmptyArguments(cmd)
	return cmd
}

// reportDevFiles reports faults and warnings as apply does, but leaves standard output to the user's command.
func (a *admin) reportDevFiles(cmd *cobra.Command, answer *adminv1.ApplyResponse) error {
	if len(answer.Faults) > 0 {
		return a.reportFaults(cmd, answer.Faults, identity.ErrInvalid)
	}

	r := newReport(answer, false)
	warn(cmd, slices.Concat(r.blocking, r.others)...)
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

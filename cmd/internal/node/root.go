// Package node holds the flags and the output of the countersign-agent program, with a file for each group of commands.
package node

import (
	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/configcheck"
)

// Root returns the command tree, given the version that the linker set.
func Root(version string) *cobra.Command {
	root := &cobra.Command{
		Use:   "countersign-agent",
		Short: "The node agent, and commands that use its SPIFFE Workload API",
		Long: `The node agent, and commands that use its SPIFFE Workload API.

Start here:
  run          Run the agent on this machine
  fetch x509   Get an X.509-SVID
  fetch jwt    Get a JWT-SVID
  secret get   Read a secret
  explain      See why a process gets its identities, or gets none

To set up an agent or to manage the cluster, use the program "countersign".`,
		Version: cli.Version(version),
	}
	w := &workload{}
	root.AddCommand(runCommand(), sidecarCommand(root.Version),
		fetchCommand(w), watchCommand(w), validateCommand(w), explainCommand(w),
		healthCommand(), proxyCommand(), execCommand(), gatewayCommand(), secretCommand(w), transitCommand(w),
		tpmKeyCommand(), logLevelCommand(), filesCommand(), envoyCommand(), cloudCommand(), kmsCommand(),
		debugCommand())
	root.AddCommand(cli.VersionCommand(root.Name(), version),
		cli.ConfigCommand(root.Name(), "/etc/countersign/agent.yaml", configcheck.Agent, preflight))
	return root
}

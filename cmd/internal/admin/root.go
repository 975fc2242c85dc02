// Package admin holds the flags and the output of the countersign program, with a file for each group of commands.
package admin

import (
	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/configcheck"
	"countersign.io/countersign/config"
	"countersign.io/countersign/server/checks/kubesettings"
)

// Root returns the command tree, given the version that the linker set.
func Root(version string) *cobra.Command {
	root := &cobra.Command{
		Use:   "countersign",
		Short: "A certificate authority and workload identity server",
		Long: `Countersign gives every workload a short-lived SPIFFE identity, proven by the workload itself.

Start here:
  dev                Try Countersign on this machine
  init               Set up a member (a server of the CA cluster) or an agent
  install kube       Print the manifests that install Countersign on Kubernetes
  token create       Create a join token for a new member or agent
  entry create       Give a workload a SPIFFE ID
  intention create   Allow one workload to call another
  apply              Make the configuration match your files
  status             Show the state of the cluster
  check              Find problems, and see how to fix them

To get your first SVID, run "countersign dev", and then "countersign-agent fetch x509" in another terminal.`,
		Version: cli.Version(version),
	}
	a := &admin{behaviours: map[*cobra.Command]behaviour{}}
	group := func(title string, commands ...*cobra.Command) {
		root.AddGroup(&cobra.Group{ID: title, Title: title + ":"})
		for _, c := range commands {
			c.GroupID = title
			root.AddCommand(c)
		}
	}
	group("Install and run", devCommand(a), initCommand(), serverCommand(a), controllerCommand(a),
		installCommand(version), uninstallCommand(),
		cli.ConfigCommand(root.Name(), config.DefaultServerFile, func(path string) (*configcheck.Report, error) {
			return configcheck.Either(path, kubesettings.Check)
		}, preflight))
	group("Log in", loginCommand(), logoutCommand(), whoamiCommand(a), contextCommand(a), roleCommand(a),
		scopeCommand(a))
	group("Add machines and Kubernetes clusters", tokenCommand(a), agentCommand(a), kubeCommand(a, version))
	group("Give workloads identities", entryCommand(a), idpCommand(a), acmeCommand(a), identityCommand(a),
		x509Command(a), jwtCommand(a), revocationCommand(a))
	group("Control who may call whom", intentionCommand(a), meshCommand(a), injectCommand(version))
	group("Manage secrets", secretCommand(a), transitCommand(a), databaseCommand(a))
	group("Keep the configuration in files", exportCommand(a), validateCommand(a), diffCommand(a), applyCommand(a),
		importCommand())
	group("Manage trust", bundleCommand(a), authorityCommand(a), federationCommand(a), migrateCommand(a))
	group("Maintain the cluster", clusterCommand(a), backupCommand(a), sealCommand(a))
	group("Inspect and troubleshoot", statusCommand(a), checkCommand(a), consoleCommand(a), searchCommand(a),
		auditCommand(a), debugCommand(a))
	root.AddCommand(cli.VersionCommand(root.Name(), version))
	a.wrap(root)
	return root
}

func serverCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{Use: "server", Short: "Run a member of the CA cluster"}
	cmd.AddCommand(serverRun(), logLevelCommand(a), allowNewCACommand(a))
	return cmd
}

//go:build linux

package admin

import (
	"io"
	"path/filepath"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/admin/setup"
	"countersign.io/countersign/config"
)

func initCommand() *cobra.Command {
	var a setup.Answers
	roles := []string{setup.RoleFirst, setup.RoleJoin, setup.RoleAgent}
	cmd := &cobra.Command{
		Use: "init [first|join|agent]", Short: "Write the first configuration of a member or an agent",
		Args: cobra.MaximumNArgs(1), ValidArgs: roles,
		Long: `Write the configuration of this machine: server.yaml for the first member of a new cluster or for a
member that joins one, agent.yaml for an agent. On a terminal the command asks for any setting that the flags do not
give. It stores a join token beside the configuration, where only the service can read it, and prints how to start the
service.

It overwrites nothing but the unedited file that the package installed.`,
		Example: `  countersign init
  countersign init first --trust-domain example.org --advertise ca-1.example.org
  countersign init join --trust-domain example.org --advertise ca-2.example.org --token-file join
  countersign token create --agent | countersign init agent --token-file -`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 {
				a.Role = args[0]
			}
			var prompts io.Writer
			if isTerminal(cmd.InOrStdin()) {
				prompts = cmd.ErrOrStderr()
			}
			return a.Run(cmd.Context(), cmd.InOrStdin(), cmd.OutOrStdout(), prompts)
		},
	}
	f := cmd.Flags()
	f.StringVar(&a.TrustDomain, "trust-domain", "",
		"a member's trust domain, such as example.org; it cannot be changed later")
	f.StringVar(&a.Advertise, "advertise", "",
		"HOST or HOST:PORT by which other machines reach this member (default the host name, port 8443)")
	f.StringVar(&a.Name, "name", "", "a member's name, unique in its cluster (default the host name)")
	f.StringVar(&a.TokenFile, "token-file", "", "file with the join token, - for standard input")
	f.StringVar(&a.DataDir, "data-dir", "", "a member's data directory (default "+config.DefaultDataDir+")")
	f.StringVar(&a.Dir, "dir", filepath.Dir(config.DefaultServerFile), "directory for the configuration and the token")
	return cmd
}

//go:build linux

package admin

import (
	"cmp"
	"fmt"
	"io"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/admin/setup"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

func initCommand() *cobra.Command {
	var a setup.Answers
	var out cli.Output
	cmd := &cobra.Command{
		Use: "init [first|join|agent|restore DIR]", Short: "Set up a member or an agent on this machine",
		Args: cobra.MaximumNArgs(2), ValidArgs: setup.Roles(),
		Long: `Set up this machine as the first member of a new cluster, as a member that joins one, as an agent, or as the first
member of a cluster that you restore from the backups in DIR. On a terminal the command asks for any setting that the
flags do not give. It writes server.yaml or agent.yaml, and stores any join token and keys beside that file, where only
the service can read them. It overwrites no configuration but the unedited file that the package installed.

"init first" needs --backup-key-file, or --no-backups for a CA that you can afford to lose. init stores the backup key
encrypted with the member's new seal key, and never generates or replaces one. The member may then create a CA once.
That grant is kept in the data directory, so mount its disk before you run init.

"init join" needs only the token and the member's address. Below feature level 11, it also needs --trust-domain.

"init restore" takes the flags of "init first", and chooses a backup as "backup restore" does. Even if it fails, the
member creates no CA. No member of the lost cluster may be running, or start later with its old data.

A new member saves a backup every 6 hours into /var/lib/countersign-backup, unless it joins and neither the cluster nor
--shared-file has a backup key. Settings that the shared file has are left to it. For a member with scheduled backups,
--start also enables the timers for "check" and "backup rehearse".

With --ensure, a script can repeat the command. A machine that has joined or was restored needs no token or key and is
left alone, and one that has never joined gets the new token. Flags that contradict the existing file are an error. In
the output of -o json, "changed" says whether the command wrote a file, or enabled or started the service.

For an agent, --name records the machine's name in the file agent.name. Give the name that the token has. On a clone
of that machine, --ensure with another name then fails. --replace-token with --name changes the recorded name.

--replace-token relabels or rejoins an agent. A new token also readmits a banned machine, so do not use this flag in a
script that runs unattended.

With --start, the exit code is 5 if the service is not ready in time. The service then keeps trying, except for a first
member without data, which is stopped and disabled. That also happens if the command is interrupted.`,
		Example: `  countersign init
  countersign init first --trust-domain example.org --advertise ca-1.example.org --backup-key-file - --start < backup.key
  countersign init join --advertise ca-2.example.org --token-file join --start
  countersign init join --shared-file /etc/countersign/shared.yaml --token-file join
  countersign init restore backups --trust-domain example.org --advertise ca-1.example.org --backup-key-file saved.key
  countersign token create --agent --name web-1 | countersign init agent --name web-1 --token-file - --ensure --start
  countersign init agent --replace-token --token-file join`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 {
				a.Role = args[0]
			}
			if len(args) > 1 {
				a.Backup = args[1]
			}
			a.JSON = out.JSON()
			if cmd.Flags().Changed("wait") && !a.Start {
				return fmt.Errorf("%w: --wait requires --start", identity.ErrInvalid)
			}

			text := cmd.OutOrStdout()
			if out.JSON() {
				text = io.Discard
			}
			result, err := a.Run(cmd.Context(), cmd.InOrStdin(), text, cmd.ErrOrStderr())
			if result == nil || !out.JSON() {
				return err
			}
			return cmp.Or(err, out.Print(cmd.OutOrStdout(), result, nil))
		},
	}
	f := cmd.Flags()
	f.StringVar(&a.TrustDomain, "trust-domain", "",
		"a member's trust domain, such as example.org; it cannot be changed later")
	f.StringVar(&a.Advertise, "advertise", "",
		"HOST or HOST:PORT by which other machines reach this member (default the host name, port 8443)")
	f.StringVar(&a.Name, "name", "",
		"a member's name, unique in its cluster (default the host name), or the name of an agent's machine")
	f.StringVar(&a.SharedFile, "shared-file", "",
		"file with the settings that all members share, which the member reads at every start")
	f.StringVar(&a.TokenFile, "token-file", "", "file with the join token, - for standard input")
	f.StringVar(&a.DataDir, "data-dir", "", "a member's data directory (default "+config.DefaultDataDir+")")
	f.StringVar(&a.Dir, "dir", filepath.Dir(config.DefaultServerFile), "directory for the configuration and the token")
	f.StringSliceVar(&a.Peers, "peers", nil,
		"HOST or HOST:PORT of the members that will join the first; while one answers, it creates no second CA")
	f.BoolVar(&a.Production, "production", false,
		"insist on scheduled backups, also for an existing member or in a cluster without a backup key")
	f.BoolVar(&a.NoBackups, "no-backups", false, "schedule no backups for a new member, and enable no timers")
	f.StringVar(&a.BackupKeyFile, "backup-key-file", "",
		"file with the cluster's backup key (32 bytes as base64, hex or raw), - for standard input")
	f.BoolVar(&a.Ensure, "ensure", false, "do only what is missing, so that the command can be repeated")
	f.BoolVar(&a.ReplaceToken, "replace-token", false, "give an agent a new token, even if it has joined or is banned")
	f.BoolVar(&a.Start, "start", false, "enable and start the systemd service, and wait until it is ready")
	f.DurationVar(&a.Wait, "wait", time.Minute, "how long --start waits")
	cli.ReadFlags(f, cli.AsTrustDomain, "trust-domain")
	out.Flag(cmd)
	return cmd
}

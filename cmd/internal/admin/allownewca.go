//go:build linux

package admin

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/member/firststart"
	"countersign.io/countersign/server/member/sealkey"
)

func allowNewCACommand(a *admin) *cobra.Command {
	var file, confirm string
	cmd := a.declare(&cobra.Command{
		Use: "allow-new-ca -c FILE", Short: "Let a member without data create a new CA",
		Args:        cobra.NoArgs,
		Annotations: map[string]string{cli.Warns: "true"},
		Long: `Let the first member on this machine create a new CA. With an empty data directory, that member waits until
this command or "init first" has written a grant there. Run the command once for settings that init did not write, or to
start over. Never put it into a unit or a start script: after the loss of a disk, that would create a second CA, which
has no entries or secrets and which no agent trusts.

A waiting member goes on at once. Otherwise the grant holds for one start within the next hour. It is cancelled if
another member answers, if backup.dir holds a backup of this trust domain, or if you try a restore. The command asks you
to confirm by typing the trust domain.`,
		Example: `  countersign server allow-new-ca -c /etc/countersign/server.yaml --confirm example.org
  kubectl exec -it -n countersign countersign-0 -- /countersign server allow-new-ca`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := config.LoadServer(file)
			if err != nil {
				return err
			}
			if err := checkWouldCreateCA(c); err != nil {
				return err
			}
			if err := checkNoEarlierBackupKey(c); err != nil {
				return err
			}

			out := cmd.OutOrStdout()
			fmt.Fprintf(out, "Member %s will create a new CA for trust domain %s, with no entries or secrets.\n"+
				"No existing agent or workload will trust it. If you have the old data or a backup, stop here.\n",
				c.Name, c.TrustDomain)
			if err := confirmed("trust domain", c.TrustDomain, confirm, cmd.InOrStdin(), out); err != nil {
				return err
			}

			if err := durable.PrivateDir(c.DataDir); err != nil {
				return fmt.Errorf("opening data_dir: %w", err)
			}
			note := firststart.Note{State: firststart.Forced, At: time.Now()}
			if err := firststart.Write(c.DataDir, note); err != nil {
				return err
			}
			fmt.Fprintln(out, "Allowed a new CA. If the member is not running, start it within an hour.")
			return nil
		},
	}, behaviour{files: createsFiles})
	cmd.Flags().StringVarP(&file, "config", "c", config.DefaultServerFile, "configuration file of the member")
	cmd.Flags().StringVar(&confirm, "confirm", "", "the trust domain, to confirm without a prompt")
	return cmd
}

func checkWouldCreateCA(c *config.Server) error {
	_, err := os.Lstat(filepath.Join(c.DataDir, "member.json"))
	switch {
	case err == nil:
		return fmt.Errorf("%w: data_dir %s holds a member's data, so the member creates no CA. To start over, "+
			"stop the member, move that directory away, and repeat the command",
			identity.ErrPrecondition, c.DataDir)
	case !errors.Is(err, fs.ErrNotExist):
		return fmt.Errorf("reading data_dir: %w", err)
	case c.JoinTokenFile != "":
		return fmt.Errorf("%w: this member has a join_token_file, so it joins a cluster and creates no CA. Run the "+
			"command on the first member", identity.ErrPrecondition)
	case c.Backup.Restore != "":
		return fmt.Errorf("%w: backup.restore is set, so this member restores a backup and creates no CA. To start "+
			"over, first remove that setting", identity.ErrPrecondition)
	case c.Kubernetes.Forms() && c.Name != c.Kubernetes.StatefulSet+"-0":
		return fmt.Errorf("%w: only pod %s-0 creates a CA. Run the command there",
			identity.ErrPrecondition, c.Kubernetes.StatefulSet)
	}
	return nil
}

// checkNoEarlierBackupKey keeps a new CA from taking the key that init has stored for an earlier one. That cluster may
// have replaced the key, and the member cannot update the file. A first start removes the note of init, so the key is
// unused while that note is there, even if its grant is no longer valid.
func checkNoEarlierBackupKey(c *config.Server) error {
	path := sealkey.FirstBackupKey(c)
	if note, _ := firststart.Read(c.DataDir); path == "" || note.State != "" {
		return nil
	}
	return fmt.Errorf("%w: the new CA would encrypt its backups with the key in %s, which an earlier cluster may "+
		"have replaced. Stop the member, move that file away, and repeat the command. Before you start the member, "+
		"give it a key that you have: `countersign init first --ensure --dir %s --backup-key-file FILE`",
		identity.ErrPrecondition, path, shellword.Quote(filepath.Dir(path)))
}

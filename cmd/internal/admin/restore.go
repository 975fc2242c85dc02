//go:build linux

package admin

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/service"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/member"
	"countersign.io/countersign/server/member/backups"
	"countersign.io/countersign/server/member/datadir"
	"countersign.io/countersign/server/member/firststart"
	"countersign.io/countersign/server/member/sealkey"
)

func backupRestore(a *admin) *cobra.Command {
	var key, file string
	restoreCmd := a.declare(&cobra.Command{
		Use: "restore DIR|FILE -c FILE", Short: "Restore a lost cluster from a backup, on this machine",
		Args:        cobra.MatchAll(cobra.ExactArgs(1), cli.NoEmptyArgument),
		Annotations: map[string]string{cli.Warns: "true"},
		Long: `Restore the cluster from a backup, on this machine, after all its members are lost. The configured data_dir must be
absent, empty, or hold only key files. If the backup's key was lost with the member, pass your saved copy with --key.
The whole backup is verified before anything is written. On a machine that has no settings yet, use "init restore".

DIR is a directory of backups, or their prefix in a bucket. The command chooses the backup with the newest data, which
is not always the newest file, and says what it passed over. It refuses to choose between the backups of two clusters.

No member of the lost cluster may be running, or start later with its old data directory. It would continue as the old
cluster, in conflict with the restored one.`,
		Example: `  countersign backup restore /var/lib/countersign-backup -c /etc/countersign/server.yaml
  countersign backup restore countersign.backup -c server.yaml --key - < backup.key`,
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := config.LoadServer(file)
			if errors.Is(err, os.ErrNotExist) && !cmd.Flags().Changed("config") {
				return fmt.Errorf("%w. Pass the member's configuration file with -c", err)
			}
			if err != nil {
				return err
			}
			d, err := datadir.At(c)
			if err != nil {
				return err
			}
			hasUnit := service.Runs(cmd.Context(), "countersign", file)
			d.StartCommand = "countersign server run -c " + shellword.Quote(file)
			if hasUnit {
				d.StartCommand = "systemctl enable --now countersign"
			}
			if err := firststart.CancelForRestore(c.DataDir, time.Now()); err != nil {
				return err
			}
			// The restored member's own settings decide which key is in force afterwards.
			if d.KeysOf, err = withKeyFlag(cmd, c, key); err != nil {
				return err
			}
			choice, err := backups.Choose(cmd.Context(), d.KeysOf, args[0])
			if err != nil {
				return err
			}
			res, err := d.Restore(cmd.Context(), c, choice.Path, time.Now(), readProgress(cmd))
			if err != nil {
				return err
			}
			if hasUnit && c.Backup.Dir != "" {
				res.Next = append(res.Next, "Once the member runs, enable its timers: `systemctl enable --now "+
					"countersign-check.timer countersign-rehearse.timer`")
			}
			a.confirm("Restored member %s in %s", res.Member, res.DataDir)
			report := struct {
				*datadir.Restored
				PassedOver []backups.PassedOver `json:"passed_over,omitempty"`
			}{res, choice.PassedOver}
			return a.out.Print(cmd.OutOrStdout(), report, func() cli.Table { return restoredTable(res, choice) })
		},
	}, behaviour{files: createsFiles})
	restoreCmd.Flags().StringVar(&key, "key", "", keyFlagHelp)
	restoreCmd.Flags().StringVarP(&file, "config", "c", "/etc/countersign/server.yaml",
		"configuration file of the member to restore")
	return restoreCmd
}

// chosenTable describes a backup, and the files that were passed over for it.
func chosenTable(r backups.Report, choice backups.Choice) cli.Table {
	t := backupTable(r)
	label := "passed over"
	for _, phrase := range choice.Explain() {
		t.Rows = append(t.Rows, []string{label, phrase})
		label = ""
	}
	return t
}

func restoredTable(r *datadir.Restored, choice backups.Choice) cli.Table {
	t := chosenTable(r.Backup, choice)
	for i, n := range r.Next {
		label := "next step " + strconv.Itoa(i+1)
		t.Rows = append(t.Rows, []string{label, n})
		t.Advice = append(t.Advice, label)
	}
	return t
}

func backupRehearse(a *admin) *cobra.Command {
	var key, file string
	cmd := a.declare(&cobra.Command{
		Use: "rehearse [DIR|FILE] -c FILE", Short: "Test that a backup can be restored, and show its age",
		Args: cobra.MaximumNArgs(1),
		Long: `Test that a backup can be restored. The command restores it into a temporary directory, starts an
isolated member there, has that member sign under the cluster's authority, and removes the directory. It does not
contact the running cluster.

In DIR, or in backup.dir without an argument, it tests the backup that "backup restore" would choose. That is the one
with the newest data, whichever member made it.

The test fails if only the member's seal key file decrypts the backup, because that file is lost with the member.`,
		Example: `  countersign backup rehearse -c /etc/countersign/server.yaml
  kubectl exec -n countersign countersign-0 -- /countersign backup rehearse -c /etc/countersign/server.yaml`,
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := config.LoadServer(file)
			if errors.Is(err, os.ErrNotExist) && !cmd.Flags().Changed("config") {
				return fmt.Errorf("%w. Pass the member's configuration file with -c", err)
			}
			if err != nil {
				return err
			}
			if c, err = withKeyFlag(cmd, c, key); err != nil {
				return err
			}
			path := ""
			if len(args) > 0 {
				path = args[0]
			}
			choice, err := backups.Choose(cmd.Context(), c, path)
			if err != nil {
				return err
			}
			res, err := member.Rehearse(cmd.Context(), c, choice.Path, readProgress(cmd))
			if err != nil {
				return err
			}
			if used := cmp.Or(c.Backup.Key, res.Backup.Header.Key); sealkey.InFolder(used, c.DataDir) {
				fmt.Fprintf(cmd.ErrOrStderr(),
					"warning: the backup's key is inside data_dir, so losing that directory would make the backup "+
						"useless. Keep a copy of %s elsewhere\n",
					used)
			}
			report := struct {
				*member.Rehearsal
				PassedOver []backups.PassedOver `json:"passed_over,omitempty"`
			}{res, choice.PassedOver}
			return a.out.Print(cmd.OutOrStdout(), report, func() cli.Table { return rehearsalTable(res, choice) })
		},
	}, behaviour{files: readsFiles})
	cmd.Flags().StringVar(&key, "key", "", keyFlagHelp)
	cmd.Flags().StringVarP(&file, "config", "c", "/etc/countersign/server.yaml", "configuration file of a member")
	return cmd
}

func rehearsalTable(r *member.Rehearsal, choice backups.Choice) cli.Table {
	t := chosenTable(r.Backup, choice)
	t.Rows = append(t.Rows, []string{"age", (time.Duration(r.Age) * time.Second).String()},
		[]string{
			"restore test",
			fmt.Sprintf("passed in %.1f s (restored the backup, started a member, and signed with the cluster's CA)",
				r.Seconds),
		})
	return t
}

// verifyBackup reads a whole backup, and counts what its state holds.
func verifyBackup(cmd *cobra.Command, c *config.Server, f io.ReadSeeker) (*backups.StateReport, error) {
	sum, err := backups.Verify(cmd.Context(), c, f, spiffeid.TrustDomain{}, readProgress(cmd))
	if err != nil {
		return nil, err
	}
	return backups.ReportState(sum), nil
}

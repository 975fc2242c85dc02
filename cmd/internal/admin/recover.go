//go:build linux

package admin

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/config"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/server/member/datadir"
)

func recoverCommand(a *admin) *cobra.Command {
	var file, confirm string
	cmd := a.declare(&cobra.Command{
		Use: "recover -c FILE", Short: "Recover from a permanent loss of quorum, with this member as the only one",
		Args:        cobra.NoArgs,
		Annotations: map[string]string{cli.Warns: "true"},
		Long: `Recover from the permanent loss of a majority of the members. The member in this configuration becomes a one-member
cluster with the data that it has. Stop the member first. The command shows what it will do, and asks you to confirm by
typing the member's name.

Writes that had not been replicated to this member are lost. Never start the other members with their old data again: a
majority of them would form the old cluster, and both clusters would issue certificates (split brain).
docs/operate/cluster.md says what to do before and after.

On Kubernetes, the command cannot run in a member's pod, because the member runs there. Save a backup in that pod and
restore it instead, as docs/operate/backup-kubernetes.md describes.`,
		Example: "  countersign cluster recover -c /etc/countersign/server.yaml\n" +
			"  countersign cluster recover -c /etc/countersign/server.yaml --confirm ca-2",
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := config.LoadServer(file)
			if err != nil {
				return err
			}
			return recoverMember(c, confirm, cmd.InOrStdin(), cmd.OutOrStdout())
		},
	}, behaviour{files: changesFiles})
	cmd.Flags().StringVarP(&file, "config", "c", "/etc/countersign/server.yaml", "configuration file of the member")
	cmd.Flags().StringVar(&confirm, "confirm", "", "the member's name, to confirm without a prompt")
	_ = cmd.MarkFlagRequired("config")
	return cmd
}

// recoverMember changes nothing before the name is confirmed.
func recoverMember(c *config.Server, confirm string, in io.Reader, out io.Writer) error {
	d, err := datadir.At(c)
	if err != nil {
		return err
	}
	changed := false
	err = d.Recover(c, func(r raft.Recovery) error {
		changed = true
		explain(out, c, r)
		return confirmed("member", c.Name, confirm, in, out)
	})
	if err != nil {
		return err
	}
	if !changed {
		fmt.Fprintf(out, "Member %s is already a one-member cluster. Nothing was changed.\n", c.Name)
		return nil
	}
	fmt.Fprintf(out, `
Recovered member %s as a one-member cluster. Start the member as you usually do, and check its health:
  countersign cluster status
The cluster has no redundancy yet. Empty the data_dir of each removed member, and join it again with a new token:
  countersign token create --server
`, c.Name)
	return nil
}

// explain describes all effects of the recovery before it begins.
func explain(out io.Writer, c *config.Server, r raft.Recovery) {
	fmt.Fprintf(out, `This turns member %s of trust domain %s into a one-member cluster, using the data in %s.

The member keeps its whole Raft log, up to entry %d of term %d. Changes at the end of the log take effect even if they
were never acknowledged. Acknowledged changes that had not reached %s are lost.

These members will be removed:
`, c.Name, c.TrustDomain, c.DataDir, r.Last, r.Term, c.Name)
	for _, m := range r.Members {
		if m.ID == c.Name {
			continue
		}
		vote := ""
		if !m.Voter {
			vote = " (non-voter)"
		}
		fmt.Fprintf(out, "  %s at %s%s\n", m.ID, m.Address, vote)
	}
	fmt.Fprintf(out, `
These members must be stopped, and must never run with their old data again. If a majority of them does, there will be
two clusters (split brain). Both would issue identities, and a ban in one would not apply in the other.
If you can bring these members back, stop here and start them instead.

`)
}

package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secretcopy"
)

// confirmPause lies between the two answers that end a wait. In that time, a report that was under way arrives.
const confirmPause = time.Second

func (a *admin) secretUses() *cobra.Command {
	var since, wait time.Duration
	var ignoreUnknown bool
	cmd := a.namesSecret(&cobra.Command{
		Use: "uses NAME", Short: "Show who has which version of a secret now, and who has read it",
		Long: `Show who has which version of a secret now, and who has read it. The first table lists the holders that agents
report, however long ago they read the secret. A holder's state is one of these:

  current  It has the newest version.
  old      It has another version, for example in its environment.
  silent   Its agent or sidecar has stopped reporting. The row shows the last report.
  unknown  It has read the secret within --since, but nothing reports what it has now, as with a Vault client.
           If it has read an old version without watching the secret, the row shows that version.

The second table adds up the reads in the audit logs of all members. If a part of the logs cannot be read, the command
says so on standard error. The reads include those that an agent served from its memory, which it reports within two
minutes.

With --wait, the exit code is 0 once no known holder has an old version. It is 1 if the time runs out first, which also
happens while a member or a known holder is silent. It is also 1 if an unknown reader's row shows an old version,
unless you give --ignore-unknown.`,
		Example: "  countersign secret uses shop/db-password --since 24h\n" +
			"  countersign secret uses shop/db-password --wait 10m",
		RunE: func(cmd *cobra.Command, args []string) error {
			if since <= 0 {
				return fmt.Errorf("%w: --since %v must be a positive duration, such as 24h", identity.ErrInvalid, since)
			}
			req := &adminv1.ListSecretUsesRequest{Name: args[0], Since: durationpb.New(since)}
			if cmd.Flags().Changed("wait") {
				return a.awaitNewestVersion(cmd, req, wait, ignoreUnknown)
			}

			res, err := a.askUses(cmd, req)
			if err != nil {
				return err
			}
			if res.NewestVersion == 0 && !secret.Reserved(req.Name) { // a slip must not read as "nobody has it"
				warn(cmd, noSuchSecret(req.Name))
			}
			return a.printUses(cmd, res)
		},
	})
	cmd.Flags().DurationVar(&since, "since", 7*24*time.Hour,
		"how far back to look for reads and for disconnected sidecars")
	cmd.Flags().DurationVar(&wait, "wait", 0,
		"how long to wait until no known holder has an old version, such as 10m; 0: check once")
	cmd.Flags().BoolVar(&ignoreUnknown, "ignore-unknown", false,
		"let --wait succeed although an unknown reader has read an old version")
	return cmd
}

func (a *admin) askUses(cmd *cobra.Command,
	req *adminv1.ListSecretUsesRequest) (res *adminv1.ListSecretUsesResponse, _ error) {
	err := a.callSecrets(cmd, func(ctx context.Context, c adminv1.SecretsClient) (err error) {
		res, err = c.ListSecretUses(ctx, req)
		return err
	})
	return res, err
}

// awaitNewestVersion polls the members' memory, which is cheap. Once that shows no old holder, it asks again with the
// audit logs, which name the agents that a restarted member has forgotten.
func (a *admin) awaitNewestVersion(cmd *cobra.Command, full *adminv1.ListSecretUsesRequest, limit time.Duration,
	ignoreUnknown bool) error {
	if secret.Reserved(full.Name) {
		return fmt.Errorf("%w: --wait cannot be used with %q, because workloads hold no versions of database logins "+
			"and transit keys", identity.ErrInvalid, full.Name)
	}

	var last *adminv1.ListSecretUsesResponse
	quick := &adminv1.ListSecretUsesRequest{Name: full.Name, OnlyReported: true}
	// The period keeps its start. Otherwise a long wait would pass as soon as a silent holder dropped out of it.
	start := time.Now().Add(-full.Since.AsDuration())
	ask := func(req *adminv1.ListSecretUsesRequest) error {
		req.Since = durationpb.New(time.Since(start))
		res, err := a.askUses(cmd, req)
		if err != nil {
			return err
		}
		last = res
		return whyNotRotated(full.Name, res)
	}
	// The calls do not end with the limit, because the last one may need longer to search the logs.
	problem := cli.Wait(cmd.Context(), cmd.ErrOrStderr(), limit, func(context.Context) error {
		if err := ask(quick); err != nil {
			return err
		}
		if !retry.Sleep(cmd.Context(), confirmPause) {
			return cmd.Context().Err()
		}
		return ask(full)
	})
	if last == nil || cli.ExitCode(problem) > cli.ExitFailure { // an earlier answer would be out of date
		return problem
	}

	if err := a.printUses(cmd, last); err != nil || problem != nil {
		return cmp.Or(err, problem)
	}
	// No report will ever tell what these readers have, so waiting longer would change nothing.
	if !ignoreUnknown && slices.ContainsFunc(last.Holders, hasReadOldVersion) {
		return fmt.Errorf("%w: a program has read an old version of secret %q, and may still use it. Restart or check "+
			"each reader whose row has the state \"unknown\" and a version, and then add --ignore-unknown",
			identity.ErrPrecondition, full.Name)
	}
	if unknown := countHolders(last, secretcopy.Unknown); unknown > 0 {
		warn(cmd, "it is unknown which version "+prose.Count(unknown, "reader has", "readers have")+
			". Check the rows with the state \"unknown\" before you disable the old value")
	}
	return nil
}

func hasReadOldVersion(h *adminv1.SecretHolder) bool {
	return h.State == secretcopy.Unknown && h.Version != 0
}

// whyNotRotated returns nil if every known holder has the newest version, and nobody who could know of others is
// silent.
func whyNotRotated(name string, res *adminv1.ListSecretUsesResponse) error {
	old := countHolders(res, secretcopy.Old)
	switch {
	case res.NewestVersion == 0 && len(res.Silent) == 0:
		return fmt.Errorf("%w: %s", identity.ErrNotFound, noSuchSecret(name))
	case old > 0:
		return fmt.Errorf("%s an old version of secret %q. The newest version is %d",
			prose.Count(old, "holder still has", "holders still have"), name, res.NewestVersion)
	case len(res.Silent) > 0:
		return fmt.Errorf("cannot tell whether all holders have the newest version: %s", res.Silent[0])
	}
	return nil
}

func noSuchSecret(name string) string {
	return fmt.Sprintf("secret %q does not exist", name)
}

func countHolders(res *adminv1.ListSecretUsesResponse, state string) (n int) {
	for _, h := range res.Holders {
		if h.State == state {
			n += int(max(h.Count, 1))
		}
	}
	return n
}

func (a *admin) printUses(cmd *cobra.Command, res *adminv1.ListSecretUsesResponse) error {
	warn(cmd, res.Gaps...)
	warn(cmd, res.Silent...)
	if res.UnheardAgents {
		warn(cmd, "some agents are disconnected. If their workloads read the secret before the period of --since, "+
			"they are not listed. To see the agents, run: `countersign agent list`")
	}

	out := cmd.OutOrStdout()
	if len(res.Holders) > 0 && !a.out.JSON() && !a.out.Names() {
		err := a.out.Print(out, res, func() cli.Table { return holderTable(res) })
		if err != nil || len(res.Uses) == 0 {
			return err
		}
		fmt.Fprintln(out)
	}
	return a.out.Print(out, res, func() cli.Table { return readTable(res) })
}

func holderTable(res *adminv1.ListSecretUsesResponse) cli.Table {
	t := cli.Table{Header: []string{"HOLDER", "VIA", "STATE", "VERSION", "PLACE", "COPIES", "MACHINE"}}
	for _, h := range res.Holders {
		t.Rows = append(t.Rows, []string{
			h.Id, orDash(h.Via), h.State, number(h.Version), orDash(h.Place), number(h.Count), orDash(h.Machine),
		})
	}
	return t
}

func readTable(res *adminv1.ListSecretUsesResponse) cli.Table {
	t := cli.Table{Header: []string{"READER", "VIA", "VERSION", "READS", "FIRST", "LAST", "MACHINE"}}
	for _, u := range res.Uses {
		t.Rows = append(t.Rows, []string{
			u.Reader, orDash(u.Via), number(u.Version), number(u.Count), timeCell(u.First), timeCell(u.Last),
			orDash(u.Machine),
		})
	}
	return t
}

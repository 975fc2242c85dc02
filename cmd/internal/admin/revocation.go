package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
	"countersign.io/countersign/internal/task/idle"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/secrets/secret"
)

// revocationCommand returns the group "revocation".
func revocationCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "revocation", Short: "Revoke stolen SVIDs",
		Long: `Members, agents and proxies reject a revoked SVID at once. Programs that verify SVIDs themselves, and
federated trust domains, accept it until it expires. docs/fix/stolen-key.md has all steps after a theft.`,
	}
	a.flags(cmd)
	cmd.AddCommand(a.revocationCreate(), a.revocationList(), a.revocationShow(), a.revocationDelete())
	return cmd
}

func (a *admin) callRevocations(cmd *cobra.Command, f func(context.Context, adminv1.RevocationsClient) error) error {
	return a.connect(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		return f(ctx, adminv1.NewRevocationsClient(conn))
	})
}

func (a *admin) revocationCreate() *cobra.Command {
	req := &adminv1.CreateRevocationRequest{}
	cmd := &cobra.Command{
		Use: "create", Short: "Revoke one certificate, or all earlier SVIDs of an ID, an agent or a person",
		SuggestFor: []string{"revoke"}, // before "bundle revoke", which removes a root
		Long: `Revoke SVIDs, and report who enforces that, who must get a new SVID by hand, and which secrets to
replace. A workload that an agent serves gets a new key and SVID automatically. The command needs the role on-call, and
with --block the role operator. The SVIDs of admins, people and downstream clusters need the role security.`,
		Example: `  countersign revocation create --serial 4f1c9a60d2e87b35 --reason "key leaked"
  countersign revocation create --id spiffe://example.org/web
  countersign revocation create --person alice@example.org --block 24h`,
		Args: cobra.NoArgs,
	}
	f := cmd.Flags()
	f.Var(&onceFlag{&req.Serial}, "serial", "revoke the certificate with this serial number, in hex")
	f.Var(&onceFlag{&req.Id}, "id", "revoke all SVIDs that were issued so far for this SPIFFE ID")
	f.Var(&onceFlag{&req.Agent}, "agent", "revoke the SVID of this agent, and all that were issued through it so far")
	f.Var(&onceFlag{&req.Person}, "person", "revoke the sessions of everyone who has had this email address, name or "+
		"subject")
	f.StringVar(&req.Reason, "reason", "", "the reason, which is stored with the revocation")
	block := f.Duration("block", 0,
		"also block new SVIDs for this long (at most 30d); replaces an earlier block, and 0 lifts it")
	f.BoolVar(&req.Force, "force", false, "revoke a serial number that is not in any audit log (needs the role "+
		"security)")
	cli.ReadFlags(f, cli.AsID, "id")
	var earlier []*adminv1.Agent
	cmd.RunE = func(cmd *cobra.Command, _ []string) (err error) {
		a.timeout = a.timeoutOr(cmd, 30*time.Second) // the member's searches of the audit logs share this time
		if req.Id = typed.ID(req.Id); f.Changed("block") {
			req.Block = durationpb.New(*block)
		}
		if req.Agent, earlier, err = a.agentNamed(cmd, req.Agent); err != nil {
			return err
		}
		made, err := a.createRevocation(cmd, req)
		if err != nil {
			return err
		}
		// An attacker can go on renewing an agent SVID that was stolen before the machine got a new certificate, so a
		// name must also cover the agents that it meant earlier.
		for _, g := range earlier {
			req.Agent = g.Id
			if _, err := a.createRevocation(cmd, req); err != nil {
				return fmt.Errorf("agent %s was revoked, but not all earlier agents with its name were, so repeat "+
					"the command: %w", made.Name, err)
			}
			made.Warnings = append(made.Warnings, fmt.Sprintf("an earlier agent with this name was revoked too. To "+
				"see its report, run: `countersign revocation show %s`", shellword.Quote(g.Id)))
		}
		a.confirm("Created the revocation of %s", made.Name)
		if made.Report != nil { // the member has searched the audit logs already
			return a.printRevocation(cmd, made)
		}
		// The revocation is in force, so a report that fails is no failure of the command.
		if full, err := a.getRevocation(cmd, made.Name); err != nil {
			made.Warnings = append(made.Warnings, fmt.Sprintf("the revocation was created, but its report could not "+
				"be fetched (%v). To see the report, run: `countersign revocation show %s`",
				err, shellword.Quote(made.Name)))
		} else {
			made.Report, made.Warnings = full.Report, append(made.Warnings, full.Warnings...)
		}
		return a.printRevocation(cmd, made)
	}
	// A dry run ends at the first revocation, so the member's preview lacks the others.
	addEarlier := func(_ *cobra.Command, _ []string, res *adminv1.PreviewResponse) {
		for _, g := range earlier {
			loss := "the same would apply to the earlier agent " + g.Id + ", which has the same name"
			res.Effects, res.Losses = append(res.Effects, loss), append(res.Losses, loss)
		}
	}
	return a.declare(cmd, behaviour{dryRun: true, addToPreview: addEarlier, strict: true, brief: true})
}

// createRevocation repeats a request that a member could not complete, as when the leader failed in the middle of it.
// Unlike other changes, a revocation may be made twice: the second also covers the SVIDs that were issued in between.
func (a *admin) createRevocation(cmd *cobra.Command,
	req *adminv1.CreateRevocationRequest) (r *adminv1.Revocation, err error) {
	const attempts = 3
	began, sent := time.Now(), false
	for range attempts {
		err = a.callRevocations(cmd, func(ctx context.Context, c adminv1.RevocationsClient) (err error) {
			sent = true
			r, err = c.CreateRevocation(ctx, req)
			return err
		})
		if !sent || !errors.Is(err, identity.ErrUnavailable) {
			return r, err
		}
		// An answer this slow comes from a member that has already waited for an election.
		if a.timeout > 0 && time.Since(began) > min(a.timeout/2, 7*time.Second) {
			break
		}
	}
	return nil, fmt.Errorf("%w\nThe revocation may not be in force. It is safe to repeat this command", err)
}

func (a *admin) getRevocation(cmd *cobra.Command, name string) (r *adminv1.Revocation, err error) {
	err = a.callRevocations(cmd, func(ctx context.Context, c adminv1.RevocationsClient) (err error) {
		r, err = c.GetRevocation(ctx, &adminv1.RevocationRequest{Name: name})
		return err
	})
	return r, err
}

// withRevocation calls f with a name. If there is no such revocation, it tries the agents of that name, the
// latest first. A revoked agent attests again, and so has a new ID at once if its certificate was renewed meanwhile.
func (a *admin) withRevocation(cmd *cobra.Command, name string, f func(name string) error) error {
	if strings.Contains(name, "://") {
		return f(typed.ID(name))
	}
	err := f(name)
	if cli.ExitCode(err) != cli.ExitCode(identity.ErrNotFound) {
		return err
	}
	id, earlier, findErr := a.agentNamed(cmd, name)
	if findErr != nil || id == name {
		return err
	}
	err = f(id)
	for len(earlier) > 0 && cli.ExitCode(err) == cli.ExitCode(identity.ErrNotFound) {
		err, earlier = f(earlier[0].Id), earlier[1:]
	}
	noteSuperseded(cmd, earlier)
	return err
}

func (a *admin) revocationShow() *cobra.Command {
	return &cobra.Command{
		Use: "show NAME", Short: "Show a revocation, who enforces it, and what is left to do", Args: cobra.ExactArgs(1),
		Long: "Show a revocation and its report. NAME is the revoked serial number, SPIFFE ID, agent, address or\n" +
			"removed Kubernetes cluster.",
		Example: "  countersign revocation show spiffe://example.org/web", ValidArgsFunction: a.completeRevocations,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.withRevocation(cmd, args[0], func(name string) error {
				r, err := a.getRevocation(cmd, name)
				if err != nil {
					return err
				}
				return a.printRevocation(cmd, r)
			})
		},
	}
}

func (a *admin) printRevocation(cmd *cobra.Command, r *adminv1.Revocation) error {
	warn(cmd, r.Warnings...)
	cutOff := r.Kind == "ban" || r.Kind == "kube-cluster" || time.Now().Before(r.BlockedUntil.AsTime())
	return a.out.Print(cmd.OutOrStdout(), r, func() cli.Table {
		t := cli.Describe(r.Name, r, cli.Words{
			"created_at":    cli.Row("created", timeCell(r.CreatedAt)+" by "+orDash(r.CreatedBy)),
			"created_by":    nil,
			"blocked_until": cli.Row("blocked until", blockCell(r)),
			"report":        nil,
		})
		if a.omitsRecord(cmd) {
			t.Rows = nil
			if r.SpiffeId != r.Name {
				t.Rows = cli.Row("SPIFFE ID", r.SpiffeId)
			}
			if r.BlockedUntil != nil {
				t.Rows = append(t.Rows, cli.Row("blocked until", blockCell(r))...)
			}
		}
		t.Rows = slices.Concat(taskRows(r.Report), enforcementRows(r.Kind, cutOff, r.Report), t.Rows)
		t.Advice = []string{"not listed"}
		return t
	})
}

// blockCell says until when the ID gets no SVID. A block that is over blocks nothing.
func blockCell(r *adminv1.Revocation) string {
	if r.BlockedUntil != nil && time.Now().After(r.BlockedUntil.AsTime()) {
		return "ended"
	}
	return timeCell(r.BlockedUntil)
}

// taskRows says what is left for a person to do after a revocation.
func taskRows(r *adminv1.RevocationReport) (rows [][]string) {
	for _, h := range r.GetHolders() {
		rows = append(rows, []string{"action needed", h.Who + ": " + h.Action})
	}

	var databases []string // their logins are read like secrets, but nobody can replace one
	for i, name := range slices.Concat(r.GetSecrets(), r.GetReadableSecrets()) {
		switch database, isLogin := strings.CutPrefix(name, secret.DatabasePrefix); {
		case isLogin:
			databases = append(databases, database)
		case i < len(r.Secrets):
			rows = append(rows, []string{"replace secret", name})
		default:
			rows = append(rows, []string{"replace secret", name + " (may have been read)"})
		}
	}
	if r.GetSecretsIncomplete() {
		rows = append(rows, []string{"not listed", "an attacker may have read more secrets. To see who may read " +
			"which, run: `countersign secret policy list`"})
	} else if r.GetSecretsSince() != nil && len(r.Secrets) == 0 {
		rows = append(rows, []string{"secrets read", "none since " + timeCell(r.SecretsSince)})
	}
	if len(databases) > 0 {
		rows = append(rows, []string{"database logins", strings.Join(databases, ", ") + ": the logins of the " +
			"revoked SVIDs end automatically. If the attacker may know another login, revoke its ID too. To list " +
			"the logins, run: `countersign database leases`"})
	}
	return rows
}

// enforcementRows says who still accepts the revoked SVIDs, and then who does not.
func enforcementRows(kind string, cutOff bool, r *adminv1.RevocationReport) (rows [][]string) {
	if r == nil {
		return nil
	}
	add := func(name, format string, args ...any) {
		rows = append(rows, []string{name, fmt.Sprintf(format, args...)})
	}
	if kind == "person" {
		add("enforced by", "the members; nothing else accepts a person's SVID")
	} else {
		for _, m := range r.SilentMembers {
			add("not enforced yet by", "possibly member %s, which did not answer", m)
		}
		for _, l := range r.Behind {
			add("not enforced yet by", "%s %s: %s", l.Kind, strings.TrimSuffix(l.Name+" at "+l.Agent, " at "), l.Why)
		}
		if more := int(r.BehindCount) - len(r.Behind); more > 0 {
			add("not enforced yet by", "%s", prose.Count(more, "more agent or proxy", "more agents or proxies"))
		}
		rows = append(rows, holderRows(r.TrustHolders)...)
		add("not enforced by", "programs that verify SVIDs themselves, and federated trust domains, until the SVID "+
			"expires")
		// The cluster cannot know who has such a connection, because any program with an SVID may have accepted one.
		add("open connections", "Countersign's own proxy closes them. Restart any other proxy or program that an "+
			"attacker may be connected to")
		add("enforced by", "the members, %s and %s",
			prose.Count(r.Agents, "agent", "agents"), prose.Count(r.Proxies, "proxy", "proxies"))
	}

	served := prose.Count(r.ServedWorkloads, "workload gets", "workloads get")
	if r.ServedWorkloads > 0 && cutOff {
		add("served by agents", "%s no new SVID for now", served)
	} else if r.ServedWorkloads > 0 {
		add("served by agents", "%s a new key and SVID automatically", served)
	}
	return append(rows, cli.Row("person", r.People...)...)
}

func listRevocations(ctx context.Context, c adminv1.RevocationsClient) (*adminv1.ListRevocationsResponse, error) {
	all := &adminv1.ListRevocationsResponse{}
	for page := (&adminv1.ListRevocationsRequest{}); ; {
		res, err := c.ListRevocations(ctx, page)
		if err != nil {
			return nil, err
		}
		idle.Progress(ctx)
		all.Revocations = append(all.Revocations, res.Revocations...)
		if page.PageToken = res.NextPageToken; page.PageToken == "" {
			return all, nil
		}
	}
}

func (a *admin) completeRevocations(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.completeBy(cmd, args, func(ctx context.Context, conn *grpc.ClientConn) (names []string, err error) {
		res, err := listRevocations(ctx, adminv1.NewRevocationsClient(conn))
		for _, r := range res.GetRevocations() {
			names = append(names, r.Name)
		}
		return names, err
	})
}

func (a *admin) revocationList() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "list", Short: "List the revocations", Args: cobra.NoArgs, Example: "  countersign revocation list",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.download(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				res, err := listRevocations(ctx, adminv1.NewRevocationsClient(conn))
				if err != nil {
					return err
				}
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table {
					t := cli.Table{Wide: 2, Header: []string{
						"NAME", "KIND", "CREATED", "BLOCKED UNTIL", "EXPIRES", "REASON", "SPIFFE ID", "CREATED BY",
					}}
					for _, r := range res.Revocations {
						t.Rows = append(t.Rows, []string{
							r.Name, r.Kind, timeCell(r.CreatedAt), blockCell(r), timeCell(r.ExpiresAt),
							orDash(r.Reason), orDash(r.SpiffeId), orDash(r.CreatedBy),
						})
					}
					return t
				})
			})
		},
	}, behaviour{filters: &filters{}})
}

func (a *admin) revocationDelete() *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "delete NAME", Short: "Undo a revocation, and lift its block", Args: cobra.ExactArgs(1),
		Long: `Undo a revocation. The SVIDs that it covered are accepted again, including an attacker's copies.
You do not need to clean up revocations. Each is deleted automatically when everything that it covers has expired.`,
		Example: "  countersign revocation delete spiffe://example.org/web", ValidArgsFunction: a.completeRevocations,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.withRevocation(cmd, args[0], func(name string) error {
				return a.callRevocations(cmd, func(ctx context.Context, c adminv1.RevocationsClient) error {
					res, err := c.DeleteRevocation(ctx, &adminv1.RevocationRequest{Name: name})
					if err != nil {
						return err
					}
					warn(cmd, res.Warnings...)
					return a.printIfJSON(cmd, res)
				})
			})
		},
	}, behaviour{dryRun: true, strict: true, done: "Deleted the revocation of NAME"})
}

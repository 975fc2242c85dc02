package admin

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/api/words"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

func entryCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "entry",
		Short: "Manage registration entries, which give SPIFFE IDs to workloads",
		Long: `An entry gives a SPIFFE ID to every workload that has all of its selectors. Pods need none: without an entry a pod is
spiffe://TRUST-DOMAIN/ns/NAMESPACE/sa/SERVICEACCOUNT.

Selectors: ` + strings.Join(identity.SelectorNames(), ", ") + `.
Placeholders such as {k8s:ns} in the ID, the DNS names and the common name are filled from the workload's selectors.
Without k8s:cluster:NAME, an entry matches the pods of every Kubernetes cluster. The chart's default name is main.

An ENTRY-ID may be shortened to a unique prefix: update and delete need at least 12 characters.
The SPIFFE ID of an entry also names it, if no other entry has that.`,
	}
	a.flags(cmd)
	cmd.AddCommand(entryCreate(a), entryUpdate(a), entryList(a), entryShow(a), entryExplain(a), entryDelete(a))
	return cmd
}

// entryFlags are the fields of an entry. The expiry is a duration, which is easier to type than a date.
type entryFlags struct {
	e                *adminv1.Entry
	x509, jwt, after time.Duration
}

func (f *entryFlags) add(a *admin, cmd *cobra.Command) {
	f.e = &adminv1.Entry{}
	p := cmd.Flags()
	p.StringSliceVarP(&f.e.Selectors, "selector", "s", nil,
		"type:name:value that the workload must have (repeatable: all must match)")
	p.StringVar(&f.e.SpiffeId, "id", "", "the SPIFFE ID, or a template of it")
	p.DurationVar(&f.x509, "x509-ttl", 0, "lifetime of X.509-SVIDs (default the trust domain's)")
	p.DurationVar(&f.jwt, "jwt-ttl", 0, "lifetime of JWT-SVIDs (default the trust domain's)")
	p.StringArrayVar(&f.e.JwtClaims, "jwt-claim", nil,
		"`NAME=VALUE`, a further claim of JWT-SVIDs; needs the role security (repeatable)")
	p.BoolVar(&f.e.JwtUnique, "jwt-unique", false, "give each JWT-SVID a unique jti claim, which turns off caching "+
		"in agents")
	p.StringSliceVar(&f.e.DnsNames, "dns", nil, "DNS name in the certificate, or a template (repeatable)")
	p.StringVar(&f.e.CommonName, "common-name", "", "common name in the certificate, or a template (default: none)")
	p.StringSliceVar(&f.e.IpAddresses, "ip", nil, "IP address in the certificate (repeatable)")
	p.BoolVar(&f.e.AllowChosenNames, "allow-chosen-names", false,
		"accept that a workload's owner can choose the common name, or obtain the addresses "+
			"(docs/reference/threat-model.md)")
	p.StringVar(&f.e.Hint, "hint", "", "a hint for workloads with several identities")
	p.StringSliceVar(&f.e.FederatesWith, "federates-with", nil,
		"federated trust domain whose bundle the workload gets (repeatable)")
	p.StringVar(&f.e.KeepDefault, "keep-default", "",
		"first or last: pods also keep their default ID, in this position (default: this entry replaces it)")
	p.StringVar(&f.e.AdminRole, "admin-role", "",
		"the identity may administer the cluster as reader, on-call, operator or security (docs/admin/roles.md)")
	cli.ReadFlags(p, cli.AsSelector, "selector")
	cli.ReadFlags(p, cli.AsID, "id")
	cli.ReadFlags(p, cli.AsWord, "dns", "keep-default", "admin-role")
	cli.ReadFlags(p, cli.AsTrustDomain, "federates-with")
	a.scopeFlag(cmd, "admin-scope",
		"limit the admin role (reader or operator) to this scope instead of the whole trust domain")
	p.BoolVar(&f.e.Admin, "admin", false, "the same as --admin-role security")
	p.BoolVar(&f.e.Downstream, "downstream", false,
		"the identity is a downstream CA cluster, which may request an intermediate CA certificate (preview)")
	p.DurationVar(&f.after, "expires-in", 0, "the entry expires after this time")
	_ = cmd.RegisterFlagCompletionFunc("admin-role",
		cobra.FixedCompletions([]string{"reader", "on-call", "operator", "security"},
			cobra.ShellCompDirectiveNoFileComp))
	_ = cmd.RegisterFlagCompletionFunc("keep-default",
		cobra.FixedCompletions([]string{identity.DefaultFirst, identity.DefaultLast},
			cobra.ShellCompDirectiveNoFileComp))
	_ = cmd.RegisterFlagCompletionFunc("federates-with",
		func(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
			return a.completeFederations(cmd, nil, "")
		})
	_ = cmd.RegisterFlagCompletionFunc("selector", completeSelectors)
}

// complete sets the fields whose flags have another form.
func (f *entryFlags) complete() {
	if slices.Equal(f.e.JwtClaims, []string{""}) {
		f.e.JwtClaims = nil
	}
	if f.x509 != 0 {
		f.e.X509Ttl = durationpb.New(f.x509)
	}
	if f.jwt != 0 {
		f.e.JwtTtl = durationpb.New(f.jwt)
	}
	if f.after != 0 {
		f.e.ExpiresAt = timestamppb.New(time.Now().Add(f.after))
	}
}

func entryCreate(a *admin) *cobra.Command {
	var f entryFlags
	cmd := a.declare(&cobra.Command{
		Use: "create", Short: "Create an entry", Args: cobra.NoArgs,
		Example: `  countersign entry create -s k8s:cluster:main -s k8s:ns:prod -s k8s:sa:web --id spiffe://example.org/web --dns web.prod.svc
  countersign entry create -s k8s:cluster:edge --id 'spiffe://example.org/edge/{k8s:ns}/{k8s:sa}'
  countersign entry create -s k8s:cluster:main -s k8s:ns:ops -s k8s:sa:deployer --id spiffe://example.org/deployer --admin-role operator
  countersign entry create -s unix:user:postgres -s agent:label:role:db --id spiffe://example.org/db --x509-ttl 30m`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			f.complete()
			f.e.AdminRole = scopedRole(cmd, "admin-scope", f.e.AdminRole)
			return a.change(cmd, func(ctx context.Context, conn *client.Reporting) (outcome, error) {
				e, err := adminv1.NewAdminClient(conn).CreateEntry(ctx, f.e)
				a.confirm("Created entry %s (%s)", e.GetId(), e.GetSpiffeId())
				return entryOutcome(e, err)
			})
		},
	}, behaviour{dryRun: true, strict: true, accept: true, brief: true})
	f.add(a, cmd)
	return cmd
}

func entryOutcome(e *adminv1.Entry, err error) (outcome, error) {
	if err != nil {
		return outcome{}, err
	}
	return outcome{value: e, warnings: &e.Warnings, table: func() cli.Table { return describeEntry(e) }}, nil
}

func entryUpdate(a *admin) *cobra.Command {
	var f entryFlags
	var add, remove []string
	cmd := a.declare(&cobra.Command{
		Use: "update ENTRY-ID", Short: "Change the named fields of an entry", Args: cobra.ExactArgs(1),
		Long: `Change the named fields of an entry. A flag that takes a list replaces the whole list: --selector drops every
selector that you do not repeat, and the entry then matches more workloads. It is refused if it looks like an attempt to
add a selector. --add-selector and --remove-selector keep the other selectors.

An empty value, as in --dns '', removes the field. That works for --dns, --common-name, --ip, --hint, --federates-with,
--keep-default, --admin-role and --jwt-claim.`,
		Example: `  countersign entry update 7C2E4FKQ3MZA --x509-ttl 30m --dns web.prod.svc,web.prod.svc.cluster.local
  countersign entry update 7C2E4FKQ3MZA --add-selector k8s:cluster:main --strict
  countersign entry update 7C2E4FKQ3MZA --remove-selector unix:uid:1000 --add-selector unix:user:app --dry-run`,
		ValidArgsFunction: a.completeEntries,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := checkSelectorEdits(add, remove); err != nil {
				return err
			}
			f.complete()
			return a.change(cmd, func(ctx context.Context, conn *client.Reporting) (outcome, error) {
				c := adminv1.NewAdminClient(conn)
				e, err := c.GetEntry(ctx, &adminv1.NameRequest{Name: args[0]})
				if err != nil {
					return outcome{}, err
				}
				_, scope := identity.AdminRole(e.AdminRole).Split()
				f.merge(cmd, e)
				if role, own := identity.AdminRole(e.AdminRole).Split(); role != "" && own == "" {
					e.AdminRole = string(role.In(scope)) // another role stays in the scope
				}
				e.AdminRole = scopedRole(cmd, "admin-scope", e.AdminRole)
				if err := editSelectors(e, add, remove); err != nil {
					return outcome{}, err
				}
				if len(remove) > 0 {
					ctx = callmeta.AskFor(ctx, string(warning.SelectorsWidened))
				}
				a.confirm("Updated entry %s (%s)", e.Id, e.SpiffeId)
				// The request carries e.Revision, so that the update fails instead of overwriting a concurrent change.
				return entryOutcome(c.UpdateEntry(ctx, e))
			})
		},
	}, behaviour{
		argument: cli.AsID, shortNames: entryNamesToChange(), dryRun: true, strict: true, accept: true, brief: true,
	})
	f.add(a, cmd)
	cmd.Flags().StringSliceVar(&add, "add-selector", nil, "a selector to add (repeatable)")
	cmd.Flags().StringSliceVar(&remove, "remove-selector", nil, "a selector to remove (repeatable)")
	cmd.MarkFlagsMutuallyExclusive("selector", "add-selector")
	cmd.MarkFlagsMutuallyExclusive("selector", "remove-selector")
	cli.AllowClearing(cmd, "dns", "common-name", "ip", "hint", "federates-with", "keep-default", "admin-role",
		"jwt-claim")
	_ = cmd.RegisterFlagCompletionFunc("add-selector", completeSelectors)
	_ = cmd.RegisterFlagCompletionFunc("remove-selector", completeSelectors)
	return cmd
}

func completeSelectors(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
	var out []string
	for _, n := range identity.SelectorNames() {
		out = append(out, n+":")
	}
	return out, cobra.ShellCompDirectiveNoSpace | cobra.ShellCompDirectiveNoFileComp
}

func checkSelectorEdits(add, remove []string) error {
	if i := slices.IndexFunc(add, func(s string) bool { return slices.Contains(remove, s) }); i >= 0 {
		return fmt.Errorf("%w: selector %q is both added and removed", identity.ErrInvalid, add[i])
	}
	return nil
}

func editSelectors(e *adminv1.Entry, add, remove []string) error {
	for _, s := range remove {
		if !slices.Contains(e.Selectors, s) {
			return fmt.Errorf("%w: entry %s has no selector %q to remove. Its selectors are %s",
				identity.ErrInvalid, e.Id, s, prose.Escape(strings.Join(e.Selectors, " ")))
		}
	}
	replaced := func(s string) bool { return slices.Contains(remove, s) || slices.Contains(add, s) }
	e.Selectors = append(slices.DeleteFunc(e.Selectors, replaced), add...)
	return nil
}

// merge copies the flags that were given.
func (f *entryFlags) merge(cmd *cobra.Command, e *adminv1.Entry) {
	for name, set := range map[string]func(){
		"selector":           func() { e.Selectors = f.e.Selectors },
		"id":                 func() { e.SpiffeId = f.e.SpiffeId },
		"x509-ttl":           func() { e.X509Ttl = f.e.X509Ttl },
		"jwt-ttl":            func() { e.JwtTtl = f.e.JwtTtl },
		"jwt-claim":          func() { e.JwtClaims = f.e.JwtClaims },
		"jwt-unique":         func() { e.JwtUnique = f.e.JwtUnique },
		"dns":                func() { e.DnsNames = f.e.DnsNames },
		"common-name":        func() { e.CommonName = f.e.CommonName },
		"ip":                 func() { e.IpAddresses = f.e.IpAddresses },
		"allow-chosen-names": func() { e.AllowChosenNames = f.e.AllowChosenNames },
		"hint":               func() { e.Hint = f.e.Hint },
		"federates-with":     func() { e.FederatesWith = f.e.FederatesWith },
		"keep-default":       func() { e.KeepDefault = f.e.KeepDefault },
		"admin":              func() { e.Admin = f.e.Admin },
		"admin-role":         func() { e.AdminRole, e.Admin = f.e.AdminRole, false },
		"downstream":         func() { e.Downstream = f.e.Downstream },
		"expires-in":         func() { e.ExpiresAt = f.e.ExpiresAt },
	} {
		if cmd.Flags().Changed(name) {
			set()
		}
	}
}

func entryList(a *admin) *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "list", Short: "List the entries", Args: cobra.NoArgs, Example: "  countersign entry list -o json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				all := &adminv1.ListEntriesResponse{}
				for page := (&adminv1.ListRequest{}); ; page.PageToken = all.NextPageToken {
					res, err := client.Call(ctx, a.oneCall, adminv1.NewAdminClient(conn).ListEntries, page)
					if err != nil {
						return err
					}
					all.Entries, all.NextPageToken = append(all.Entries, res.Entries...), res.NextPageToken
					if all.NextPageToken == "" {
						break
					}
				}
				return a.out.Print(cmd.OutOrStdout(), all, func() cli.Table { return entryTable(all.Entries...) })
			})
		},
	}, behaviour{filters: &filters{byOwner: true, bySelector: true}})
}

func entryShow(a *admin) *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "show ENTRY-ID", Short: "Show one entry", Args: cobra.ExactArgs(1),
		Example: "  countersign entry show 7C2E4FKQ3M -o yaml\n" +
			"  countersign entry show spiffe://example.org/web",
		ValidArgsFunction: a.completeEntries,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.call(cmd, func(ctx context.Context, c adminv1.AdminClient) error {
				res, err := c.GetEntry(ctx, &adminv1.NameRequest{Name: args[0]})
				if err != nil {
					return err
				}
				warn(cmd, forReader(res.Warnings, res.ManagedBy)...)
				return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return describeEntry(res) })
			})
		},
	}, behaviour{argument: cli.AsID, shortNames: entryNames()})
}

func entryDelete(a *admin) *cobra.Command {
	return a.declare(&cobra.Command{
		Use: "delete ENTRY-ID", Short: "Delete an entry: its workloads lose the identity at once",
		Args:              cobra.ExactArgs(1),
		Example:           "  countersign entry delete 7C2E4FKQ3MZA --dry-run\n  countersign entry delete 7C2E4FKQ3MZA",
		ValidArgsFunction: a.completeEntries,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.change(cmd, func(ctx context.Context, conn *client.Reporting) (outcome, error) {
				req := &adminv1.NameRequest{Name: args[0]}
				c := adminv1.NewAdminClient(conn)
				if a.confirms(cmd) {
					a.confirm("Deleted entry %s", nameEntry(ctx, c, args[0]))
				}
				return nothingReturned(c.DeleteEntry(ctx, req))
			})
		},
	}, behaviour{argument: cli.AsID, shortNames: entryNamesToChange(), dryRun: true, strict: true, accept: true})
}

// nameEntry adds the SPIFFE ID to an entry's ID if the member tells it promptly. The change that follows must not
// depend on this lookup, and reports any problem itself.
func nameEntry(ctx context.Context, c adminv1.AdminClient, id string) string {
	ctx, cancel := context.WithTimeout(ctx, longestAsk)
	defer cancel()
	e, err := c.GetEntry(ctx, &adminv1.NameRequest{Name: id})
	if err != nil {
		return id
	}
	return fmt.Sprintf("%s (%s)", id, e.SpiffeId)
}

func describeEntry(e *adminv1.Entry) cli.Table {
	return cli.Describe(e.Id, e, cli.Words{
		"id":        slices.Concat(cli.Row("ID", e.Id), cli.Row("SPIFFE ID", e.SpiffeId)),
		"spiffe_id": nil,
	})
}

func entryTable(entries ...*adminv1.Entry) cli.Table {
	t := cli.Table{Header: []string{"ID", "SPIFFE ID", "SELECTORS", "X509 TTL", "JWT TTL", "EXPIRES", "PRIVILEGES"}}
	ttl := func(d *durationpb.Duration) string {
		if d == nil {
			return "default"
		}
		return d.AsDuration().String()
	}
	for _, e := range entries {
		t.Rows = append(t.Rows, []string{
			e.Id, e.SpiffeId, strings.Join(e.Selectors, " "), ttl(e.X509Ttl), ttl(e.JwtTtl), timeCell(e.ExpiresAt),
			orDash(strings.Join(words.Privileges(e), " ")),
		})
	}
	t.Wide = 6
	if slices.ContainsFunc(entries, func(e *adminv1.Entry) bool { return e.CommonName != "" || e.IpAddresses != nil }) {
		t.Wide = 4
	}
	t.Header = append(t.Header, "COMMON NAME", "IP ADDRESSES", "DNS NAMES", "FEDERATES WITH", "HINT", "MANAGED BY")
	for i, e := range entries {
		t.Rows[i] = append(t.Rows[i], orDash(e.CommonName), orDash(strings.Join(e.IpAddresses, " ")),
			orDash(strings.Join(e.DnsNames, " ")), orDash(strings.Join(e.FederatesWith, " ")), orDash(e.Hint),
			orDash(e.ManagedBy))
	}
	if slices.ContainsFunc(entries, func(e *adminv1.Entry) bool { return e.JwtClaims != nil || e.JwtUnique }) {
		t.Header, t.Wide = append(t.Header, "JWT CLAIMS"), t.Wide+1
		for i, e := range entries {
			claims := slices.Clone(e.JwtClaims)
			if e.JwtUnique {
				claims = append(claims, "jti")
			}
			t.Rows[i] = append(t.Rows[i], orDash(strings.Join(claims, " ")))
		}
	}
	return t
}

package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/rulefile"
)

// intentionFlags are the fields of a rule.
type intentionFlags struct {
	from, to, note, manager string
	allow, deny, shadow     bool
	ports, http, headers    []string
	after                   time.Duration
}

// The words that remove a restriction. An empty value does not, because it usually comes from an unset variable.
const (
	allPorts = "all"
	noMatch  = "none"
)

func (f *intentionFlags) add(a *admin, cmd *cobra.Command) {
	a.nameFlags(cmd, &f.from, &f.to, "the %s: a SPIFFE ID, a path that ends in /*, or a trust domain")
	p := cmd.Flags()
	p.BoolVar(&f.allow, "allow", false, "allow matching calls, unless another intention denies them")
	p.BoolVar(&f.deny, "deny", false, "deny matching calls, even if another intention allows them")
	p.StringSliceVar(&f.ports, "port", nil,
		"the program's own port, behind the proxy (repeatable), or all (the default)")
	p.StringArrayVar(&f.http, "http", nil,
		"only these requests: a method, a path or both, as in 'GET /orders/*' (repeatable: any may match), or none")
	p.StringArrayVar(&f.headers, "header", nil,
		"only requests with this header, NAME or NAME=VALUE (repeatable: all must match), or none")
	p.BoolVar(&f.shadow, "shadow", false,
		"record what the intention would decide, without enforcing it; --shadow=false enforces it")
	p.StringVar(&f.note, "note", "", "why the intention exists")
	p.DurationVar(&f.after, "expires-in", 0, "the intention expires after this time; 0: never")
	p.StringVar(&f.manager, "managed-by", "", "the tool that manages the intention; anyone who changes it manually "+
		"gets a warning")
}

// merge copies the flags that were given.
func (f *intentionFlags) merge(cmd *cobra.Command, r *identity.Intention) error {
	given := cmd.Flags().Changed
	var faults []error
	if (given("allow") || given("deny") || r.Action == "") && f.allow == f.deny {
		faults = append(faults, errors.New("exactly one of --allow and --deny is required"))
	} else if f.allow {
		r.Action = identity.Allow
	} else if f.deny {
		r.Action = identity.Deny
	}
	for name, set := range map[string]func(){
		"from":       func() { r.From = identity.Pattern(f.from) },
		"to":         func() { r.To = identity.Pattern(f.to) },
		"shadow":     func() { r.Shadow = f.shadow },
		"note":       func() { r.Note = f.note },
		"managed-by": func() { r.ManagedBy = f.manager },
		"expires-in": func() { r.ExpiresAt = time.Time{} },
		"port":       func() { faults = append(faults, f.mergePorts(r)) },
	} {
		if given(name) {
			set()
		}
	}
	if f.after != 0 {
		r.ExpiresAt = time.Now().Add(f.after)
	}
	if r.From == "" || r.To == "" {
		faults = append(faults, errors.New("both --from and --to are required"))
	}
	if err := errors.Join(append(faults, f.mergeHTTP(r))...); err != nil {
		return fmt.Errorf("%w: %s", identity.ErrInvalid, strings.ReplaceAll(err.Error(), "\n", "; "))
	}
	return nil
}

func (f *intentionFlags) mergePorts(r *identity.Intention) error {
	if r.Ports = nil; slices.Equal(f.ports, []string{allPorts}) {
		return nil
	}
	for _, text := range f.ports {
		port, err := parsePort(text)
		if err != nil {
			return err
		}
		r.Ports = append(r.Ports, port)
	}
	return nil
}

func parsePort(text string) (uint16, error) {
	n, err := strconv.ParseUint(strings.TrimSpace(text), 10, 16)
	if err != nil || n == 0 {
		return 0, fmt.Errorf("--port %.40q must be a number from 1 to 65535", text)
	}
	return uint16(n), nil
}

// mergeHTTP changes the methods and paths, the headers, or both. It never drops a header unasked.
func (f *intentionFlags) mergeHTTP(r *identity.Intention) error {
	if f.http == nil && f.headers == nil {
		return nil
	}
	var headers []identity.HeaderMatch
	for _, text := range f.headers {
		h, hasValue := parseHeader(text)
		if hasValue && h.Value == "" {
			return fmt.Errorf("--header %.40q has an empty value. To match any value, give only the header's name",
				h.Name)
		}
		if text != noMatch || len(f.headers) > 1 {
			headers = append(headers, h)
		}
	}
	if slices.Contains(f.http, noMatch) {
		if r.HTTP = nil; len(f.http) > 1 || len(headers) > 0 {
			return errors.New("\"--http none\" removes all HTTP matching, so it cannot be combined with another " +
				"--http or with --header")
		}
		return nil
	}
	if f.headers == nil && len(r.HTTP) > 0 {
		headers = r.HTTP[0].Headers
		if slices.ContainsFunc(r.HTTP, func(m identity.HTTPMatch) bool { return !slices.Equal(m.Headers, headers) }) {
			return errors.New("cannot tell which headers to keep, because the intention's HTTP matches have " +
				"different headers. Give --header too, or change the intention with a file")
		}
	}
	if f.http != nil {
		r.HTTP = nil
	}
	for _, text := range f.http {
		m, err := identity.ParseHTTPMatch(text)
		if err != nil {
			return fmt.Errorf("--http: %w", err)
		}
		r.HTTP = append(r.HTTP, m)
	}
	if len(r.HTTP) == 0 && len(headers) > 0 {
		r.HTTP = []identity.HTTPMatch{{}}
	}
	for i := range r.HTTP {
		r.HTTP[i].Headers = headers
	}
	return nil
}

// parseHeader reads NAME, NAME=VALUE or, as curl writes it, NAME: VALUE.
func parseHeader(text string) (h identity.HeaderMatch, hasValue bool) {
	i := strings.IndexAny(text, "=:")
	if i < 0 {
		return identity.HeaderMatch{Name: strings.TrimSpace(text)}, false
	}
	return identity.HeaderMatch{Name: strings.TrimSpace(text[:i]), Value: strings.TrimSpace(text[i+1:])}, true
}

func intentionCreate(a *admin) *cobra.Command {
	var f intentionFlags
	var file *string
	cmd := a.declare(&cobra.Command{
		Use: "create", Short: "Create an intention, or apply a file of them", Args: cobra.NoArgs,
		Long: `Create one intention from the flags, or with -f make the changes that simulate shows for the same file.
All changes of a file take effect at once, or none does, so the command is safe to repeat. One file can change at most
25,000 intentions.

` + ruleFileHelp,
		Example: `  countersign intention create --from spiffe://example.org/web --to spiffe://example.org/db --allow --port 5432
  countersign intention create --from spiffe://example.org/web --to spiffe://example.org/api --allow --http 'GET /orders/*'
  countersign intention create --from 'spiffe://example.org/ns/lab/*' --to spiffe://example.org --deny --expires-in 4h
  countersign intention create -f change.yaml`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if cmd.Flags().Changed("file") {
				return a.createFromFile(cmd, *file)
			}
			var r identity.Intention
			if err := f.merge(cmd, &r); err != nil {
				return err
			}
			return a.change(cmd, func(ctx context.Context, conn *client.Reporting) (outcome, error) {
				res, err := rulefile.Put(ctx, adminv1.NewIntentionsClient(conn), &r)
				a.confirm("Created intention %s (%s from %s to %s)", res.ID, r.Action, r.From, r.To)
				return intentionOutcome(cmd, &res, conn), err
			})
		},
	}, behaviour{dryRun: true, strict: true, accept: true, brief: true})
	f.add(a, cmd)
	file = ruleFileFlag(cmd)
	return cmd
}

// intentionOutcome shows a rule. A dry run also shows who gains and who loses.
func intentionOutcome(cmd *cobra.Command, res *rulefile.Result, conn *client.Reporting) outcome {
	return outcome{value: res, warnings: &res.Warnings, table: func() cli.Table {
		t := describeIntention(&res.Intention)
		if isDryRun(cmd) {
			for _, line := range slices.Concat(conn.Effects.GetGains(), conn.Effects.GetLosses()) {
				t.Rows = append(t.Rows, []string{line})
			}
			t.Rows = append(t.Rows, endOfDryRun(conn.Effects.GetInUse())...)
		}
		return t
	}}
}

func intentionUpdate(a *admin) *cobra.Command {
	var f intentionFlags
	cmd := a.declare(&cobra.Command{
		Use: "update INTENTION-ID", Short: "Change the named fields of an intention", Args: cobra.ExactArgs(1),
		Long: `Change the named fields of an intention. An empty note, as in --note '', removes the note.

If the change would deny more on a managed intention, the command creates a separate deny without an owner, so that the
next apply cannot lift it. The manager itself passes --managed-by to edit in place.`,
		Example: `  countersign intention update 7C2E4F --shadow=false
  countersign intention update 7C2E4F --port 5432,5433 --expires-in 0`,
		ValidArgsFunction: a.completeIntentions,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.change(cmd, func(ctx context.Context, conn *client.Reporting) (outcome, error) {
				c := adminv1.NewIntentionsClient(conn)
				old, err := c.GetIntention(ctx, &adminv1.IntentionRequest{Id: args[0]})
				if err != nil {
					return outcome{}, err
				}
				r := api.IntentionFromWire(old)
				if err := f.merge(cmd, &r); err != nil {
					return outcome{}, err
				}
				if old.ManagedBy != "" && r.ManagedBy != old.ManagedBy {
					return outcome{}, fmt.Errorf(
						"%w: intention %s is managed by %s, and --managed-by cannot transfer it to another manager. "+
							"Create a separate intention instead",
						identity.ErrInvalid, r.ID, old.ManagedBy)
				}
				stored := api.IntentionFromWire(old)
				if cmd.Flags().Changed("managed-by") { // the manager itself edits its intention
					stored.ManagedBy = ""
				}
				res, err := rulefile.Update(ctx, c, &stored, &r)
				if err == nil && res.ID != r.ID {
					a.confirm("Created deny intention %s without an owner. Intention %s is unchanged, because %s "+
						"would undo the edit", res.ID, r.ID, r.ManagedBy)
				}
				return intentionOutcome(cmd, &res, conn), err
			})
		},
	}, behaviour{
		shortNames: intentionNamesToChange(), dryRun: true, strict: true, accept: true, brief: true,
		done: "Updated intention NAME",
	})
	f.add(a, cmd)
	cli.AllowClearing(cmd, "note")
	return cmd
}

func intentionDelete(a *admin) *cobra.Command {
	cmd := a.declare(&cobra.Command{
		Use:               "delete INTENTION-ID",
		Short:             "Delete an intention, and close the connections that depended on it",
		Args:              cobra.ExactArgs(1),
		Example:           "  countersign intention delete 7C2E4F",
		ValidArgsFunction: a.completeIntentions,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.change(cmd, func(ctx context.Context, conn *client.Reporting) (outcome, error) {
				res, err := rulefile.Delete(ctx, adminv1.NewIntentionsClient(conn), args[0], isDryRun(cmd))
				if err == nil && isDryRun(cmd) {
					conn.Effects, err = rulefile.PreviewDeletion(ctx, adminv1.NewPreviewClient(conn), res.ID)
				}
				return intentionOutcome(cmd, &res, conn), err
			})
		},
	}, behaviour{
		shortNames: intentionNamesToChange(), dryRun: true, strict: true, done: "Deleted intention NAME",
	})
	return cmd
}

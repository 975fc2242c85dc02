package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/mesh/rulefile"
	"countersign.io/countersign/server/change/manifest"
)

const ruleFileHelp = `The file is YAML or JSON, as list and show print it. An intention with the id of an existing one
replaces that one, and any other is added unless it exists. An intention with an id and a revision must still exist at
that revision. Intentions that the file does not mention stay: list them under delete to remove them.

  intentions:
    - from: spiffe://example.org/web
      to: spiffe://example.org/api
      action: allow
      ports: [8080]
      http: ["GET /orders/*", {method: POST, path: /orders, headers: [{name: x-tenant, value: blue}]}]
  delete: [7C2E4F]`

func ruleFileFlag(cmd *cobra.Command) *string {
	path := new(string)
	cmd.Flags().VarP(&onceFlag{path}, "file", "f", "a file of intentions, or - for standard input")
	_ = cmd.MarkFlagFilename("file", "yaml", "yml", "json")
	return path
}

// readRuleFile also reads pipes and terminals. An interrupt ends the wait for them.
func readRuleFile(cmd *cobra.Command, path string) ([]byte, error) {
	if path == "" {
		return nil, fmt.Errorf("%w: -f is required. Give a file of intentions, or - for standard input",
			identity.ErrInvalid)
	}
	var data []byte
	read := func() (err error) {
		in := io.NopCloser(cmd.InOrStdin())
		if path != "-" {
			if in, err = os.Open(path); err != nil {
				return err
			}
		}
		defer in.Close()
		if data, err = io.ReadAll(io.LimitReader(in, rulefile.MaxBytes+1)); len(data) > rulefile.MaxBytes {
			return fmt.Errorf("%s is larger than %d MiB", path, rulefile.MaxBytes>>20)
		}
		return err
	}
	done := make(chan error, 1)
	go func() { done <- read() }()
	select {
	case err := <-done:
		if err != nil {
			return nil, fmt.Errorf("%w: reading the intentions: %w", identity.ErrInvalid, err)
		}
		return data, nil
	case <-cmd.Context().Done():
		return nil, cmd.Context().Err()
	}
}

// rulePlan is what a file would change.
type rulePlan struct {
	current  []*identity.Intention
	steps    []rulefile.Step
	warnings []string            // about the file; they are printed already
	accept   map[string][]string // the names of warnings, by the place of their rule
}

// nameOfInput returns what messages call the file at a path.
func nameOfInput(path string) string {
	if path == "-" {
		return "stdin"
	}
	return path
}

// askTrustDomain returns the member's trust domain.
func (a *admin) askTrustDomain(ctx context.Context, conn *grpc.ClientConn) (spiffeid.TrustDomain, error) {
	ctx, cancel := a.oneCall(ctx)
	defer cancel()
	status, err := adminv1.NewAdminClient(conn).Status(ctx, &adminv1.Empty{})
	if err != nil {
		return spiffeid.TrustDomain{}, err
	}
	td, err := spiffeid.TrustDomainFromString(status.TrustDomain)
	if err != nil {
		return td, fmt.Errorf("reading the member's trust domain: %w", err)
	}
	return td, nil
}

// planRuleFile compares a file with the member's rules, and calls f on the same connection.
func (a *admin) planRuleFile(cmd *cobra.Command, name string, data []byte, replaceAll bool,
	f func(context.Context, *grpc.ClientConn, rulePlan) error) error {
	return a.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		td, err := a.askTrustDomain(ctx, conn)
		if err != nil {
			return err
		}
		file, err := rulefile.Parse(td, name, data)
		if err != nil {
			return err
		}
		current, err := a.listIntentions(ctx, conn, &adminv1.ListIntentionsRequest{})
		if err != nil {
			return err
		}
		steps, warnings, err := file.Plan(current, replaceAll, time.Now())
		if err != nil {
			return err
		}
		warn(cmd, warnings...)
		return f(ctx, conn, rulePlan{current, steps, warnings, file.Accept})
	})
}

// createFromFile is intention create -f.
func (a *admin) createFromFile(cmd *cobra.Command, path string) (err error) {
	cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if f.Changed && !slices.Contains([]string{"file", "dry-run", "strict", "accept"}, f.Name) {
			err = fmt.Errorf("%w: --%s cannot be combined with -f. Put the setting in the file instead",
				identity.ErrInvalid, f.Name)
		}
	})
	if err != nil {
		return err
	}
	data, err := readRuleFile(cmd, path)
	if err != nil {
		return err
	}
	return a.planRuleFile(cmd, nameOfInput(path), data, false,
		func(ctx context.Context, conn *grpc.ClientConn, p rulePlan) error {
			if callsStrictly(cmd) && len(p.warnings) > 0 {
				return a.refuseRuleFile(cmd, p.warnings)
			}
			answer, err := a.applyRulePlan(ctx, cmd, conn, p)
			if err != nil {
				return err
			}
			changes := p.changes(answer)
			if len(changes) > 0 && !isDryRun(cmd) {
				a.confirm("Changed %s", prose.Count(len(changes), "intention", "intentions"))
				if err := a.showAsStored(ctx, conn, changes); err != nil {
					return fmt.Errorf("all changes were made, but the intentions could not be listed afterwards: %w",
						err)
				}
			}
			return a.printRuleChanges(cmd, changes, p.warnings, answer.InUse)
		})
}

// refuseRuleFile ends a strict command whose warnings have been printed.
func (a *admin) refuseRuleFile(cmd *cobra.Command, warnings []string) error {
	return errors.Join(a.printIfJSON(cmd, map[string]any{"changes": []string{}, "warnings": warnings}),
		refuseIfStrict(cmd, len(warnings)))
}

// applyRulePlan makes or previews the steps in one transaction, which fails if somebody has changed one of their rules.
func (a *admin) applyRulePlan(ctx context.Context, cmd *cobra.Command, conn *grpc.ClientConn,
	p rulePlan) (*adminv1.ApplyResponse, error) {
	if len(p.steps) == 0 {
		return &adminv1.ApplyResponse{}, nil
	}
	if a.timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, a.timeout+time.Duration(len(p.steps))*recordTime)
		defer cancel()
	}

	var records []manifest.Record
	for _, s := range p.steps {
		// The plan has its own warning of a similar rule that stays. That of the member advises flags of apply.
		accept := append(slices.Clone(p.accept[s.Place]), string(warning.SimilarStays))
		records = append(records,
			manifest.Record{Value: cmp.Or(s.New, s.Old), Place: s.Place, Delete: s.New == nil, Accept: accept})
	}
	dry := isDryRun(cmd)
	options := &adminv1.ApplyOptions{Strict: callsStrictly(cmd), IgnoreOwners: true, AsApply: dry}
	answer, err := manifest.Apply(ctx, conn, records, options, dry)
	err = api.FromStatus(err)
	if len(answer.Faults) > 0 {
		return nil, a.reportFaults(cmd, answer.Faults, err)
	}
	if err == nil {
		warn(cmd, answer.Warnings...)
		return answer, nil
	}

	r := newReport(answer, dry)
	warn(cmd, slices.Concat(r.refusing, r.blocking)...)
	if options.Strict && len(r.blocking) > 0 && len(r.refusing) == 0 {
		return nil, a.refuseRuleFile(cmd, r.blocking)
	}
	return nil, explainUnknownOutcome(err, dry)
}

// ruleChange is a step that a member has made, or would make.
type ruleChange struct {
	Change string `json:"change"` // create, update or delete
	Place  string `json:"place"`
	rulefile.Result
	Gains  []string `json:"gains"`
	Losses []string `json:"losses"`
}

// changes returns the steps with what the member has said about each.
func (p rulePlan) changes(answer *adminv1.ApplyResponse) []*ruleChange {
	byPlace := map[string]*adminv1.RecordChange{}
	for _, c := range answer.Changes {
		byPlace[c.Place] = c
	}

	changes := []*ruleChange{}
	for _, s := range p.steps {
		made := byPlace[manifest.ShortPlace(s.Place)]
		if made == nil { // somebody else has made the same change meanwhile
			continue
		}
		c := &ruleChange{Change: made.Change, Place: s.Place, Gains: made.Gains, Losses: made.Losses}
		c.Intention, c.Warnings = *cmp.Or(s.New, s.Old), made.Warnings
		c.ID = made.Key
		if s.New != nil { // only the store sets these
			c.CreatedAt, c.Revision = time.Time{}, 0
		}
		if s.Old != nil { // this does not stop --strict, because the file may well be that manager
			c.Warnings = append(c.Warnings, rulefile.ManagedWarning(s.Old.ManagedBy)...)
		}
		changes = append(changes, c)
	}
	return changes
}

// showAsStored gives the changed rules their revisions and creation times.
func (a *admin) showAsStored(ctx context.Context, conn *grpc.ClientConn, changes []*ruleChange) error {
	stored, err := a.listIntentions(ctx, conn, &adminv1.ListIntentionsRequest{})
	if err != nil {
		return err
	}
	byID := map[string]*identity.Intention{}
	for _, r := range stored {
		byID[r.ID] = r
	}
	for _, c := range changes {
		c.Intention = *cmp.Or(byID[c.ID], &c.Intention)
	}
	return nil
}

func (a *admin) printRuleChanges(cmd *cobra.Command, changes []*ruleChange, warnings []string,
	inUse *adminv1.InUse) error {
	t := cli.Table{Header: append(cells("CHANGE"), intentionTable().Header...)}
	for _, c := range changes {
		t.Rows = append(t.Rows, append(cells(c.Change), intentionTable(&c.Intention).Rows[0]...))
		for _, w := range c.Warnings {
			warn(cmd, c.Place+": "+w)
		}
	}
	if len(changes) == 0 {
		t = cli.Table{Rows: [][]string{{"Nothing to change. Intentions that are not in the file are kept"}}}
	} else if isDryRun(cmd) {
		t.Rows = append(t.Rows, endOfDryRun(inUse)...)
	}
	value := withInUse(map[string]any{"changes": changes, "warnings": warnings}, inUse)
	return a.out.Print(cmd.OutOrStdout(), value, func() cli.Table { return t })
}

package admin

import (
	"cmp"
	"context"
	"crypto/rand"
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
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/mesh/rulefile"
	"countersign.io/countersign/server/manifest"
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

// withRulePlan reads a file, compares it with the member's rules, and calls f on the same connection.
func (a *admin) withRulePlan(cmd *cobra.Command, path string,
	f func(context.Context, *grpc.ClientConn, rulePlan) error) error {
	data, err := readRuleFile(cmd, path)
	if err != nil {
		return err
	}
	return a.planRuleFile(cmd, nameOfInput(path), data, false, f)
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

// planRuleFile is withRulePlan for a file that has been read.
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
	return a.withRulePlan(cmd, path, func(ctx context.Context, conn *grpc.ClientConn, p rulePlan) error {
		dry := isDryRun(cmd)
		if err := a.judgeFile(ctx, cmd, conn, p, callsStrictly(cmd)); err != nil {
			return err
		}
		var done []*rulefile.Change
		var err error
		if callsStrictly(cmd) && !dry && len(p.steps) > 0 { // judgeFile has found that the cluster's level allows it
			if done, err = a.applyAtOnce(ctx, cmd, conn, p); err != nil {
				return err
			}
		} else {
			done, err = rulefile.Apply(ctx, adminv1.NewIntentionsClient(conn), p.steps, dry, a.oneCall)
		}
		t := cli.Table{Header: append(cells("CHANGE"), intentionTable().Header...)}
		for _, c := range done {
			t.Rows = append(t.Rows, append(cells(c.Change), intentionTable(&c.Intention).Rows[0]...))
			for _, w := range c.Warnings {
				warn(cmd, c.Place+": "+w)
			}
		}
		var inUse *adminv1.InUse
		switch {
		case len(p.steps) == 0:
			t = cli.Table{Rows: [][]string{{"Nothing to change. Intentions that are not in the file are kept"}}}
		case dry:
			inUse = p.steps[0].Effects.GetInUse()
			t.Rows = append(t.Rows, endOfDryRun(inUse)...)
		case err != nil:
			err = fmt.Errorf("%w. At least %d of %d changes were made. Run the command again to make the rest",
				err, len(done), len(p.steps))
		default:
			a.confirm("Changed %s", prose.Count(len(done), "intention", "intentions"))
		}
		value := withInUse(map[string]any{"changes": done, "warnings": p.warnings}, inUse)
		return cmp.Or(err, a.out.Print(cmd.OutOrStdout(), value, func() cli.Table { return t }))
	})
}

// applyAtOnce makes the steps in one strict transaction, which fails if somebody has changed one of their rules.
func (a *admin) applyAtOnce(ctx context.Context, cmd *cobra.Command, conn *grpc.ClientConn,
	p rulePlan) (done []*rulefile.Change, _ error) {
	steps := p.steps
	if a.timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, a.timeout+time.Duration(len(steps))*recordTime)
		defer cancel()
	}
	var records []manifest.Record
	for _, s := range steps {
		c := &rulefile.Change{Change: "delete", Place: s.Place, Gains: s.Effects.Gains, Losses: s.Effects.Losses}
		c.Intention, c.Warnings = *cmp.Or(s.New, s.Old), s.Effects.Warnings
		if s.Old == nil {
			c.Change, c.ID = "create", cmp.Or(c.ID, rand.Text())
		} else if s.New != nil {
			c.Change = "update"
		}
		done = append(done, c)
		records = append(records, manifest.Record{
			Value: new(c.Intention), Place: s.Place, Delete: s.New == nil, Accept: p.accept[s.Place],
		})
	}
	answer, err := manifest.Apply(ctx, conn, records, &adminv1.ApplyOptions{Strict: true, IgnoreOwners: true}, false)
	if err = api.FromStatus(err); len(answer.Faults) > 0 {
		return nil, a.reportFaults(cmd, answer.Faults, err)
	} else if err != nil {
		return nil, a.reportChanges(cmd, answer, false, err)
	}
	stored, err := a.listIntentions(ctx, conn, &adminv1.ListIntentionsRequest{})
	if err != nil {
		return nil, fmt.Errorf("all changes were made, but the intentions could not be listed afterwards: %w", err)
	}
	byID := map[string]*identity.Intention{}
	for _, r := range stored {
		byID[r.ID] = r
	}
	for _, c := range done {
		c.Intention = *cmp.Or(byID[c.ID], &c.Intention)
	}
	return done, nil
}

// judgeTime is how long a member may take to judge one change of a file.
const judgeTime = 5 * time.Millisecond

// judgeFile asks what the file's changes do together. With strict, it refuses them all if a warning stops any.
func (a *admin) judgeFile(ctx context.Context, cmd *cobra.Command, conn *grpc.ClientConn, p rulePlan,
	strict bool) error {
	if a.timeout > 0 { // --timeout is meant for one change, and this call judges all
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, a.timeout+time.Duration(len(p.steps))*judgeTime)
		defer cancel()
	}
	if err := rulefile.Judge(ctx, adminv1.NewPreviewClient(conn), p.steps); err != nil {
		return err
	}
	if err := refuseSideEffects(cmd, p); err != nil || !strict {
		return err
	}
	var warnings []string
	for _, s := range p.steps {
		for _, w := range warningsOf(s.Effects) {
			// A file may well be the manager of its rules.
			managed := s.Old != nil && slices.Contains(rulefile.ManagedWarning(s.Old.ManagedBy), w.Text)
			if w.Blocks && !managed && !p.accepts(cmd, s.Place, w.Name) {
				warnings = append(warnings, warningLine(s.Place, w))
			}
		}
	}
	warn(cmd, warnings...)
	if warnings = append(warnings, p.warnings...); len(warnings) == 0 {
		return nil
	}
	return errors.Join(a.printIfJSON(cmd, map[string]any{"changes": []string{}, "warnings": warnings}),
		refusedByStrict(len(warnings)))
}

// accepts reports whether the file or --accept accepts a warning about the intention at a place.
func (p rulePlan) accepts(cmd *cobra.Command, place, name string) bool {
	return slices.Contains(p.accept[place], name) || slices.Contains(accepted(cmd), name)
}

// refuseSideEffects stops a file before its first change. The changes are made one by one, and a member cannot tell
// from a single call that a file has left something out.
func refuseSideEffects(cmd *cobra.Command, p rulePlan) error {
	for _, s := range p.steps {
		for _, w := range warningsOf(s.Effects) {
			if w.Refuses && w.Blocks && !p.accepts(cmd, s.Place, w.Name) {
				return fmt.Errorf("%w: %w: %s: %s. To make the change anyway, repeat the command with "+
					"--accept %s", identity.ErrPrecondition, errcode.ErrSideEffect, s.Place, w.Text, w.Name)
			}
		}
	}
	return nil
}

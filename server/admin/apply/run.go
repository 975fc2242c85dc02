package apply

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/manifest"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/store/txn"
)

const (
	// Pruning is a mass deletion if it takes more than manyRecords, or more than fewRecords and half of the owner's.
	fewRecords, manyRecords = 3, 100
	// maxFaultBytes bounds a fault, which may quote its record.
	maxFaultBytes = 2000
	// commitGrace is how long a commit may go on after its caller has gone. Without a quorum it would never end.
	commitGrace = time.Minute
)

var errConflict = fmt.Errorf("%w: nothing was changed, because of a concurrent change. Try again",
	identity.ErrUnavailable)

// run is one attempt of a Diff or Apply.
type run struct {
	*Service
	options  *adminv1.ApplyOptions
	scope    string // that the caller has named
	dry      bool   // nothing is written
	lenient  bool   // it is a diff, which shows what an apply would refuse
	repeated bool   // an earlier attempt met a concurrent change
	now      time.Time
	memory   *lease

	accepts       []string // the warnings that the call accepts for all records
	acceptsByFlag bool     // the caller has --accept

	sees     func(record any) bool
	present  map[*manifest.Kind][]any
	future   *future
	batch    *write.Batch
	changes  []*change
	keyed    []*change // those with keyIsNew, also if they were refused
	txn      txn.Txn
	steps    []*change // of txn
	revision uint64    // of the committed transaction

	listed, owned  []any // the records of the files, and the stored ones of the owner
	wanted, pruned []any // the records that the files define, and those that --prune deletes

	unchanged    int
	skipped      int // records of the controller
	faults       []string
	denied       bool
	warnings     []*adminv1.Warning  // those that belong to no change
	entryAccepts map[string][]string // by ID, the warnings that the files' entries accept
	unlisted     []*adminv1.UnlistedRecord
}

func (s *Service) newRun(ctx context.Context, memory *lease, options *adminv1.ApplyOptions, dry bool) *run {
	owner, scope, _ := strings.Cut(options.Owner, "@")
	options = proto.CloneOf(options)
	options.Owner = owner
	return &run{
		Service: s, options: options, scope: scope, dry: dry, now: s.cfg.Now(), sees: s.visible(ctx),
		lenient: dry && !options.AsApply, entryAccepts: map[string][]string{}, memory: memory,
		accepts: callmeta.Accepted(ctx), acceptsByFlag: callmeta.AcceptsBy(ctx) == callmeta.ByFlag,
	}
}

// run takes the records through all steps. Nothing is written before the last.
func (x *run) run(ctx context.Context, records []manifest.Record) error {
	// 1. Find the changes.
	x.present, x.txn.Since = x.readAll()
	if err := x.chooseScope(ctx); err != nil {
		return err
	}
	for _, k := range kinds() {
		if err := k.match(ctx, x, records); err != nil {
			return err
		}
	}
	x.checkOneScope(ctx)
	x.warnOfPruningOtherScopes(ctx, records)
	x.checkExtent(len(records))
	x.sortChanges()
	x.future = x.newFuture()
	x.batch = x.cfg.Writes.Batch(ctx, x.future.view, x.future.planner)
	for _, k := range kinds() {
		k.bind(x)
	}
	// 2. Authorize them.
	if err := x.authorize(ctx); err != nil {
		return err
	}
	// 3. Judge them together, check each, and collect the writes.
	if err := x.prepare(ctx); err != nil {
		return err
	}
	// 4. Have the store say what only it knows, such as a limit. A commit does that anyway.
	if len(x.steps) > 0 && (x.dry || len(x.faults) > 0) {
		if err := x.try(ctx); err != nil {
			return err
		}
	}
	if err := x.refusal(); err != nil || x.dry || len(x.changes) == 0 {
		return err
	}
	// 5. Record and commit them. From here on the caller's leaving stops nothing, because a proposal that is abandoned
	// may still take effect, and the audit log would then call it a failure.
	if err := ctx.Err(); err != nil {
		return err
	}
	ctx, cancel := outlive(ctx, commitGrace)
	defer cancel()
	return x.commit(ctx)
}

// outlive returns a context that ends some time after its parent.
func outlive(parent context.Context, grace time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(parent))
	stop := context.AfterFunc(parent, func() {
		select {
		case <-time.After(grace):
			cancel()
		case <-ctx.Done():
		}
	})
	return ctx, func() {
		stop()
		cancel()
	}
}

// try runs the transaction in the store, and rolls it back.
func (x *run) try(ctx context.Context) error {
	trial := x.txn
	if x.dry && x.repeated {
		// Applies do not wait for a diff, so a series of them could fail every attempt. A diff writes nothing, so it
		// is enough that the records on which its steps depend are unchanged.
		trial.Since = math.MaxUint64
	}
	res, err := x.state.TryTxn(ctx, &trial)
	if errors.Is(err, txn.ErrInterrupted) {
		// This warning is exempt from the limit of warnf, because the answer must say what it lacks.
		x.warnings = append(x.warnings, &adminv1.Warning{Name: string(warning.NotTried), Text: "other changes kept " +
			"interrupting the check against the cluster's limits and unique names, so apply may still reject these " +
			"changes. To repeat the check, run the command again"})
		return nil
	}
	return x.take(res, err)
}

func located(place, text string) string {
	text = identity.Printable(fmt.Sprintf("%.*s", maxFaultBytes, text))
	if place == "" {
		return text
	}
	return place + ": " + text
}

func (x *run) faultf(place, format string, args ...any) {
	if len(x.faults) < manifest.MaxFaults {
		x.faults = append(x.faults, located(place, fmt.Sprintf(format, args...)))
	}
}

func (x *run) fault(place string, err error) { x.faultf(place, "%s", manifest.Reason(err)) }

// warnf adds a warning that belongs to no change, and that therefore stops none, unless it is about what is pruned.
func (x *run) warnf(name warning.Name, place string, accepts []string, format string, args ...any) {
	blocks := name == warning.MassDelete || name == warning.PruneCrossesScopes
	// Only --allow-mass-delete lets a mass deletion through, so a diff must go on showing it.
	if name != warning.MassDelete && slices.Contains(x.accepts, string(name)) {
		return
	}
	if blocks || len(x.warnings) < manifest.MaxFaults && !slices.Contains(accepts, string(name)) {
		x.warnings = append(x.warnings,
			&adminv1.Warning{Name: string(name), Text: located(place, fmt.Sprintf(format, args...)), Blocks: blocks})
	}
}

// checkExtent refuses what a wrong folder or a failed template would cause.
func (x *run) checkExtent(records int) {
	if x.skipped > 0 {
		x.warnf(warning.ControllerRecords, "", nil,
			"skipped %s that Kubernetes resources manage", prose.Count(x.skipped, "record", "records"))
	}
	if records == x.skipped && !x.options.AllowEmpty {
		x.faultf("", "the files have no records to apply. If that is intended, add --allow-empty")
	}
	if len(x.faults) > 0 { // a record with a fault is not meant to be pruned
		x.changes = slices.DeleteFunc(x.changes, func(c *change) bool { return c.Change == deletion && c.Place == "" })
		return
	}
	pruned := len(x.pruned)
	if x.options.AllowMassDelete || pruned <= fewRecords || (pruned <= manyRecords && 2*pruned <= len(x.owned)) {
		return
	}
	const format = "--prune would delete %d of the %d records of %s. If that is intended, apply with " +
		"--allow-mass-delete"
	if x.lenient { // a diff is how to see what would go
		x.warnf(warning.MassDelete, "", nil, format, pruned, len(x.owned), x.options.Owner)
	} else {
		x.faultf("", format, pruned, len(x.owned), x.options.Owner)
	}
}

// sortChanges orders the changes for writing. Within a kind it is by key, in which the store writes fastest.
// Random keys come last, and ascend with the files, so the order does not depend on them.
func (x *run) sortChanges() {
	order := []string{deletion, update, creation}
	for _, k := range manifest.Kinds() {
		order = append(order, k.Name)
	}
	rank := func(c *change) int {
		rank := 2 * (slices.Index(order, c.Change)*len(order) + slices.Index(order, c.Kind))
		if _, _, ok := view.As[identity.Scope](c.records); ok { // the store refuses a role in a scope that is not there
			return slices.Index(order, c.Change) - len(order)
		}
		if c.keyIsNew {
			rank++
		}
		return rank
	}
	slices.SortFunc(x.changes, func(a, b *change) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(a.key, b.key))
	})
}

// authorize finds the changes that the caller may not make. An apply drops them as faults, and a diff marks them.
func (x *run) authorize(ctx context.Context) error {
	var allowed []*change
	for _, c := range x.changes {
		switch err := x.batch.Authorize(ctx, c.write); {
		case ctx.Err() != nil:
			return ctx.Err()
		case err == nil:
			allowed = append(allowed, c)
		case !errors.Is(err, identity.ErrDenied):
			return err
		case x.lenient:
			c.NeedsRole, c.Refusal = string(x.cfg.RPC.RoleOfPart(c.write.Call())), located("", manifest.Reason(err))
			lack, ok := errors.AsType[*authn.RoleError](err)
			_, limited := scope.From(ctx) // no role in a scope is higher than operator
			onlyLacksRole := ok && string(lack.Need) == c.NeedsRole
			c.OnlyLacksRole = new(onlyLacksRole && (!limited || identity.AdminOperator.Includes(lack.Need)))
			allowed = append(allowed, c)
		default:
			x.denied = true
			if !x.dry && len(x.faults) < manifest.MaxFaults {
				e := x.event(ctx, c)
				x.cfg.RPC.RecordRefusal(ctx, e.Action, err, e.Subjects, nil)
			}
			x.fault(c.where(), err)
		}
	}
	x.changes = allowed
	return nil
}

// event returns the audit record that a change would have as a call of its own.
func (x *run) event(ctx context.Context, c *change) audit.Event {
	method, req := c.write.Call()
	return x.cfg.RPC.EventOfPart(ctx, method, req)
}

// prepare checks and judges the changes, and adds them to the transaction.
func (x *run) prepare(ctx context.Context) error {
	stepBytes := 0
	for _, c := range x.changes {
		refused := c.Refusal != ""
		if refused && c.records.New != nil && !x.sees(c.records.New) {
			continue // its checks and warnings would tell of other scopes
		}
		before := len(x.txn.Steps)
		switch err := x.batch.Add(ctx, &x.txn, c.write, x.options.Strict, refused); {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, identity.ErrUnavailable):
			return fmt.Errorf("%s: %w", c.where(), err)
		case err != nil:
			x.fault(c.where(), err)
		default:
			x.steps = append(x.steps, c)
			x.describe(c)
		}

		size := proto.Size(c.RecordChange)
		for _, step := range x.txn.Steps[before:] {
			size += len(step)
			stepBytes += len(step)
		}
		if stepBytes > txn.MaxBytes {
			return fmt.Errorf("%w: too much to apply at once (the limit is %d MiB of changes). Apply the changes in "+
				"smaller parts", identity.ErrInvalid, txn.MaxBytes>>20)
		}
		if err := x.memory.grow(int64(textCopies * size)); err != nil {
			return err
		}
	}
	return nil
}

// take turns the store's refusals into faults.
func (x *run) take(res txn.Result, err error) error {
	if err == nil && res.Conflict != "" {
		err = fmt.Errorf("%s: %w", res.Conflict, errConflict)
	}
	for _, r := range res.Refusals {
		x.fault(x.steps[min(r.Step, len(x.steps)-1)].where(), errors.New(r.Reason))
	}
	x.revision = res.Revision
	return err
}

// refusal returns why nothing may be changed, or nil.
func (x *run) refusal() error {
	switch {
	case x.denied:
		return fmt.Errorf("%w: nothing was changed, because your role does not allow some of the changes",
			identity.ErrDenied)
	case len(x.faults) > 0:
		return fmt.Errorf("%w: nothing was changed, because of %s",
			identity.ErrInvalid, prose.Count(len(x.faults), "error", "errors"))
	}
	if err := x.refuseSideEffects(); err != nil || !x.options.Strict || len(x.changes) == 0 {
		return err
	}
	n := x.countBlocking()
	if n == 0 {
		return nil
	}
	return fmt.Errorf("%w: nothing was changed, because --strict is set and the change has %s. If the change is "+
		"intended, accept each warning by name in the files (see docs/reference/warnings.md), or apply without "+
		"--strict", identity.ErrPrecondition, prose.Count(n, "warning", "warnings"))
}

// commit gives each change the two audit records of its single call. If the member crashes in between, there are
// attempts without an outcome, as for such a call.
func (x *run) commit(ctx context.Context) (err error) {
	events := make([]audit.Event, len(x.changes))
	for i, c := range x.changes {
		e := x.event(ctx, c)
		described := x.cfg.Writes.Describe(c.write)
		versionBytes := len(described.Get(audit.BeforeKey)) + len(described.Get(audit.AfterKey))
		if err := x.memory.grow(int64(versionBytes)); err != nil {
			return err
		}
		e.Details = slices.Concat(e.Details, c.details, described)
		if c.Place != "" {
			e.Details = append(e.Details, audit.Detail{Key: "file", Value: c.Place})
		}
		events[i] = e
	}
	attempted := 0
	for chunk := range write.AuditBatches(events) {
		if err = x.cfg.RPC.Record(ctx, slices.Clone(chunk)...); err != nil {
			break
		}
		attempted += len(chunk)
	}
	if err == nil {
		err = x.authorize(ctx) // again, because seconds may have passed
		err = cmp.Or(err, x.refusal())
	}
	if err == nil {
		x.dropPlan()
		err = x.take(x.state.CommitTxn(ctx, &x.txn))
		err = cmp.Or(err, x.refusal())
	}
	if err == nil {
		x.cfg.Log.Info("files applied", "owner", x.options.Owner, "changes", len(x.changes), "revision", x.revision)
	}
	x.recordOutcome(context.WithoutCancel(ctx), events[:attempted], err)
	return err
}

// dropPlan lets go of the copies of the records, because the store is about to make its own. Afterwards the run can
// only commit its transaction and answer.
func (x *run) dropPlan() {
	x.present, x.future, x.batch = nil, nil, nil
	x.listed, x.owned, x.wanted, x.pruned = nil, nil, nil, nil
	for _, c := range x.changes {
		c.records, c.write = view.Change{}, nil
	}
}

func (x *run) recordOutcome(ctx context.Context, events []audit.Event, err error) {
	outcome, reason := audit.OK, ""
	if err != nil {
		outcome, _, _ = rpc.OutcomeOf(err)
		outcome, reason = cmp.Or(outcome, audit.Failed), err.Error()
	}
	for i := range events {
		events[i].Outcome, events[i].Reason, events[i].Revision = outcome, reason, x.revision
	}
	// Waiting for each chunk keeps them from overflowing the log's queue. After a failure it is too late to refuse.
	var failed error
	for chunk := range write.AuditBatches(events) {
		if failed == nil {
			failed = x.cfg.RPC.Record(ctx, chunk...)
		}
		for i := 0; failed != nil && i < len(chunk); i++ {
			x.cfg.Note("", chunk[i])
		}
	}
}

// details describes the whole call in its audit record.
func (x *run) details() audit.Details {
	return audit.Details{
		{Key: "owner", Value: x.options.Owner}, {Key: "prune", Value: strconv.FormatBool(x.options.Prune)},
		{Key: "changes", Value: strconv.Itoa(len(x.changes))}, {Key: "unchanged", Value: strconv.Itoa(x.unchanged)},
		{Key: "scope", Value: rpc.ShortText(x.scope)},
	}
}

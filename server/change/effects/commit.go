package effects

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/aggregate"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/store/orphaned"
	"countersign.io/countersign/store/txn"
)

// barrierTime is how long a change that is not strict waits for the newest state. Without a leader its write fails
// anyway, and with the more useful error.
const barrierTime = time.Second

// CatchUp waits for the newest state if the caller has asked for a report. It must precede the reading of the record
// that a change replaces.
func (p *Planner) CatchUp(ctx context.Context) error {
	switch mode := modeOf(ctx); {
	case mode == "", txn.InTrial(ctx): // the row of a preview says whether the leader is asked
	case mode == api.EffectsReport:
		limited, cancel := context.WithTimeout(ctx, barrierTime)
		defer cancel()
		_ = p.cfg.ReadBarrier(limited)
	default:
		if err := p.cfg.ReadBarrier(ctx); err != nil {
			return fmt.Errorf("confirming with the leader that this member is up to date: %w", err)
		}
	}
	return nil
}

// Judge returns a function that gives the report of each change of a view. It may read all entries. It goes by the
// records alone, so every member says the same, whatever is running. The exception is AskingDatabases.
func (p *Planner) Judge(ctx context.Context, v *view.View) func(view.Change) Report {
	x := p.planFor(ctx, v, true)
	x.whole = true
	x.definers = p.newDefiners(ctx, p.asksDatabases)
	return x.judge
}

func (p *Planner) planFor(ctx context.Context, v *view.View, detailed bool) *plan {
	scopes, _ := scope.From(ctx)
	return &plan{
		Planner: p, view: v, now: p.cfg.Now(), caller: callerOf(ctx), scopes: scopes, detailed: detailed,
		count: func(q aggregate.Query) aggregate.Counts { return p.cfg.Count(ctx, q) },
		call:  func() context.Context { return ctx },
	}
}

// Commit adds its findings about the one change of a view to the report, and has write make the change with the
// context that it is given. A caller who asked for the report gets it, also after a txn.Trial. A side effect
// that the caller has not accepted refuses the change, and its trial too.
//
// If the caller asked for api.EffectsStrict, a warning that blocks refuses the change, and the write requires that the
// records of Report.Basis are unchanged. Other records may change meanwhile, as they may a moment later.
func (p *Planner) Commit(ctx context.Context, v *view.View, report *Report, write func(context.Context) error) error {
	mode, tried := modeOf(ctx), txn.InTrial(ctx)
	strict := isStrict(ctx)
	x := p.planFor(ctx, v, mode != "" || tried)
	x.dryRun = tried
	var found Report
	if mode == "" && !tried && byController(v.Changes[0]) {
		found = x.judgeForController(v.Changes[0])
	} else {
		x.definers = p.newDefiners(ctx, tried || strict)
		found = x.judge(v.Changes[0])
	}
	found.Merge(report)
	*report = found
	if refusal := report.Decide(ctx); refusal != nil {
		// A repeated creation opens nothing, and its caller may rely on learning that the record exists.
		if err := write(txn.Trial(ctx)); errors.Is(err, identity.ErrExists) {
			return err
		}
		return cmp.Or(ctx.Err(), refusal) // a search that was cut short counts as having found a side effect
	}
	if blocking := report.Blocking(); strict && len(blocking) > 0 {
		send(ctx, report)
		return RefuseIfStrict(ctx, blocking)
	}
	if strict {
		ctx = txn.Require(ctx, slices.Concat(txn.Required(ctx), report.Basis))
	}
	err := write(orphaned.With(ctx, report.Stranded))
	if tried && errors.Is(err, txn.ErrTried) {
		report.InUse = p.InUse(ctx, v)
	}
	if mode != "" && (err == nil || errors.Is(err, txn.ErrTried)) {
		send(ctx, report)
	}
	return err
}

// InUse says what the changes of a view would cut, if the caller has asked for that. Only a preview may call it. A real
// change must not wait for other members, and what runs at the moment must not decide whether it is made.
func (p *Planner) InUse(ctx context.Context, v *view.View) *adminv1.InUse {
	if !callmeta.AsksInUse(ctx) {
		return nil
	}
	return p.cfg.InUse(ctx, v)
}

// RefuseIfStrict returns the error of a strict change that has warnings, and otherwise nil. A change that takes another
// path than Commit calls it before its write.
func RefuseIfStrict(ctx context.Context, warnings []string) error {
	if len(warnings) == 0 || !isStrict(ctx) {
		return nil
	}
	return fmt.Errorf("%w: nothing was changed, because --strict is set and the change has warnings: %s",
		identity.ErrPrecondition, strings.Join(warnings, "; "))
}

func isStrict(ctx context.Context) bool {
	mode := modeOf(ctx)
	return !txn.InTrial(ctx) && mode != "" && mode != api.EffectsReport // an unknown mode may ask for more
}

// JudgedAsAWhole reports whether the caller wants a verdict or a report, which its first write must then give.
func JudgedAsAWhole(ctx context.Context) bool { return txn.InTrial(ctx) || modeOf(ctx) != "" }

// AfterVerdict returns the context for a further write of a call whose first one was judged.
func AfterVerdict(ctx context.Context) context.Context {
	md, _ := metadata.FromIncomingContext(ctx) // a copy
	md.Delete(api.EffectsKey)
	return metadata.NewIncomingContext(ctx, md)
}

func byController(c view.Change) bool {
	_, e, _ := view.As[identity.Entry](c)
	_, r, _ := view.As[identity.Intention](c)
	return (e != nil && identity.ByController(e.ManagedBy)) || (r != nil && identity.ByController(r.ManagedBy))
}

func modeOf(ctx context.Context) string {
	return strings.Join(metadata.ValueFromIncomingContext(ctx, api.EffectsKey), ",")
}

func callerOf(ctx context.Context) string {
	if who := rpc.CallOf(ctx); who.Kind == rpc.Remote {
		return who.ID.String()
	}
	return ""
}

// send puts the report into the call's trailer. If that fails, the caller learns that there is no report.
func send(ctx context.Context, r *Report) {
	response := r.Response()
	response.Effects = nil
	if raw, err := proto.Marshal(response); err == nil {
		_ = grpc.SetTrailer(ctx, metadata.Pairs(api.EffectsTrailer, string(raw)))
	}
}

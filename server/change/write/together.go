package write

import (
	"context"
	"fmt"
	"slices"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/store/txn"
)

// CommitAfter is Commit for a change that needs others, which must only take access away. One transaction makes all of
// them, or none. Only the last change is judged, beside the results of the others. The stored record is not returned.
func CommitAfter[T any](ctx context.Context, p *Path, others []*Change, k *Kind[T],
	old, next *T) (warnings []string, err error) {
	c := k.Change(old, next)
	err = p.commitTogether(ctx, c, others)
	if err == nil {
		rpc.About(ctx, "", p.Describe(c)...)
	}
	keepTried(ctx, c)
	return c.Report.Texts(), err
}

func (p *Path) commitTogether(ctx context.Context, last *Change, others []*Change) error {
	t := &txn.Txn{Since: p.state.Revision()}
	records := []view.Change{last.Change} // the planner judges the first
	for _, c := range others {
		records = append(records, c.Change)
	}
	v := p.View(records)

	all := append(slices.Clone(others), last)
	writes := make([]func(context.Context) error, len(all))
	for i, c := range all {
		var err error
		if c.restsOn, err = p.authorize(ctx, v, c); err == nil {
			writes[i], err = c.plan(ctx)
		}
		if err != nil {
			return nameChange(c, last, err)
		}
	}

	return p.cfg.Planner().Commit(ctx, v, &last.Report, func(ctx context.Context) error {
		for i, c := range all {
			conditions := slices.Concat(txn.Required(ctx), c.restsOn, []txn.Record{c.Condition()})
			if err := writes[i](txn.Require(txn.With(ctx, t), conditions)); err != nil {
				return nameChange(c, last, err)
			}
		}

		run := func(how func(context.Context, *txn.Txn) (txn.Result, error)) (uint64, error) {
			res, err := how(txn.Require(ctx, nil), t)
			if err != nil {
				return 0, err
			}
			return res.Revision, refusalOf(res, all)
		}
		if !txn.InTrial(ctx) {
			return p.audited(ctx, others, func() (uint64, error) { return run(p.state.CommitTxn) })
		}
		if _, err := run(p.state.TryTxn); err != nil {
			return err
		}
		return txn.ErrTried
	})
}

// nameChange says which record an error is about, unless that is the one that the caller has named.
func nameChange(c, last *Change, err error) error {
	if c == last {
		return err
	}
	record := c.Condition()
	return fmt.Errorf("changing %s %s: %w", record.Kind, record.Key, err)
}

// refusalOf returns why a transaction with one step for each change was not made, or nil.
func refusalOf(res txn.Result, all []*Change) error {
	switch {
	case res.Conflict != "":
		return fmt.Errorf("%w: nothing was changed, because of a concurrent change (%s). Try again",
			identity.ErrPrecondition, res.Conflict)
	case len(res.Refusals) > 0:
		first, last := res.Refusals[0], len(all)-1
		return nameChange(all[min(first.Step, last)], all[last],
			fmt.Errorf("%w: nothing was changed: %s", identity.ErrPrecondition, first.Reason))
	}
	return nil
}

// audited gives each change the two audit records of its single call, around commit.
func (p *Path) audited(ctx context.Context, changes []*Change, commit func() (revision uint64, _ error)) error {
	server := p.cfg.RPC()
	record := func(ctx context.Context, events []audit.Event) error {
		for chunk := range AuditBatches(events) {
			if err := server.Record(ctx, slices.Clone(chunk)...); err != nil {
				return err
			}
		}
		return nil
	}

	events := make([]audit.Event, len(changes))
	for i, c := range changes {
		method, req := c.Call()
		events[i] = server.EventOfPart(ctx, method, req)
		events[i].Details = append(events[i].Details, p.Describe(c)...)
	}
	if err := record(ctx, events); err != nil {
		return err
	}

	revision, err := commit()
	if err != nil {
		for _, e := range events {
			server.RecordFailure(e, err)
		}
		return err
	}
	for i := range events {
		events[i].Outcome, events[i].Revision = audit.OK, revision
	}
	_ = record(context.WithoutCancel(ctx), events) // it is too late to refuse, and the attempts are on record
	return nil
}

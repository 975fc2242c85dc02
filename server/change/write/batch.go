package write

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/store/orphaned"
	"countersign.io/countersign/store/txn"
)

// Batch takes several changes through their steps, each beside the results of all others.
type Batch struct {
	path  *Path
	view  *view.View
	judge func(view.Change) effects.Report
	// required holds the conditions of authorize that a transaction has already. It checks all before its first step.
	required map[requirement]bool
}

type requirement struct {
	by *txn.Txn
	txn.Record
}

// View returns the state after the changes.
func (p *Path) View(changes []view.Change) *view.View { return view.New(p.state, changes...) }

// Batch returns the batch of a view's changes.
func (p *Path) Batch(ctx context.Context, v *view.View, planner *effects.Planner) *Batch {
	return &Batch{p, v, planner.Judge(ctx, v), map[requirement]bool{}}
}

// Authorize refuses a change that the caller may not make.
func (b *Batch) Authorize(ctx context.Context, c *Change) (err error) {
	c.restsOn, err = b.path.authorize(ctx, b.view, c)
	return err
}

// Add checks a change, sets its report, and adds its write to a transaction. With strict, the write also requires what
// the report rests on. A change that Authorize has refused needs offline, and its transaction must only be tried.
func (b *Batch) Add(ctx context.Context, t *txn.Txn, c *Change, strict, offline bool) error {
	if offline {
		ctx = context.WithValue(ctx, offlineKey{}, true)
	}
	c.Report = b.judge(c.Change)
	write, err := c.plan(ctx)
	if err != nil {
		return err
	}
	restsOn := slices.DeleteFunc(slices.Clone(c.restsOn), func(r txn.Record) bool {
		return b.required[requirement{t, r}]
	})
	conditions := slices.Concat([]txn.Record{c.Condition()}, restsOn)
	if strict {
		conditions = append(conditions, c.Report.Basis...)
	}
	ctx = orphaned.With(ctx, c.Report.Stranded)
	steps := len(t.Steps)
	err = write(txn.Require(txn.With(ctx, t), conditions))
	for _, r := range restsOn {
		b.required[requirement{t, r}] = err == nil && len(t.Steps) > steps
	}
	return err
}

// Judge authorizes changes that are neither checked nor written, and sets their reports. One without records has none.
// The first report also says what all changes together would cut.
func (p *Path) Judge(ctx context.Context, changes []*Change) error {
	records := make([]view.Change, len(changes))
	for i, c := range changes {
		records[i] = c.Change
	}
	b := p.Batch(ctx, p.View(records), p.cfg.Planner())
	for i, c := range changes {
		if c.Old == nil && c.New == nil {
			continue
		}
		if err := cmp.Or(ctx.Err(), b.Authorize(ctx, c)); err != nil {
			return fmt.Errorf("change %d: %w", i+1, err)
		}
		c.Report = b.judge(c.Change)
	}
	if len(changes) > 0 {
		changes[0].Report.InUse = p.cfg.Planner().InUse(ctx, b.view)
	}
	return nil
}

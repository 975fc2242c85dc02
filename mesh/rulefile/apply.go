package rulefile

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"golang.org/x/sync/errgroup"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// Result is a rule that a member has stored or deleted, or would in a dry run.
type Result struct {
	identity.Intention
	Warnings []string `json:"warnings,omitempty"`
}

// parallelChanges is how many changes of a file are under way at once, so that members can commit them in groups.
const parallelChanges = 16

// Change is a step that Apply has made.
type Change struct {
	Change string `json:"change"` // create, update or delete
	Place  string `json:"place"`
	Result
	Gains  []string `json:"gains"`
	Losses []string `json:"losses"`
}

// Apply finishes each phase before the next. After an error it starts no more steps, and returns those done.
// limit sets the deadline of each step.
func Apply(ctx context.Context, c adminv1.IntentionsClient, steps []Step, dry bool,
	limit func(context.Context) (context.Context, context.CancelFunc)) (done []*Change, err error) {
	done = make([]*Change, len(steps))
	for next := 0; next < len(steps) && err == nil; {
		group, failed := errgroup.WithContext(ctx)
		group.SetLimit(parallelChanges)
		for phase := steps[next].Phase(); next < len(steps) && steps[next].Phase() == phase &&
			failed.Err() == nil; next++ {
			i := next
			group.Go(func() (err error) {
				ctx, cancel := limit(ctx)
				defer cancel()
				done[i], err = applyStep(ctx, c, steps[i], dry)
				return err
			})
		}
		err = cmp.Or(group.Wait(), ctx.Err())
	}
	return slices.DeleteFunc(done, func(c *Change) bool { return c == nil }), err
}

func applyStep(ctx context.Context, c adminv1.IntentionsClient, s Step,
	dry bool) (_ *Change, err error) {
	out := &Change{Change: "create", Place: s.Place}
	if s.Old != nil {
		out.Change = "update"
	}
	if s.New != nil {
		out.Result, err = Put(ctx, c, s.New, dry)
	} else {
		out.Change = "delete"
		out.Result, err = Delete(ctx, c, s.Old.ID, dry)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", s.Place, api.FromStatus(err))
	}
	if s.Effects != nil { // the step's own warnings are about a state on the way
		out.Warnings, out.Gains, out.Losses = s.Effects.Warnings, s.Effects.Gains, s.Effects.Losses
	}
	return out, nil
}

// Put creates a rule or, if it has a revision, replaces that revision. A concurrent change makes it fail.
func Put(ctx context.Context, c adminv1.IntentionsClient, r *identity.Intention,
	dry bool) (Result, error) {
	put, warnings := c.CreateIntention, []string(nil)
	if r.Revision != 0 {
		put, warnings = c.UpdateIntention, ManagedWarning(r.ManagedBy)
	}
	if dry {
		put = c.PreviewIntention
	}
	res, err := put(ctx, &adminv1.PutIntentionRequest{Intention: api.IntentionToWire(r)})
	if err != nil {
		return Result{}, err
	}
	warnings = slices.DeleteFunc(warnings, func(w string) bool { return slices.Contains(res.Warnings, w) })
	return Result{
		Intention: api.IntentionFromWire(res.Intention), Warnings: append(res.Warnings, warnings...),
	}, nil
}

// Delete deletes a rule. A dry run fails where the deletion would.
func Delete(ctx context.Context, c adminv1.IntentionsClient, id string, dry bool) (Result, error) {
	remove := c.DeleteIntention
	if dry {
		remove = c.GetIntention
	}
	r, err := remove(ctx, &adminv1.IntentionRequest{Id: id})
	if dry && errors.Is(api.FromStatus(err), identity.ErrNotFound) {
		err = fmt.Errorf("deleting the intention: %w", api.FromStatus(err))
	}
	if dry && err == nil { // a reader may get a rule, but a preview needs the role that deleting needs
		_, refused := c.PreviewIntention(ctx, &adminv1.PutIntentionRequest{Intention: r})
		if errors.Is(api.FromStatus(refused), identity.ErrDenied) {
			err = refused
		}
	}
	return Result{Intention: api.IntentionFromWire(r), Warnings: ManagedWarning(r.GetManagedBy())}, err
}

// ManagedWarning warns that the manager of a rule, if it has one, undoes changes to it.
func ManagedWarning(manager string) []string {
	if manager == "" {
		return nil
	}
	return []string{"it is managed by " + manager + ", which puts it back as it was: change that instead"}
}

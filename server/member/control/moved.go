package control

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

// partNotMoved is the part of the work in Faults.
const partNotMoved = "checking in which Kubernetes cluster the members run"

// moveChecker is implemented by *kube.Verifier.
type moveChecker interface {
	// CheckNotMoved MUST wrap kube.ErrMoved if, and only if, it has found a move.
	CheckNotMoved(ctx context.Context, cluster string) error
	// ClustersChanged MUST close its channel only once CheckNotMoved sees the new registrations.
	ClustersChanged() <-chan struct{}
}

// runUnlessMoved calls run once CheckNotMoved has passed, and repeats that check whenever the registrations change. If
// the check finds a move, it ends run and returns the finding.
//
// Members that are restored into a joined cluster under the lost cluster's name would otherwise take the joined
// cluster's resources for the lost one's. They would delete the lost cluster's allows, and give its IDs to the authors
// of the resources that they find.
//
// A check that merely fails is tried again and does not end run, because an outage of the API server must not keep a
// running controller from applying a deny afterwards.
func (c Config) runUnlessMoved(ctx context.Context, report func(string, error),
	run func(context.Context) error) error {
	if c.Verifier == nil {
		return run(ctx)
	}

	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)

	passed, changed := retry.NewSignal(), retry.NewSignal()
	first := c.Verifier.ClustersChanged()
	wg.Go(func() { c.followRegistrations(ctx, first, changed) })
	wg.Go(func() {
		check := task.Task{
			Name: "check in which Kubernetes cluster the members run", ReportedBy: "kube-home",
			Log:     c.Log.With("kube_cluster", c.Kubernetes.Cluster),
			Message: "cannot confirm that the members run in the Kubernetes cluster of their settings; trying again",
			Level:   slog.LevelInfo, // a new installation has yet to register its cluster
			Backoff: retry.Backoff{Min: minRetry, Max: maxRetry}, Wake: changed,
		}
		hasPassed := false
		check.Every(ctx, task.OnWake, func(ctx context.Context) error {
			err := c.Verifier.CheckNotMoved(ctx, c.Kubernetes.Cluster)
			if errors.Is(err, kube.ErrMoved) {
				stop(err)
				return task.ErrFinished
			}

			if err == nil {
				hasPassed = true
				passed.Notify()
			} else if !hasPassed {
				err = fmt.Errorf("no custom resources are applied until this check passes: %w", err)
			}
			report(partNotMoved, err)
			return err
		})
	})

	var err error
	select {
	case <-passed:
		err = run(ctx)
	case <-ctx.Done():
	}
	if cause := context.Cause(ctx); errors.Is(cause, kube.ErrMoved) {
		return fmt.Errorf("%w. If the joined cluster is only a clone, change no setting: custom resources are applied "+
			"again once this member has reached the clone's API server", cause)
	}
	return err
}

// followRegistrations notifies changed when next is closed, and at each later change of the registrations.
func (c Config) followRegistrations(ctx context.Context, next <-chan struct{}, changed retry.Signal) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-next:
		}
		next = c.Verifier.ClustersChanged()
		changed.Notify()
	}
}

package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strconv"
	"sync"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

// revisionAnnotation counts the changes of a CustomResourceDefinition, so that of two releases the newer one's stays.
const revisionAnnotation = "countersign.io/revision"

// definitionsAgain is how often a failed update is retried.
const definitionsAgain = time.Minute

// definitions upgrades our CustomResourceDefinitions to this release, because Helm installs them only once. It creates
// none, since that would need the permission to define any kind. If an upgrade fails, it logs how an operator can do
// it, and the resources are still reconciled.
type definitions struct {
	client client.Client
	all    [][]byte
	log    *slog.Logger
	// skip, if set, names the definitions that this controller does not follow, and so has no right to.
	skip func(name string) bool

	left []*unstructured.Unstructured // those that update could not upgrade
}

// errMayNotRead means that nothing is known about a definition. It may be current, and be managed by somebody who has
// withheld the permission on purpose.
var errMayNotRead = errors.New("the controller is not allowed to read the CustomResourceDefinition")

// update upgrades the definitions and reports whether any may still be out of date. Start retries those.
func (d *definitions) update(ctx context.Context) (left bool, err error) {
	for _, raw := range d.all {
		own := &unstructured.Unstructured{}
		if err := yaml.Unmarshal(raw, &own.Object); err != nil {
			return false, fmt.Errorf("%w: parsing a CustomResourceDefinition: %v", identity.ErrInvalid, err)
		}
		if d.skip != nil && d.skip(own.GetName()) {
			continue
		}
		if d.upgrade(ctx, own) != nil {
			d.left = append(d.left, own)
		}
	}
	return len(d.left) > 0, ctx.Err()
}

// upgrade replaces the API server's definition if that is older.
func (d *definitions) upgrade(ctx context.Context, own *unstructured.Unstructured) error {
	there := &unstructured.Unstructured{}
	there.SetGroupVersionKind(own.GroupVersionKind())
	switch err := d.client.Get(ctx, client.ObjectKeyFromObject(own), there); {
	case apierrors.IsNotFound(err):
		return nil // checkKube says what to do
	case apierrors.IsForbidden(err):
		return fmt.Errorf("%w: %w", errMayNotRead, err)
	case err != nil:
		return err
	case revisionOf(there) >= revisionOf(own):
		return nil
	}
	err := d.client.Apply(ctx, client.ApplyConfigurationFromUnstructured(own), client.ForceOwnership,
		client.FieldOwner("countersign"))
	if err == nil {
		d.log.Info("updated a CustomResourceDefinition",
			"definition", own.GetName(), "revision", revisionOf(own))
	}
	return err
}

// Start implements manager.Runnable. It retries the remaining upgrades, because the API server may have been busy, or a
// permission may be granted later.
func (d *definitions) Start(ctx context.Context) error {
	var wg sync.WaitGroup
	for _, own := range d.left {
		wg.Go(func() { d.keepUpgrading(ctx, own) })
	}
	wg.Wait()
	return nil
}

func (d *definitions) keepUpgrading(ctx context.Context, own *unstructured.Unstructured) {
	upgrade := task.Task{
		Name: "update a CustomResourceDefinition", Subject: own.GetName(), Log: d.log.With("definition", own.GetName()),
		Message: "cannot update a CustomResourceDefinition, so the API server rejects the fields that this release " +
			"adds; trying again every minute. To update it manually, run: `kubectl apply --server-side " +
			"--force-conflicts -f deploy/chart/crds`",
		Backoff: retry.Backoff{Min: definitionsAgain, Max: definitionsAgain},
	}
	var warn sync.Once
	upgrade.Every(ctx, definitionsAgain, func(ctx context.Context) error {
		err := d.upgrade(ctx, own)
		if errors.Is(err, errMayNotRead) {
			warn.Do(func() { upgrade.Log.Warn(upgrade.Message, "error", err) })
			return nil
		}
		return cmp.Or(err, task.ErrFinished)
	})
}

// revisionOf is 0 for a definition of the first release.
func revisionOf(d *unstructured.Unstructured) int {
	n, err := strconv.Atoi(d.GetAnnotations()[revisionAnnotation])
	if err != nil {
		return 0
	}
	return n
}

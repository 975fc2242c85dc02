package controller

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"strings"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/rest"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/client/apiutil"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

// The signer that the ClusterTrustBundle speaks for.
const bundleSigner = "countersign.io/bundle"

const partTrust = "publishing the bundle as a ClusterTrustBundle"

// discoverKindEvery is how often an API server without the kind is asked whether it has it now.
const discoverKindEvery = 10 * time.Minute

// trust publishes the trust domain's bundle as a ClusterTrustBundle, independently of the ConfigMaps. It discovers the
// kind's version again whenever the watch ends, because an upgrade of the API server may add the kind or change its
// version.
type trust struct {
	cfg *Config
	// connect returns a client that knows the newest version of the kind; nil: the API server has none.
	connect func() (client.WithWatch, *schema.GroupVersionKind, error)
	changed retry.Signal // the bundle must be published again
}

func newTrust(cfg *Config, connect func() (client.WithWatch, *schema.GroupVersionKind, error)) *trust {
	return &trust{cfg: cfg, connect: connect, changed: retry.NewSignal()}
}

// trustClient discovers the API server's current version of the kind.
func trustClient(cfg *rest.Config, http *http.Client) (client.WithWatch, *schema.GroupVersionKind, error) {
	mapper, err := apiutil.NewDynamicRESTMapper(cfg, http)
	if err != nil {
		return nil, nil, err
	}
	// Name no versions: if a named version is missing, a new mapper reports all as missing.
	found, err := mapper.RESTMapping(schema.GroupKind{Group: "certificates.k8s.io", Kind: "ClusterTrustBundle"})
	switch {
	case meta.IsNoMatchError(err) || apierrors.IsNotFound(err):
		return nil, nil, nil
	case err != nil:
		return nil, nil, fmt.Errorf("asking for ClusterTrustBundles: %w", err)
	}
	c, err := client.NewWithWatch(cfg, client.Options{HTTPClient: http, Mapper: mapper})
	return c, &found.GroupVersionKind, err
}

// republish schedules another publication of the bundle.
func (t *trust) republish() { t.changed.Notify() }

// Start implements manager.Runnable.
func (t *trust) Start(ctx context.Context) error {
	publish := task.Task{
		Name: "publish the ClusterTrustBundle", ReportedBy: "kube-home", Log: t.cfg.Log,
		Message: "cannot publish the trust bundle as a ClusterTrustBundle; trying again",
		Backoff: retry.Backoff{Min: watchRetry, Max: time.Minute},
	}
	publish.Run(ctx, func(ctx context.Context, healthy func()) error {
		err := t.keepPublishing(ctx, func(has *identity.Bundle) {
			healthy()
			t.cfg.report(partTrust, nil)
			t.cfg.Bundle.WroteTrustBundle(has, nil)
		})
		if ctx.Err() == nil {
			t.cfg.report(partTrust, err)
			t.cfg.Bundle.WroteTrustBundle(nil, err)
		}
		return err
	})
	return nil
}

// keepPublishing follows one watch after another, until something fails. It calls healthy with each bundle that it
// has published, or with nil if the API server has no such kind.
func (t *trust) keepPublishing(ctx context.Context, healthy func(*identity.Bundle)) error {
	for {
		c, kind, err := t.connect()
		if err != nil {
			return err
		}
		pause := watchRetry
		if kind == nil {
			healthy(nil)
			pause = discoverKindEvery
		} else if err := t.follow(ctx, c, *kind, healthy); err != nil {
			return err
		}
		if !retry.Sleep(ctx, pause) {
			return ctx.Err()
		}
	}
}

// follow publishes the bundle until the watch ends, and again whenever the bundle or the published object changes.
func (t *trust) follow(ctx context.Context, c client.WithWatch, kind schema.GroupVersionKind,
	healthy func(*identity.Bundle)) error {
	list := &unstructured.UnstructuredList{}
	list.SetGroupVersionKind(kind.GroupVersion().WithKind(kind.Kind + "List"))
	// The watch may begin in the past, because publish reads the object itself. A watch from the newest revision fails
	// while the API server's cache is behind etcd.
	w, err := c.Watch(ctx, list, client.MatchingFields{"metadata.name": TrustBundleName(t.cfg.TrustDomain.Name())},
		&client.ListOptions{Raw: &metav1.ListOptions{ResourceVersion: "0"}})
	if err != nil {
		return err
	}
	defer w.Stop()
	for {
		b := t.cfg.Bundle.Current()
		if err := t.publish(ctx, c, kind, b); err != nil {
			return err
		}
		healthy(b)
		select {
		case <-ctx.Done():
			return nil
		case <-t.changed:
		case ev, ok := <-w.ResultChan():
			if !ok {
				return nil
			}
			if ev.Type == watch.Error {
				return apierrors.FromObject(ev.Object)
			}
		}
	}
}

// TrustBundleName is the name of a trust domain's ClusterTrustBundle: that of its signer, as the API server wants it,
// and then the trust domain, with '-' for '_', which no name may have.
func TrustBundleName(td string) string {
	return strings.ReplaceAll(bundleSigner, "/", ":") + ":" + strings.ReplaceAll(td, "_", "-")
}

func (t *trust) publish(ctx context.Context, c client.Client, kind schema.GroupVersionKind, b *identity.Bundle) error {
	if b == nil || len(b.X509) == 0 {
		return nil // the first bundle will arrive as a change
	}
	data, err := t.cfg.Bundle.Data(b)
	if err != nil {
		return fmt.Errorf("encoding the bundle: %w", err)
	}
	roots := cmp.Or(data[t.cfg.Bundle.WorkloadRoots], data[t.cfg.Bundle.Roots])
	spec := map[string]any{"signerName": bundleSigner, "trustBundle": roots}
	have := &unstructured.Unstructured{}
	have.SetGroupVersionKind(kind)
	have.SetName(TrustBundleName(t.cfg.TrustDomain.Name()))
	switch err := c.Get(ctx, client.ObjectKeyFromObject(have), have); {
	case apierrors.IsNotFound(err):
		have.SetLabels(map[string]string{managedLabel: managedValue})
		have.SetAnnotations(map[string]string{domainAnnotation: t.cfg.TrustDomain.Name()})
		have.Object["spec"] = spec
		return c.Create(ctx, have)
	case err != nil:
		return err
	}
	if got, _, err := unstructured.NestedString(have.Object, "spec", "trustBundle"); err == nil && got == roots {
		return nil
	}
	have.Object["spec"] = spec
	return c.Update(ctx, have)
}

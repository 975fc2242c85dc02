package webhook

import (
	"context"
	"crypto/tls"
	"encoding/base64"
	"fmt"
	"net/http"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
	admissionregistrationv1 "k8s.io/api/admissionregistration/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"

	"countersign.io/countersign/internal/task/retry"
)

const (
	// settle is the time that all API servers get to load a new certificate while the old one still serves.
	settle = time.Minute
	// watchFor ends each watch, in case its connection has died silently.
	watchFor = 10 * time.Minute
)

// configurations is the API server's collection of MutatingWebhookConfigurations. Update MUST fail with a conflict if
// the object has changed since Get. The objects are unstructured, so that an update keeps fields of later releases.
type configurations interface {
	Get(context.Context, string, metav1.GetOptions, ...string) (*unstructured.Unstructured, error)
	Update(context.Context, *unstructured.Unstructured, metav1.UpdateOptions, ...string) (
		*unstructured.Unstructured, error)
	Watch(context.Context, metav1.ListOptions) (watch.Interface, error)
}

// connect also returns the API server's clock.
func connect(load func() (*rest.Config, error)) (configurations, func() time.Time, error) {
	rc, err := load()
	if err != nil {
		return nil, nil, err
	}
	rc = rest.CopyConfig(rc)
	clock := &serverClock{}
	rc.Wrap(func(next http.RoundTripper) http.RoundTripper { clock.next = next; return clock })
	client, err := dynamic.NewForConfig(rc)
	if err != nil {
		return nil, nil, fmt.Errorf("creating a client of the API server: %w", err)
	}
	resource := admissionregistrationv1.SchemeGroupVersion.WithResource("mutatingwebhookconfigurations")
	return client.Resource(resource), clock.now, nil
}

// serverClock follows the Date of the API server's responses. That is the clock by which certificates are judged. By
// its own clock, if that is wrong, a server would make certificates that are refused, and prune the others' good ones.
type serverClock struct {
	next http.RoundTripper
	last atomic.Pointer[reading]
}

type reading struct{ theirs, ours time.Time }

func (c *serverClock) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := c.next.RoundTrip(r)
	if err == nil {
		if date, err := http.ParseTime(resp.Header.Get("Date")); err == nil {
			c.last.Store(&reading{date, time.Now()})
		}
	}
	return resp, err
}

func (c *serverClock) now() time.Time {
	if r := c.last.Load(); r != nil {
		return r.theirs.Add(time.Since(r.ours))
	}
	return time.Now()
}

// keeper rotates this server's certificate, and keeps it in the configuration's caBundle.
type keeper struct {
	cfg     Config
	report  func(error)
	current atomic.Pointer[tls.Certificate] // nil until one has been published
	usable  chan struct{}                   // is closed once current is set

	// The rest belongs to run.
	api       configurations
	now       func() time.Time
	next      *tls.Certificate
	published time.Time     // since when next is in the bundle, by the local clock; zero if it is not
	writes    *rate.Limiter // slows a contest with whoever keeps removing the certificate
}

func newKeeper(cfg Config, report func(error)) *keeper {
	return &keeper{
		cfg: cfg, report: report, usable: make(chan struct{}), writes: rate.NewLimiter(rate.Every(2*time.Second), 10),
	}
}

func (k *keeper) certificate(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	return k.current.Load(), nil
}

// run works until ctx ends.
func (k *keeper) run(ctx context.Context, api configurations, now func() time.Time) {
	k.api, k.now = api, now
	backoff := retry.Backoff{Min: time.Second, Max: 30 * time.Second}
	for {
		began := time.Now()
		k.follow(ctx)
		if time.Since(began) > backoff.Max {
			backoff.Reset()
		}
		if !retry.Sleep(ctx, retry.Jitter(backoff.Next())) {
			return
		}
	}
}

// follow repairs the bundle after each change, for as long as one watch lasts.
func (k *keeper) follow(outer context.Context) {
	ctx, cancel := context.WithTimeout(outer, watchFor)
	defer cancel()
	// The watch starts first, so that no change falls between a read and the watch.
	w, watchErr := k.api.Watch(ctx, metav1.ListOptions{FieldSelector: "metadata.name=" + k.cfg.Configuration})
	if watchErr == nil {
		defer w.Stop()
	}
	backoff := retry.Backoff{Min: time.Second, Max: 30 * time.Second}
	for {
		err := k.reconcile(outer)
		if outer.Err() != nil {
			return
		}
		if err == nil {
			err = watchErr
		}
		k.report(k.explain(err))
		if watchErr != nil {
			return
		}
		var again <-chan time.Time
		if err != nil {
			again = time.After(backoff.Next())
		} else if k.next != nil {
			again = time.After(settle - time.Since(k.published))
		}
		select {
		case event, ok := <-w.ResultChan():
			if !ok || event.Type == watch.Error {
				return
			}
		case <-again:
		case <-ctx.Done():
			return
		}
	}
}

func (k *keeper) explain(err error) error {
	switch {
	case apierrors.IsNotFound(err):
		return fmt.Errorf("MutatingWebhookConfiguration %s was not found, so new pods get no proxy. Apply the Helm "+
			"chart with mesh.enabled", k.cfg.Configuration)
	case apierrors.IsForbidden(err):
		return fmt.Errorf("%w. The webhook needs get, list, watch and update on its MutatingWebhookConfiguration, "+
			"which the Helm chart grants with mesh.enabled", err)
	}
	return err
}

// reconcile publishes the certificates, and tries again at once if another server wrote first.
func (k *keeper) reconcile(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	err := k.publish(ctx)
	for apierrors.IsConflict(err) {
		err = k.publish(ctx)
	}
	if err != nil || k.next == nil {
		return err
	}
	if k.published.IsZero() {
		k.published = time.Now()
	}
	if c := k.current.Load(); c == nil || !validAt(c.Leaf, k.now()) || time.Since(k.published) >= settle {
		k.current.Store(k.next)
		k.next, k.published = nil, time.Time{}
		if c != nil {
			return k.reconcile(ctx) // prunes the old one
		}
		close(k.usable)
	}
	return nil
}

func (k *keeper) publish(ctx context.Context) error {
	object, err := k.api.Get(ctx, k.cfg.Configuration, metav1.GetOptions{})
	if err != nil {
		return err
	}
	now, current := k.now(), k.current.Load()
	if !fresh(current, now) && !fresh(k.next, now) {
		if k.next, err = newCertificate(k.cfg.Name, k.cfg.Host, now); err != nil {
			return err
		}
		k.published = time.Time{}
	}
	webhooks, _ := object.Object["webhooks"].([]any)
	found, changed := false, false
	for _, entry := range webhooks {
		webhook, _ := entry.(map[string]any)
		client, _ := webhook["clientConfig"].(map[string]any)
		if client == nil {
			continue
		}
		found = true
		before, _ := client["caBundle"].(string)
		bundle, _ := base64.StdEncoding.DecodeString(before) // what is damaged is replaced
		after := base64.StdEncoding.EncodeToString(merge(bundle, k.cfg.Name, now, current, k.next))
		if after != before {
			client["caBundle"], changed = after, true
		}
	}
	if !found {
		return fmt.Errorf("MutatingWebhookConfiguration %s has no webhook. Apply the chart again", k.cfg.Configuration)
	}
	if !changed {
		return nil
	}
	if err := k.writes.Wait(ctx); err != nil {
		return fmt.Errorf("cannot update MutatingWebhookConfiguration %s, because another client keeps changing it: %w",
			k.cfg.Configuration, err)
	}
	_, err = k.api.Update(ctx, object, metav1.UpdateOptions{FieldManager: "countersign-webhook"})
	return err
}

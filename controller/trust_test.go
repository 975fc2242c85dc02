package controller

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/client/fake"
	"sigs.k8s.io/controller-runtime/pkg/client/interceptor"

	"countersign.io/countersign/identity"
)

// trustServer is an API server that has one version of ClusterTrustBundle at a time.
type trustServer struct {
	version string // empty: none
	c       client.WithWatch
	watch   *watch.FakeWatcher
}

func (s *trustServer) upgrade(version string) {
	s.version = version
	next := watch.NewFakeWithChanSize(10, false)
	s.c = interceptor.NewClient(fake.NewClientBuilder().WithScheme(runtime.NewScheme()).Build(), interceptor.Funcs{
		Watch: func(context.Context, client.WithWatch, client.ObjectList,
			...client.ListOption) (watch.Interface, error) {
			return next, nil
		},
	})
	old := s.watch
	s.watch = next
	if old != nil {
		old.Stop()
	}
}

func (s *trustServer) kind() schema.GroupVersionKind {
	return schema.GroupVersionKind{Group: "certificates.k8s.io", Version: s.version, Kind: "ClusterTrustBundle"}
}

// TestTrustUpgraded: the bundle is there again after the API server was upgraded to one that has another version of the
// kind, or has the kind for the first time.
func TestTrustUpgraded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pass := func(d time.Duration) {
			time.Sleep(d)
			synctest.Wait()
		}
		var mu sync.Mutex // of the server, and what follows
		server := &trustServer{}
		var fault error
		roots := "one"
		var outcomes []string
		cfg := &Config{
			TrustDomain: spiffeid.RequireTrustDomainFromString("a_b.org"), Log: slog.New(slog.DiscardHandler),
			Bundle: BundleConfig{
				Current: func() *identity.Bundle { return &identity.Bundle{X509: [][]byte{{1}}} }, Roots: "pem",
				Data: func(*identity.Bundle) (map[string]string, error) {
					mu.Lock()
					defer mu.Unlock()
					return map[string]string{"pem": roots}, nil
				},
				WroteTrustBundle: func(b *identity.Bundle, err error) {
					outcomes = append(outcomes, writeOutcome(b, err))
				},
			},
		}
		asked := 0
		r := newTrust(cfg, func() (client.WithWatch, *schema.GroupVersionKind, error) {
			mu.Lock()
			defer mu.Unlock()
			asked++
			if server.version == "" || fault != nil {
				return nil, nil, fault
			}
			kind := server.kind()
			return server.c, &kind, nil
		})
		ctx, stop := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- r.Start(ctx) }()
		object := func() *unstructured.Unstructured {
			o := &unstructured.Unstructured{}
			o.SetGroupVersionKind(server.kind())
			o.SetName("countersign.io:bundle:a-b.org")
			return o
		}
		published := func(what, want string) {
			t.Helper()
			synctest.Wait()
			o := object()
			if err := server.c.Get(ctx, client.ObjectKeyFromObject(o), o); err != nil {
				t.Errorf("%s: %v", what, err)
				return
			}
			if got, _, err := unstructured.NestedString(o.Object, "spec", "trustBundle"); err != nil || got != want {
				t.Errorf("%s: it is %q, %v; want %q", what, got, err, want)
			}
		}
		pass(time.Hour)
		if asked != 7 {
			t.Errorf("an API server without the kind was asked %d times in an hour", asked)
		}
		now := func(f func()) {
			mu.Lock()
			defer mu.Unlock()
			f()
		}
		now(func() { server.upgrade("v1beta1") })
		pass(discoverKindEvery)
		published("the kind is there", "one")
		now(func() { roots = "two" })
		r.republish()
		published("another bundle", "two")
		if err := server.c.Delete(ctx, object()); err != nil {
			t.Fatal(err)
		}
		server.watch.Delete(object())
		published("deleted by hand", "two")

		now(func() {
			fault = errors.New("connection refused")
			server.upgrade("v1")
		})
		pass(10 * time.Second)
		now(func() { fault = nil })
		pass(time.Minute)
		published("upgraded", "two")
		stop()
		if err := <-done; err != nil {
			t.Error(err)
		}
		want := []string{"none", "written", "failed", "written"}
		if got := slices.Compact(outcomes); !slices.Equal(got, want) {
			t.Errorf("a rotation is told %v, want %v", got, want)
		}
	})
}

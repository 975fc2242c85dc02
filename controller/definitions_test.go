package controller

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/rest"
	"sigs.k8s.io/controller-runtime/pkg/cache"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/client/fake"
	"sigs.k8s.io/controller-runtime/pkg/client/interceptor"
	"sigs.k8s.io/controller-runtime/pkg/manager"

	"countersign.io/countersign/deploy"
	"countersign.io/countersign/internal/task"
)

// TestUpdateDefinitions: older definitions are replaced, newer ones stay, and none is created. A refusal by the API
// server does not stop the controller.
func TestUpdateDefinitions(t *testing.T) {
	own, err := deploy.Definitions()
	if err != nil || len(own) != 5 {
		t.Fatalf("%d definitions, %v", len(own), err)
	}
	there := func(name, revision string) client.Object {
		d := &unstructured.Unstructured{
			Object: map[string]any{"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"},
		}
		d.SetName(name + ".countersign.io")
		if revision != "" {
			d.SetAnnotations(map[string]string{revisionAnnotation: revision})
		}
		return d
	}
	for name, c := range map[string]struct {
		objects []client.Object
		refuse  error
		applied string
		says    string
	}{
		"of the first release": {
			[]client.Object{there("kubeclusters", ""), there("workloadidentities", "0")}, nil,
			"kubeclusters.countersign.io workloadidentities.countersign.io", "updated a CustomResourceDefinition",
		},
		"of a newer one": {[]client.Object{there("kubeclusters", "1000")}, nil, "", ""},
		"forbidden": {
			[]client.Object{there("kubeclusters", "")},
			apierrors.NewForbidden(schema.GroupResource{}, "x", errors.New("no")), "kubeclusters.countersign.io", "",
		},
	} {
		t.Run(name, func(t *testing.T) {
			var applied []string
			api := fake.NewClientBuilder().WithScheme(Scheme()).WithObjects(c.objects...).
				WithInterceptorFuncs(interceptor.Funcs{
					Apply: func(_ context.Context, _ client.WithWatch, o runtime.ApplyConfiguration,
						_ ...client.ApplyOption) error {
						applied = append(applied, o.(interface{ GetName() string }).GetName())
						return c.refuse
					},
				}).Build()
			var log bytes.Buffer
			d := &definitions{client: api, all: own, log: slog.New(slog.NewTextHandler(&log, nil))}
			if left, err := d.update(t.Context()); err != nil || left != (c.refuse != nil) {
				t.Fatal(left, err)
			}
			if got := strings.Join(applied, " "); got != c.applied || !strings.Contains(log.String(), c.says) ||
				c.says == "" && log.Len() > 0 {
				t.Errorf("applied %q, want %q: %s", got, c.applied, log.String())
			}
		})
	}
}

// A refused update is logged once, and retried until it succeeds. It counts as a failing task only if the
// definition may be read.
func TestDefinitionsLater(t *testing.T) {
	own := []byte(`{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition,
  metadata: {name: kubeclusters.countersign.io, annotations: {countersign.io/revision: "1"}}}`)
	for refusedVerb, wantFailing := range map[string]int{"patch": 1, "get": 0} {
		synctest.Test(t, func(t *testing.T) {
			granted := time.Now().Add(10 * time.Minute)
			answer := func(verb string) error {
				if verb == refusedVerb && time.Now().Before(granted) {
					return apierrors.NewForbidden(schema.GroupResource{}, "x", errors.New("no"))
				}
				return nil
			}
			api := interceptor.NewClient(nil, interceptor.Funcs{
				Get: func(context.Context, client.WithWatch, client.ObjectKey, client.Object,
					...client.GetOption) error {
					return answer("get")
				},
				Apply: func(context.Context, client.WithWatch, runtime.ApplyConfiguration,
					...client.ApplyOption) error {
					return answer("patch")
				},
			})
			var log bytes.Buffer
			d := &definitions{client: api, all: [][]byte{own}, log: slog.New(slog.NewTextHandler(&log, nil))}
			if left, err := d.update(t.Context()); !left || err != nil {
				t.Fatalf("update = %t, %v, want a definition that is left", left, err)
			}
			var tasks task.Supervisor
			done := make(chan error)
			go func() { done <- d.Start(tasks.Context(t.Context())) }()
			time.Sleep(5 * time.Minute)
			if got := tasks.Failing(); len(got) != wantFailing {
				t.Errorf("without %s, the failing tasks are %v, want %d", refusedVerb, got, wantFailing)
			}
			if err := <-done; err != nil {
				t.Fatal(err)
			}
			text := log.String()
			if strings.Count(text, "kubectl apply") != 1 ||
				!strings.Contains(text, "updated a CustomResourceDefinition") {
				t.Errorf("without %s, the log is %q, want one warning and then the update", refusedVerb, text)
			}
		})
	}
}

// By default, a manager gives its runnables a context of their own, which would hide their tasks from the member.
func TestRunnablesKeepTheValuesOfTheContext(t *testing.T) {
	type key struct{}
	ctx, stop := context.WithCancel(context.WithValue(t.Context(), key{}, "supervisor"))
	defer stop()
	cfg := Config{REST: &rest.Config{Host: "https://api.invalid"}, Log: slog.New(slog.DiscardHandler)}
	mgr, err := newManager(ctx, &cfg, cache.Options{})
	if err != nil {
		t.Fatal(err)
	}
	value := make(chan any, 1)
	err = mgr.Add(manager.RunnableFunc(func(ctx context.Context) error {
		value <- ctx.Value(key{})
		stop()
		return nil
	}))
	if err != nil {
		t.Fatal(err)
	}
	if err := mgr.Start(ctx); err != nil {
		t.Fatal(err)
	}
	if got := <-value; got != "supervisor" {
		t.Errorf("the runnable's context has the value %v, want that of the controller's context", got)
	}
}

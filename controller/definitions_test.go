package controller

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/client/fake"
	"sigs.k8s.io/controller-runtime/pkg/client/interceptor"

	"countersign.io/countersign/deploy"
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
			"kubeclusters.countersign.io workloadidentities.countersign.io", "up to date",
		},
		"of a newer one": {[]client.Object{there("kubeclusters", "1000")}, nil, "", ""},
		"forbidden": {
			[]client.Object{there("kubeclusters", "")},
			apierrors.NewForbidden(schema.GroupResource{}, "x", errors.New("no")), "kubeclusters.countersign.io",
			"kubectl apply --server-side --force-conflicts -f deploy/chart/crds",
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
			d := &definitions{
				client: api, all: own, log: slog.New(slog.NewTextHandler(&log, nil)), logged: map[string]string{},
			}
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

// TestDefinitionsLater: a refused update is logged once, and retried until it succeeds.
func TestDefinitionsLater(t *testing.T) {
	own, err := deploy.Definitions()
	if err != nil {
		t.Fatal(err)
	}
	old := &unstructured.Unstructured{
		Object: map[string]any{"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"},
	}
	old.SetName("kubeclusters.countersign.io")
	tries := 0
	api := fake.NewClientBuilder().WithScheme(Scheme()).WithObjects(old).WithInterceptorFuncs(interceptor.Funcs{
		Apply: func(context.Context, client.WithWatch, runtime.ApplyConfiguration, ...client.ApplyOption) error {
			if tries++; tries < 3 {
				return apierrors.NewInternalError(errors.New("busy"))
			}
			return nil
		},
	}).Build()
	var log bytes.Buffer
	d := &definitions{
		client: api, all: own, log: slog.New(slog.NewTextHandler(&log, nil)), again: time.Millisecond,
		logged: map[string]string{},
	}
	if left, err := d.update(t.Context()); !left || err != nil {
		t.Fatal(left, err)
	}
	if err := d.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	if text := log.String(); tries != 3 || strings.Count(text, "busy") != 1 ||
		!strings.Contains(text, "brought the definition") {
		t.Errorf("%d tries: %s", tries, text)
	}
}

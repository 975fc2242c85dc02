package controller

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/client/fake"
	"sigs.k8s.io/controller-runtime/pkg/client/interceptor"

	"countersign.io/countersign/identity"
)

// A failed publication is reported, and a fault in one namespace does not affect another.
func TestBundleReports(t *testing.T) {
	namespace := func(name string, l map[string]string) *corev1.Namespace {
		return &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: name, Labels: l}}
	}
	yes := map[string]string{"bundle": "yes"}
	foreign := &corev1.ConfigMap{
		ObjectMeta: metav1.ObjectMeta{
			Namespace: "other", Name: "bundle", Annotations: map[string]string{domainAnnotation: "else.org"},
		},
	}
	refuse := map[string]error{"full": errors.New("exceeded quota")}
	c := fake.NewClientBuilder().WithScheme(Scheme()).WithObjects(namespace("home", nil), namespace("full", yes),
		namespace("other", yes), namespace("good", yes), foreign).
		WithInterceptorFuncs(interceptor.Funcs{
			Create: func(ctx context.Context, c client.WithWatch, o client.Object, opts ...client.CreateOption) error {
				if err := refuse[o.GetNamespace()]; err != nil {
					return err
				}
				return c.Create(ctx, o, opts...)
			},
		}).Build()
	told := map[string]string{}
	wrote := map[string]string{}
	cfg := &Config{
		TrustDomain: spiffeid.RequireTrustDomainFromString("example.org"), Log: slog.New(slog.DiscardHandler),
		Report: func(part string, err error) {
			if delete(told, part); err != nil {
				told[part] = err.Error()
			}
		},
		Bundle: BundleConfig{
			Current: func() *identity.Bundle { return &identity.Bundle{X509: [][]byte{{1}}} }, ConfigMap: "bundle",
			Namespace: "home",
			Data: func(*identity.Bundle) (map[string]string, error) {
				return map[string]string{"pem": "roots"}, nil
			},
			Namespaces: labels.SelectorFromSet(yes), OthersOnly: true,
			WroteConfigMap: func(namespace string, b *identity.Bundle, err error) {
				wrote[namespace] = writeOutcome(b, err)
			},
		},
	}
	r := &bundles{cfg: cfg, client: c, cache: c}
	published := func(namespace string) bool {
		t.Helper()
		m := &corev1.ConfigMap{}
		err := c.Get(t.Context(), client.ObjectKey{Namespace: namespace, Name: "bundle"}, m)
		return err == nil && m.Data["pem"] == "roots"
	}
	const part = "publishing the bundle as ConfigMap "
	for _, step := range []struct {
		namespace string
		retried   bool
		says      string
		published bool
	}{
		{"home", false, "", false}, // another controller's
		{"full", true, "exceeded quota", false},
		{"other", false, "another trust domain (else.org)", false},
		{"good", false, "", true},
	} {
		_, err := r.Reconcile(t.Context(), requestFor(step.namespace))
		if got := told[part+step.namespace+"/bundle"]; (err != nil) != step.retried ||
			(got == "") != (step.says == "") || !strings.Contains(got, step.says) ||
			published(step.namespace) != step.published {
			t.Errorf("%s: %v, reported %q, published %t", step.namespace, err, got, published(step.namespace))
		}
	}
	for _, namespace := range []string{"", "deleted"} {
		if _, err := r.Reconcile(t.Context(), requestFor(namespace)); err != nil {
			t.Fatal(err)
		}
	}
	want := map[string]string{"": "written", "good": "written", "full": "failed", "other": "none", "deleted": "none"}
	if !maps.Equal(wrote, want) {
		t.Errorf("a rotation is told %v, want %v", wrote, want)
	}

	delete(refuse, "full")
	if _, err := r.Reconcile(t.Context(), requestFor("full")); err != nil || !published("full") || len(told) != 1 {
		t.Errorf("once there is room: %v, reported %q", err, told)
	}
	cfg.Bundle.OthersOnly, cfg.Bundle.Namespaces = false, nil
	if _, err := r.Reconcile(t.Context(), requestFor("home")); err != nil || !published("home") {
		t.Errorf("the members' own: %v", err)
	}
}

// writeOutcome describes the arguments of WroteConfigMap and WroteTrustBundle.
func writeOutcome(b *identity.Bundle, err error) string {
	switch {
	case err != nil:
		return "failed"
	case b == nil:
		return "none"
	}
	return "written"
}

package webhook

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	admissionv1 "k8s.io/api/admission/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/rest"

	"countersign.io/countersign/mesh/inject"
)

const host = "countersign-webhook.cs.svc"

func newWebhook(name string) *Webhook {
	return New(Config{
		Name: name, Host: host, Configuration: "mesh", Proxy: inject.Settings{Image: "agent:1"},
		Log: slog.New(slog.DiscardHandler),
	})
}

// fakeAPI holds one configuration with one webhook.
type fakeAPI struct {
	mu      sync.Mutex
	bundle  string
	version int
	fault   error
	watches []*watch.RaceFreeFakeWatcher
}

func (a *fakeAPI) Get(context.Context, string, metav1.GetOptions, ...string) (*unstructured.Unstructured, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return &unstructured.Unstructured{Object: map[string]any{
		"version": a.version, "webhooks": []any{map[string]any{"clientConfig": map[string]any{"caBundle": a.bundle}}},
	}}, a.fault
}

func (a *fakeAPI) Update(_ context.Context, o *unstructured.Unstructured, _ metav1.UpdateOptions, _ ...string) (
	_ *unstructured.Unstructured, err error) {
	a.change(func() {
		if o.Object["version"] != a.version {
			err = apierrors.NewConflict(schema.GroupResource{}, "mesh", nil)
			return
		}
		a.bundle, _, _ = unstructured.NestedString(o.Object["webhooks"].([]any)[0].(map[string]any),
			"clientConfig", "caBundle")
		a.version++
	})
	return o, err
}

func (a *fakeAPI) Watch(context.Context, metav1.ListOptions) (watch.Interface, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.watches = append(a.watches, watch.NewRaceFreeFake())
	return a.watches[len(a.watches)-1], nil
}

func (a *fakeAPI) change(f func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	f()
	for _, w := range a.watches {
		w.Modify(nil)
	}
}

func (a *fakeAPI) start(t *testing.T, name string) (w *Webhook, stop func()) {
	w = newWebhook(name)
	ctx, stop := context.WithCancel(t.Context())
	go w.keeper.run(ctx, a, time.Now)
	return w, stop
}

// check fails unless the bundle has from least to most certificates, and the API server would accept all servers.
func (a *fakeAPI) check(t *testing.T, least, most int, servers ...*Webhook) {
	t.Helper()
	synctest.Wait()
	a.mu.Lock()
	bundle, _ := base64.StdEncoding.DecodeString(a.bundle)
	a.mu.Unlock()
	if n := strings.Count(string(bundle), "BEGIN"); n < least || n > most {
		t.Fatalf("the bundle has %d certificates, want %d to %d", n, least, most)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(bundle)
	for _, w := range servers {
		leaf := w.keeper.current.Load().Leaf
		if _, err := leaf.Verify(x509.VerifyOptions{Roots: roots, DNSName: host}); err != nil || leaf.IsCA ||
			w.Faults() != nil {
			t.Fatalf("%s: %v, %q", w.cfg.Name, err, w.Faults())
		}
	}
}

func TestCertificates(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api := &fakeAPI{bundle: "damaged"}
		a, _ := api.start(t, "a")
		b, stop := api.start(t, "b")
		api.check(t, 2, 2, a, b)

		api.change(func() { api.bundle = ""; api.version++ })
		api.check(t, 2, 2, a, b)

		for range 5 { // a crash loop
			stop()
			synctest.Wait()
			b, stop = api.start(t, "b")
			api.check(t, 2, 2, a, b)
		}

		stop()
		first := a.keeper.current.Load()
		time.Sleep(rotateAfter - time.Minute)
		for n := 0; n < 3; { // until the successor is published
			time.Sleep(settle / 2)
			api.check(t, 2, 3, a)
			api.change(func() {
				bundle, _ := base64.StdEncoding.DecodeString(api.bundle)
				n = strings.Count(string(bundle), "BEGIN")
			})
		}
		if a.keeper.current.Load() != first {
			t.Error("the successor is used before the API servers had time to load it")
		}
		time.Sleep(settle)
		api.check(t, 2, 2, a)
		if a.keeper.current.Load() == first {
			t.Error("the certificate was not rotated")
		}
		time.Sleep(lifetime - rotateAfter + 2*skew)
		api.check(t, 1, 1, a) // that of b has expired
	})
}

func TestFaults(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api := &fakeAPI{fault: apierrors.NewNotFound(schema.GroupResource{}, "mesh")}
		w, _ := api.start(t, "a")
		synctest.Wait()
		if f := w.Faults(); len(f) != 1 || !strings.Contains(f[0], "MutatingWebhookConfiguration mesh was not found") ||
			w.keeper.current.Load() != nil {
			t.Errorf("the faults are %q, or an unpublished certificate is in use", f)
		}
		api.change(func() { api.fault = nil })
		api.check(t, 1, 1, w)

		w = newWebhook("b")
		w.cfg.REST = func() (*rest.Config, error) { return nil, errors.New("no kubeconfig") }
		go w.Run(t.Context())
		synctest.Wait()
		if f := w.Faults(); len(f) != 1 || !strings.Contains(f[0], "no kubeconfig") {
			t.Errorf("the faults are %q", f)
		}
	})
}

func TestBundleIsBounded(t *testing.T) {
	var bundle []byte
	for i := range maxOthers + 3 {
		c, err := newCertificate(fmt.Sprint(i), host, time.Now())
		if err != nil {
			t.Fatal(err)
		}
		bundle = merge(bundle, fmt.Sprint(i), time.Now(), c)
	}
	if n := strings.Count(string(bundle), "BEGIN"); n != maxOthers+1 {
		t.Errorf("the bundle has %d certificates", n)
	}
}

func TestClockIsTheAPIServers(t *testing.T) {
	theirs := time.Now().Add(-1000 * time.Hour)
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Date", theirs.UTC().Format(http.TimeFormat))
		w.WriteHeader(http.StatusNotFound)
	}))
	defer s.Close()
	api, now, err := connect(func() (*rest.Config, error) { return &rest.Config{Host: s.URL}, nil })
	if err != nil {
		t.Fatal(err)
	}
	if _, err := api.Get(t.Context(), "mesh", metav1.GetOptions{}); now().Sub(theirs).Abs() > time.Hour {
		t.Errorf("it is %v, want %v (%v)", now(), theirs, err)
	}
}

func TestReviews(t *testing.T) {
	w := newWebhook("a")
	c, err := newCertificate("a", host, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	w.keeper.current.Store(c)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	go w.serveOn(t.Context(), l)
	roots := x509.NewCertPool()
	roots.AddCert(c.Leaf)
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots, ServerName: host}}}
	defer client.CloseIdleConnections()
	review := func(operation, spec string) string {
		return `{"apiVersion":"admission.k8s.io/v1","kind":"AdmissionReview","request":{"uid":"u","operation":"` +
			operation + `","resource":{"resource":"pods"},"object":{"spec":{` + spec + `}}}}`
	}
	const containers = `"containers":[{"name":"a"}]`
	const guaranteed = `"containers":[{"name":"a","resources":{"limits":{"cpu":"1","memory":"1Gi"}}}]`
	for body, want := range map[string]string{
		review("CREATE", guaranteed):                       "allowed patched warned",
		review("CREATE", containers):                       "allowed patched",
		review("CREATE", containers+`,"hostNetwork":true`): "allowed warned",
		review("UPDATE", containers):                       "allowed",
		review("CREATE", ""):                               "the pod has no spec.containers",
		"{}":                                               "400 Bad Request",
	} {
		resp, err := client.Post("https://"+l.Addr().String()+Path, "application/json", strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		var answer admissionv1.AdmissionReview
		got := resp.Status
		if json.NewDecoder(resp.Body).Decode(&answer) == nil && answer.Response.UID == "u" {
			r := answer.Response
			if got = "allowed"; !r.Allowed {
				got, _, _ = strings.Cut(r.Result.Message, ". ")
			}
			if strings.Contains(string(r.Patch), "agent:1") {
				got += " patched"
			}
			if r.Warnings != nil {
				got += " warned"
			}
		}
		resp.Body.Close()
		if got != want {
			t.Errorf("%s: %s, want %s", body, got, want)
		}
	}
}

// A busy webhook must stay in its Service, or its load would move to the others.
func TestTheProbeWaitsForNoReview(t *testing.T) {
	v := newReviewer(inject.Settings{}, inject.TokenSettings{}, slog.New(slog.DiscardHandler))
	defer v.working.take(t.Context(), "another caller")()
	for path, want := range map[string]int{ReadyPath: http.StatusOK, Path: http.StatusNotFound} {
		got := httptest.NewRecorder()
		v.ServeHTTP(got, httptest.NewRequest(http.MethodGet, path, nil))
		if got.Code != want {
			t.Errorf("GET %s: status %d, want %d", path, got.Code, want)
		}
	}
}

func TestLargeBodies(t *testing.T) {
	v := newReviewer(inject.Settings{}, inject.TokenSettings{}, slog.New(slog.DiscardHandler))
	for range largeBodies + 1 { // each gives its slot back
		got := httptest.NewRecorder()
		v.ServeHTTP(got, httptest.NewRequest(http.MethodPost, Path, strings.NewReader(strings.Repeat(" ", maxBody+1))))
		if got.Code != http.StatusRequestEntityTooLarge {
			t.Fatal(got.Code)
		}
	}
}

// TestTokenPath: that path gives a token and never a proxy, and refuses no pod.
func TestTokenPath(t *testing.T) {
	v := newReviewer(inject.Settings{Image: "agent:1"},
		inject.TokenSettings{Audience: "ids", Sockets: []string{"/run/a/agent.sock"}},
		slog.New(slog.DiscardHandler))
	for spec, want := range map[string]bool{
		`"volumes":[{"name":"s","hostPath":{"path":"/run/a"}}],` +
			`"containers":[{"name":"a","volumeMounts":[{"name":"s"}]}]`: true,
		`"containers":[{"name":"a"}]`: false,
		``:                            false,
	} {
		got := httptest.NewRecorder()
		v.ServeHTTP(got, httptest.NewRequest(http.MethodPost, TokenPath, strings.NewReader(
			`{"apiVersion":"admission.k8s.io/v1","request":{"operation":"CREATE","resource":{"resource":"pods"},`+
				`"object":{"spec":{`+spec+`}}}}`)))
		var answer admissionv1.AdmissionReview
		if err := json.NewDecoder(got.Body).Decode(&answer); err != nil {
			t.Fatal(err)
		}
		patch := string(answer.Response.Patch)
		if !answer.Response.Allowed || strings.Contains(patch, `"ids"`) != want || strings.Contains(patch, "agent:1") {
			t.Errorf("%s: %+v with the patch %s", spec, answer.Response.Result, patch)
		}
	}
}

func TestReplacedImageIsReported(t *testing.T) {
	for image, want := range map[string]int{"agent:1": 0, "mirror.example/agent:1": 1} {
		var log strings.Builder
		v := newReviewer(inject.Settings{Image: "agent:1"}, inject.TokenSettings{},
			slog.New(slog.NewTextHandler(&log, nil)))
		req := &admissionv1.AdmissionRequest{Operation: admissionv1.Create}
		req.Resource.Resource = "pods"
		req.Object.Raw = fmt.Appendf(nil, `{"spec": {"containers": [{"name": "a"}],
			"initContainers": [{"name": "countersign-proxy", "image": %q}]}}`, image)
		for range 2 {
			resp := v.admit(Path, req)
			if !strings.Contains(string(resp.Patch), `"image":"agent:1"`) {
				t.Errorf("%s: the patch lacks the configured image: %s", image, resp.Patch)
			}
			if got := strings.Count(strings.Join(resp.Warnings, ""), "agent.image"); got != want {
				t.Errorf("%s: the warnings are %q, want %d with the chart value", image, resp.Warnings, want)
			}
		}
		if got := strings.Count(log.String(), "agent.image"); got != want {
			t.Errorf("%s: the log is %q, want %d lines with the chart value", image, log.String(), want)
		}
	}
}

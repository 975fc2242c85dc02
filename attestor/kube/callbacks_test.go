package kube

import (
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"path"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

func TestCallbacks(t *testing.T) {
	pages := map[string]string{
		"validatingwebhookconfigurations": `{"metadata": {"continue": "2"}, "items": [{"webhooks": [
			{"name": "a", "clientConfig": {"service": {"namespace": "ops", "name": "hook"}}},
			{"name": "far", "clientConfig": {"url": "https://hooks.example.org/a"}}]}]}`,
		"validatingwebhookconfigurations2": `{"items": [{"webhooks": [
			{"name": "b", "clientConfig": {"url": "https://hook.ops.svc.cluster.local:8443/b"}}]}]}`,
		"mutatingwebhookconfigurations": `{"items": [{"webhooks": [
			{"name": "c", "clientConfig": {"service": {"namespace": "ops", "name": "edit", "port": 9443}}}]}]}`,
		"apiservices": `{"items": [{"metadata": {"name": "v1.apps"}, "spec": {"service": null}},
			{"metadata": {"name": "v1.metrics"}, "spec": {"service": {"namespace": "mon", "name": "api"}}}]}`,
		"customresourcedefinitions": `{"items": [{"spec": {"conversion": {"strategy": "None"}}},
			{"metadata": {"name": "toys"}, "spec": {"conversion": {"webhook": {"clientConfig":
			{"service": {"namespace": "ops", "name": "convert"}}}}}}]}`,
	}
	var forbidden atomic.Bool
	api := &fakeAPI{token: "t"}
	api.Server = httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		if resource := path.Base(r.URL.Path); forbidden.Load() && resource == "apiservices" {
			api.status(w, http.StatusForbidden, metav1.StatusReasonForbidden, "no")
		} else {
			io.WriteString(w, pages[resource+r.FormValue("continue")])
		}
	}))
	defer api.Close()
	v, _ := New(Config{Log: slog.New(slog.DiscardHandler), Now: time.Now})
	kubeconfig := api.kubeconfig(t)
	const want = "[{the admission webhook a ops hook 443} {the admission webhook b ops hook 8443} " +
		"{the admission webhook c ops edit 9443} {the aggregated API v1.metrics mon api 443} " +
		"{the conversion webhook of toys ops convert 443}]"
	if got, err := v.Callbacks(t.Context(), "main", kubeconfig); err != nil || fmt.Sprint(got) != want {
		t.Errorf("%v, %v", got, err)
	}
	forbidden.Store(true)
	if got, err := v.Callbacks(t.Context(), "main", kubeconfig); len(got) != 4 || err == nil ||
		!strings.Contains(err.Error(), "Grant the user") {
		t.Errorf("without one right: %v, %v", got, err)
	}
}

package intentionstatus

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"k8s.io/client-go/rest"
)

func item(name, action, status, reason string, observed int) string {
	return fmt.Sprintf(`{"metadata": {"namespace": "shop", "name": %q, "generation": 2}, "spec": {"action": %q},
		"status": {"conditions": [{"type": "Ready", "status": %q, "reason": %q, "message": "why",
		"observedGeneration": %d}]}}`, name, action, status, reason, observed)
}

func serve(t *testing.T, handler http.HandlerFunc) *rest.Config {
	api := httptest.NewServer(handler)
	t.Cleanup(api.Close)
	return &rest.Config{Host: api.URL + "/prefix"}
}

func TestList(t *testing.T) {
	pages := map[string]string{
		"": `{"metadata": {"continue": "a&b"}, "items": [` + strings.Join([]string{
			item("applied", "allow", "True", "Ready", 2), item("held", "allow", "False", "Conflict", 2),
			item("invalid", "allow", "False", "Refused", 2), item("outage", "deny", "False", "Failed", 2),
		}, ",") + `]}`,
		"a&b": `{"items": [` + strings.Join([]string{
			item("repaired", "deny", "False", "Refused", 1), item("stop", "deny", "False", "Refused", 2),
			`{"metadata": {"name": "new"}}`,
		}, ",") + `]}`,
	}
	cfg := serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/prefix"+listPath {
			fmt.Fprint(w, pages[r.FormValue("continue")])
		}
	})

	first, total, err := List(t.Context(), cfg, 2)
	want := []Unapplied{{"shop/stop", true, "why"}, {"shop/held", false, "why"}}
	if err != nil || total != 3 || !slices.Equal(first, want) {
		t.Errorf("List = %v, %d, %v; want %v and 3", first, total, err, want)
	}
}

func TestListWithoutAnAnswer(t *testing.T) {
	for name, c := range map[string]struct {
		status     int
		body, want string // want is a part of the error; empty: there is none
	}{
		"no definition":   {http.StatusNotFound, "", ""},
		"no permission":   {http.StatusForbidden, "", "403"},
		"a redirect":      {http.StatusFound, "", "302"},
		"no JSON":         {http.StatusOK, "<html>", "invalid character"},
		"an endless list": {http.StatusOK, `{"metadata": {"continue": "x"}}`, "more than 400 pages"},
	} {
		cfg := serve(t, func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Location", "/elsewhere")
			w.WriteHeader(c.status)
			fmt.Fprint(w, c.body)
		})

		_, total, err := List(t.Context(), cfg, 1)
		if total != 0 || (err == nil) != (c.want == "") || !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("%s: got %d resources and %v, want none and %q", name, total, err, c.want)
		}
	}
}

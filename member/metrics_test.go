package member

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"countersign.io/countersign/config"
)

// A member that is still looking for its cluster reports that it is not ready, and omits the metrics of missing parts.
func TestMetricsBeforeReady(t *testing.T) {
	m := newMember(&config.Server{DataDir: filepath.Join(t.TempDir(), "absent")}, slog.New(slog.DiscardHandler))
	h, err := m.metrics()
	if err != nil {
		t.Fatal(err)
	}
	w := httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	text := w.Body.String()
	if w.Code != http.StatusOK || !strings.Contains(text, "\ncountersign_ready 0\n") ||
		strings.Contains(text, "countersign_leader") || strings.Contains(text, "countersign_disk") {
		t.Errorf("%d: %s", w.Code, text)
	}
}

// Every metric is documented, and every documented metric exists.
func TestMetricsPage(t *testing.T) {
	raw, err := os.ReadFile("../docs/OPERATIONS.md")
	if err != nil {
		t.Fatal(err)
	}
	known := map[string]bool{"countersign_build_info": true}
	for _, d := range metricsTable() {
		known[d.Name] = true
		if !strings.Contains(string(raw), "| `"+d.Name) {
			t.Errorf("docs/OPERATIONS.md has no row of %s: %s", d.Name, d.Help)
		}
	}
	for _, name := range regexp.MustCompile(`\bcountersign_[a-z0-9_]+`).FindAllString(string(raw), -1) {
		if !known[name] && !strings.HasPrefix(name, "countersign_agent_") &&
			!strings.HasPrefix(name, "countersign_proxy_") && !strings.HasPrefix(name, "countersign_gateway_") {
			t.Errorf("docs/OPERATIONS.md names %s, which there is not", name)
		}
	}
}

package timed

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"countersign.io/countersign/internal/telemetry/metrics"
)

const openMetrics = "application/openmetrics-text;version=1.0.0"

func newHandler(t *testing.T, read func(metrics.Sink)) (*Family, http.Handler) {
	t.Helper()
	f := New(metrics.Def{
		Name: "countersign_x_seconds", Help: "X.", Buckets: []float64{0.1, 2.5},
		Labels: []metrics.Label{{Name: "a", Values: []string{"0", "1"}}, {Name: "b", Values: []string{"0", "1", "2"}}},
	})
	m, err := metrics.New("v", nil, read, slog.New(slog.DiscardHandler), f)
	if err != nil {
		t.Fatal(err)
	}
	return f, Handler(m)
}

func ask(h http.Handler, w http.ResponseWriter, method, accept string) {
	r := httptest.NewRequest(method, "/metrics", nil)
	r.Header.Set("Accept", accept)
	h.ServeHTTP(w, r)
}

func TestFormats(t *testing.T) {
	f, h := newHandler(t, func(metrics.Sink) {})
	f.Series[4].Observe(50*time.Millisecond, "quick")
	f.Series[4].Observe(time.Second, "slow")
	f.Series[0].Observe(time.Second, strings.Repeat("x", 200)) // the library would panic at these two
	f.Series[1].Observe(time.Second, "\xff")
	for accept, exemplars := range map[string]int{
		"": 0, "*/*": 0, "text/html": 0, ";;,q=x\x00": 0, openMetrics: 2,
		strings.Repeat("a/b;q=0.1,", 100_000) + openMetrics: 0,
	} {
		w := httptest.NewRecorder()
		ask(h, w, http.MethodGet, accept)
		text, plain := w.Body.String(), strings.HasPrefix(w.Header().Get("Content-Type"), "text/plain; version=0.0.4")
		if w.Code != http.StatusOK || plain != (exemplars == 0) || strings.Count(text, "request_id") != exemplars ||
			!strings.Contains(text, `countersign_x_seconds_count{a="1",b="1"} 2`) ||
			!strings.Contains(text, `countersign_x_seconds_count{a="0",b="1"} 1`) ||
			!strings.Contains(text, `countersign_x_seconds_count{a="1",b="2"} 0`) ||
			!plain && !strings.Contains(text, `le="2.5"} 2 # {request_id="slow"} 1.0 `) {
			t.Errorf("%.40q: %d %v\n%.2000s", accept, w.Code, w.Header(), text)
		}
	}
}

func TestRefusals(t *testing.T) {
	_, h := newHandler(t, func(set metrics.Sink) { set("countersign_secret", 1) })
	for method, want := range map[string]int{
		http.MethodGet: http.StatusInternalServerError, http.MethodPost: http.StatusMethodNotAllowed,
	} {
		w := httptest.NewRecorder()
		if ask(h, w, method, openMetrics); w.Code != want || strings.Contains(w.Body.String(), "secret") {
			t.Errorf("%s: %d %s", method, w.Code, w.Body)
		}
	}
}

func TestObservingDoesNotAllocate(t *testing.T) {
	f, _ := newHandler(t, func(metrics.Sink) {})
	if n := testing.AllocsPerRun(1000, func() { f.Series[0].Observe(time.Millisecond, "id") }); n != 0 {
		t.Errorf("%v allocations", n)
	}
}

// stalled is a scraper that does not read.
type stalled struct {
	http.ResponseWriter
	writing func()
	release chan struct{}
}

func (s stalled) Write(b []byte) (int, error) {
	s.writing()
	<-s.release
	return len(b), nil
}

func TestSlowScraperBlocksNobody(t *testing.T) {
	f, h := newHandler(t, func(metrics.Sink) {})
	release := make(chan struct{})
	var scrapers sync.WaitGroup
	for _, accept := range []string{"", openMetrics} {
		writing := make(chan struct{})
		w := stalled{httptest.NewRecorder(), sync.OnceFunc(func() { close(writing) }), release}
		scrapers.Go(func() { ask(h, w, http.MethodGet, accept) })
		<-writing
	}
	f.Series[0].Observe(time.Second, "id")
	w := httptest.NewRecorder()
	if ask(h, w, http.MethodGet, openMetrics); !strings.Contains(w.Body.String(), `_count{a="0",b="0"} 1`) {
		t.Error(w.Body)
	}
	close(release)
	scrapers.Wait()
}

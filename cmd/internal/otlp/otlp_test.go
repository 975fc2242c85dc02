package otlp

import (
	"encoding/pem"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	tracev1 "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/telemetry/trace"
)

func file(t *testing.T, text string) string {
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// lines passes on each line of a log.
type lines chan string

func (l lines) Write(p []byte) (int, error) { l <- string(p); return len(p), nil }

func start(t *testing.T, c config.Traces) (*trace.Tracer, func(), lines) {
	c.SampleRatio = new(1.0)
	log := make(lines, 16)
	tracer, stop, err := Start(c, Service{Name: "countersign", Instance: "a", Version: "1"},
		slog.New(slog.NewTextHandler(log, nil)))
	if err != nil {
		t.Fatal(err)
	}
	return tracer, stop, log
}

// fill ends so many spans that an export begins at once.
func fill(t *testing.T, tracer *trace.Tracer, n int) {
	ctx, _ := tracer.Sample(t.Context(), "root", trace.Server, trace.ID{})
	for range n {
		trace.Step(ctx, "step").End(nil)
	}
}

func TestExport(t *testing.T) {
	got := make(chan *tracev1.TracesData, 1) // the same on the wire as ExportTraceServiceRequest
	collector := httptest.NewTLSServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		data := &tracev1.TracesData{}
		if err := proto.Unmarshal(body, data); err != nil || r.URL.Path != "/v1/traces" ||
			r.Header.Get("Content-Type") != "application/x-protobuf" || r.Header.Get("Authorization") != "Bearer new" {
			t.Errorf("%v: %s %v", err, r.URL, r.Header)
		}
		got <- data
	}))
	defer collector.Close()
	headers := file(t, "Authorization: Bearer old")
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: collector.Certificate().Raw})
	tracer, stop, _ := start(t, config.Traces{
		Endpoint: collector.URL, HeadersFile: headers, CAFile: file(t, string(ca)),
	})
	if err := os.WriteFile(headers, []byte("# rotated\r\nAuthorization: Bearer new\r\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	ctx, root := tracer.Sample(t.Context(), "root", trace.Server, trace.ID{})
	_, call := trace.StartCall(ctx, "call")
	call.SetRequest("R-1")
	call.SetInt("n", -3)
	call.Link(root)
	call.End(errors.New("refused \xff"))
	defer stop()
	rs := (<-got).ResourceSpans[0]
	s := rs.ScopeSpans[0].Spans[0]
	id, _ := trace.Parse(root.Traceparent())
	if rs.Resource.Attributes[0].Value.GetStringValue() != "countersign" || s.Name != "call" ||
		s.Kind != tracev1.Span_SPAN_KIND_CLIENT || [16]byte(s.TraceId) != id.Trace ||
		[8]byte(s.ParentSpanId) != id.Span || [8]byte(s.Links[0].SpanId) != id.Span ||
		s.StartTimeUnixNano == 0 || s.EndTimeUnixNano < s.StartTimeUnixNano ||
		s.Attributes[0].Value.GetStringValue() != "R-1" || s.Attributes[1].Value.GetIntValue() != -3 ||
		s.Status.Code != tracev1.Status_STATUS_CODE_ERROR || s.Status.Message != "refused " ||
		len(s.ProtoReflect().GetUnknown()) > 0 {
		t.Errorf("%v", rs)
	}
}

func TestCollectorThatHangs(t *testing.T) {
	asked, left := make(chan struct{}), make(chan struct{})
	collector := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		close(asked)
		<-r.Context().Done()
		close(left)
	}))
	defer collector.Close()
	tracer, stop, _ := start(t, config.Traces{Endpoint: collector.URL})
	fill(t, tracer, maxBatch)
	<-asked
	fill(t, tracer, 3*trace.QueueLength)
	if n := tracer.Dropped(); n < 2*trace.QueueLength {
		t.Errorf("only %d spans were dropped", n)
	}
	stop()
	<-left
}

func TestFailuresAreLoggedWithoutTheHeaders(t *testing.T) {
	answer := func(code int) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/elsewhere" {
				t.Error("a redirect was followed")
			}
			w.Header().Set("Location", "/elsewhere")
			http.Error(w, r.Header.Get("Authorization"), code)
		}
	}
	for want, collector := range map[string]*httptest.Server{
		"401 Unauthorized":  httptest.NewServer(answer(http.StatusUnauthorized)),
		"307":               httptest.NewServer(answer(http.StatusTemporaryRedirect)),
		"unknown authority": httptest.NewTLSServer(answer(http.StatusOK)),
	} {
		tracer, stop, log := start(t,
			config.Traces{Endpoint: collector.URL, HeadersFile: file(t, "Authorization: hunter2")})
		fill(t, tracer, maxBatch)
		line := ""
		for !strings.Contains(line, "spans were dropped") {
			line = <-log
		}
		if !strings.Contains(line, want) || strings.Contains(line, "hunter2") {
			t.Errorf("want %q: %s", want, line)
		}
		stop()
		collector.Close()
	}
}

func TestStartRefusesBadFiles(t *testing.T) {
	for want, c := range map[string]config.Traces{
		"line 2":               {HeadersFile: file(t, "A: b\nhunter2")},
		"traces.headers_file:": {HeadersFile: filepath.Join(t.TempDir(), "absent")},
		"traces.ca_file":       {CAFile: file(t, "no certificate")},
	} {
		c.Endpoint = "https://collector.invalid"
		_, _, err := Start(c, Service{}, slog.New(slog.DiscardHandler))
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("want %q: %v", want, err)
		}
	}
	if tracer, _, err := Start(config.Traces{}, Service{}, nil); tracer != nil || err != nil {
		t.Errorf("without an endpoint: %v, %v", tracer, err)
	}
}

func FuzzParseHeaders(f *testing.F) {
	for _, seed := range []string{"", "A: b\r\n# c\nA:d:e", "a b: c", ": x", "A: b\rC: d", "A: \x00"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		h, _ := parseHeaders(text)
		for name, values := range h {
			if name == "" || strings.ContainsAny(name+strings.Join(values, ""), "\r\n\x00") {
				t.Errorf("%q gives %q", text, h)
			}
		}
	})
}

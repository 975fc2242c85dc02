// Package otlp sends spans to an OpenTelemetry collector, by OTLP over HTTP in protobuf.
//
// One goroutine sends one export at a time and never repeats one. While it waits for the collector, the tracer's queue
// fills up and then drops spans.
package otlp

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/url"
	"strings"
	"time"

	"golang.org/x/net/http/httpguts"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/parse/textfile"
	"countersign.io/countersign/internal/telemetry/trace"
)

const (
	maxBatch      = 512                    // spans in one export
	gatherFor     = 500 * time.Millisecond // before an export that is not full
	exportTimeout = 10 * time.Second
	stopTimeout   = time.Second // for the spans that are left at shutdown
	warnEvery     = time.Minute
	maxHeaders    = 16 << 10 // bytes, of headers_file and of a response's header
	maxAnswer     = 64 << 10
)

// Service names the process in its spans.
type Service struct{ Name, Instance, Version string }

// exporter belongs to the goroutine that calls run.
type exporter struct {
	tracer      *trace.Tracer
	service     Service
	url         string
	headersFile string
	client      *http.Client
	log         *slog.Logger
	warned      time.Time
	reported    uint64 // the dropped spans that the log has mentioned
}

// Validate returns the error with which Start would fail. It connects to nothing.
func Validate(c config.Traces) error {
	if c.Endpoint == "" {
		return nil
	}
	_, _, err := prepare(c)
	return err
}

// prepare reads the files of the configuration, and returns the collector's URL and a transport to it.
func prepare(c config.Traces) (*url.URL, *certfile.Transport, error) {
	u, err := url.Parse(c.Endpoint)
	if err != nil {
		return nil, nil, fmt.Errorf("%w: traces.endpoint is not a URL", identity.ErrInvalid)
	}
	if u.Path == "" || u.Path == "/" {
		u.Path = "/v1/traces"
	}
	load := input.Roots("traces.ca_file", c.CAFile)
	transport, err := certfile.NewTransport(load, func(roots *x509.CertPool) http.RoundTripper {
		return &http.Transport{
			TLSClientConfig: &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: roots},
			MaxConnsPerHost: 1, TLSHandshakeTimeout: exportTimeout, IdleConnTimeout: time.Minute,
			MaxResponseHeaderBytes: maxHeaders, Proxy: http.ProxyFromEnvironment,
		}
	})
	if err != nil {
		return nil, nil, err
	}
	if _, err := readHeaders(c.HeadersFile); err != nil {
		return nil, nil, err
	}
	return u, transport, nil
}

// Start returns a tracer whose spans go to the configured collector, or nil if there is none. stop sends the remaining
// spans, and returns within a second.
func Start(c config.Traces, s Service, log *slog.Logger) (t *trace.Tracer, stop func(), err error) {
	if c.Endpoint == "" {
		return nil, func() {}, nil
	}
	u, transport, err := prepare(c)
	if err != nil {
		return nil, nil, err
	}
	if c.HeadersFile != "" && u.Scheme == "http" {
		log.Warn("the headers in traces.headers_file are sent unencrypted; use an https endpoint if they contain a " +
			"credential")
	}
	e := &exporter{
		tracer: trace.New(c.Ratio()), service: s, url: u.String(), headersFile: c.HeadersFile, log: log,
		client: &http.Client{
			Transport: transport, Timeout: exportTimeout,
			// A redirect would take the headers to another host.
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		},
	}
	ctx, abort := context.WithCancel(context.Background())
	stopping, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		defer transport.CloseIdleConnections()
		e.run(ctx, stopping)
	}()
	log.Info("sending traces", "endpoint", e.url, "sample_ratio", c.Ratio())
	return e.tracer, func() {
		defer abort()
		close(stopping)
		select {
		case <-done:
		case <-time.After(stopTimeout):
		}
	}, nil
}

// run exports until the queue is empty after stopping, or ctx ends.
func (e *exporter) run(ctx context.Context, stopping <-chan struct{}) {
	for {
		batch := e.gather(stopping)
		if len(batch) == 0 {
			return
		}
		err := e.export(ctx, batch)
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			e.tracer.Drop(len(batch))
		}
		if n := e.tracer.Dropped(); n > e.reported && time.Since(e.warned) >= warnEvery {
			why := "the collector is too slow. Lower traces.sample_ratio"
			if err != nil {
				why = err.Error()
			}
			e.log.Warn("spans were dropped", "spans", n-e.reported, "endpoint", e.url, "error", why)
			e.warned, e.reported = time.Now(), n
		}
	}
}

// gather waits for a batch. Once stopping is closed it takes only what is queued.
func (e *exporter) gather(stopping <-chan struct{}) (batch []*trace.Record) {
	var due <-chan time.Time
	for queue := e.tracer.Ended(); len(batch) < maxBatch; {
		select {
		case r := <-queue:
			if batch = append(batch, r); due == nil {
				due = time.After(gatherFor)
			}
		case <-due:
			return batch
		case <-stopping:
			if len(queue) == 0 {
				return batch
			}
		}
	}
	return batch
}

func (e *exporter) export(ctx context.Context, batch []*trace.Record) error {
	payload, err := encode(e.service, batch)
	if err != nil {
		return err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, e.url, bytes.NewReader(payload))
	if err != nil {
		return err
	}
	if req.Header, err = readHeaders(e.headersFile); err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/x-protobuf")
	resp, err := e.client.Do(req)
	if err != nil {
		return fmt.Errorf("%w. Check that traces.endpoint is the collector's OTLP/HTTP port, usually 4318", err)
	}
	defer resp.Body.Close()
	// The answer is read so that the connection can be used again. It is not logged, because it may repeat the headers.
	_, _ = io.Copy(io.Discard, io.LimitReader(resp.Body, maxAnswer))
	if resp.StatusCode/100 != 2 {
		return fmt.Errorf("the trace collector answered %d %s. Check the collector's log, traces.endpoint and "+
			"traces.headers_file",
			resp.StatusCode, http.StatusText(resp.StatusCode))
	}
	return nil
}

func readHeaders(path string) (http.Header, error) {
	if path == "" {
		return http.Header{}, nil
	}
	raw, err := input.ReadFile(path, maxHeaders)
	if err == nil {
		raw, err = textfile.Decode(raw)
	}
	if err != nil {
		return nil, fmt.Errorf("reading traces.headers_file: %w", err)
	}
	h, err := parseHeaders(string(raw))
	if err != nil {
		return nil, fmt.Errorf("reading traces.headers_file %s: %w", path, err)
	}
	return h, nil
}

// parseHeaders never quotes the text, which may be a credential.
func parseHeaders(text string) (http.Header, error) {
	h := http.Header{}
	for i, line := range strings.Split(text, "\n") {
		if line = strings.TrimSpace(line); line == "" || line[0] == '#' {
			continue
		}
		name, value, ok := strings.Cut(line, ":")
		if !ok || !httpguts.ValidHeaderFieldName(name) || !httpguts.ValidHeaderFieldValue(value) {
			return nil, fmt.Errorf("%w: line %d: expected \"Name: value\"", identity.ErrInvalid, i+1)
		}
		h.Add(name, strings.TrimSpace(value))
	}
	return h, nil
}

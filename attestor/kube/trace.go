package kube

import (
	"errors"
	"net/http"
	"strings"

	"countersign.io/countersign/internal/telemetry/trace"
)

// traceRequests gives a span to each request that is part of a trace, and passes the trace on to the API server.
type traceRequests struct{ next http.RoundTripper }

func (t traceRequests) RoundTrip(r *http.Request) (*http.Response, error) {
	name := "kube.request"
	if strings.HasSuffix(r.URL.Path, "/tokenreviews") {
		name = "kube.TokenReview"
	}
	_, span := trace.StartCall(r.Context(), name)
	if span == nil {
		return t.next.RoundTrip(r)
	}
	span.Set("http.request.method", r.Method)
	span.Set("server.address", r.URL.Host)
	span.Set("url.path", r.URL.Path)
	r = r.Clone(r.Context())
	r.Header.Set(trace.Header, span.Traceparent())
	resp, err := t.next.RoundTrip(r)
	if err != nil {
		span.End(errNoAnswer)
		return nil, err
	}
	span.SetInt("http.response.status_code", resp.StatusCode)
	if resp.StatusCode >= http.StatusBadRequest {
		span.End(errors.New(http.StatusText(resp.StatusCode)))
	}
	span.End(nil)
	return resp, nil
}

// errNoAnswer replaces a transport's error, which may quote an answer that repeats the token. The parent span has the
// reason in the form that is safe.
var errNoAnswer = errors.New("the API server did not answer")

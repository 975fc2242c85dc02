package kube

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"countersign.io/countersign/internal/telemetry/trace"
)

func TestTraceReachesTheAPIServer(t *testing.T) {
	shown := make(chan string, 1)
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		shown <- r.Header.Get(trace.Header)
		w.WriteHeader(http.StatusForbidden)
	}))
	defer api.Close()
	for _, tracer := range []*trace.Tracer{nil, trace.New(1)} {
		ctx, _ := tracer.Sample(t.Context(), "root", trace.Server, trace.ID{})
		req, _ := http.NewRequestWithContext(ctx, http.MethodPost, api.URL+"/v1/tokenreviews", nil)
		resp, err := traceRequests{api.Client().Transport}.RoundTrip(req)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if id, sampled := trace.Parse(<-shown); sampled != (tracer != nil) {
			t.Errorf("sampled: %v", sampled)
		} else if sampled {
			if r := <-tracer.Ended(); r.ID != id || r.Name != "kube.TokenReview" || r.Reason != "Forbidden" {
				t.Errorf("%+v", r)
			}
		}
	}
}

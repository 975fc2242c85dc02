package rpc

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
)

func TestBatchIsTimedByRequest(t *testing.T) {
	var got []Result
	s := &Server{cfg: Config{Timer: func(w Work, r Result, _ time.Duration, request string) {
		if got = append(got, r); w != WorkX509 || request != "id" {
			t.Errorf("work %d of request %q", w, request)
		}
	}}}
	result := func(err error) *workloadv1.X509Result {
		return &workloadv1.X509Result{Error: api.ErrorToWire(api.ToStatus(err))}
	}
	req := &workloadv1.IssueX509Request{Requests: make([]*workloadv1.X509Request, 3)}
	resp := &workloadv1.IssueX509Response{
		Results: []*workloadv1.X509Result{{}, result(identity.ErrDenied), result(identity.ErrUnavailable)},
	}
	for name, c := range map[string]struct {
		who  Kind
		err  error
		want []Result
	}{
		"answered":           {Agent, nil, []Result{ResultOK, ResultRefused, ResultFailed}},
		"not ready":          {Agent, identity.RefusedStale, []Result{ResultFailed, ResultFailed, ResultFailed}},
		"a stranger's batch": {Guest, identity.ErrInvalid, []Result{ResultRefused}},
		"reported":           {Guest, Reported(api.ToStatus(identity.ErrDenied)), []Result{ResultRefused}},
		"cancelled":          {Agent, context.Canceled, nil},
	} {
		got = nil
		s.timeCall(&callRecord{request: "id"}, Caller{Kind: c.who}, workloadv1.Workload_IssueX509_FullMethodName,
			time.Now(), req, resp, c.err)
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}

func TestJWTBatchIsTimedByRequest(t *testing.T) {
	req := &workloadv1.IssueJWTRequest{More: make([]*workloadv1.IssueJWTRequest_More, 2)}
	resp := &workloadv1.IssueJWTResponse{More: make([]*workloadv1.IssueJWTResponse_More, 1)}
	for name, c := range map[string]struct {
		who  Kind
		err  error
		want []Work
	}{
		"two of three are answered": {Agent, nil, []Work{WorkJWT, WorkJWT}},
		"denied":                    {Agent, identity.ErrDenied, []Work{WorkJWT, WorkJWT, WorkJWT}},
		"a stranger's batch":        {Guest, identity.ErrInvalid, []Work{WorkJWT}},
	} {
		var got []Work
		s := &Server{cfg: Config{Timer: func(w Work, _ Result, _ time.Duration, _ string) { got = append(got, w) }}}
		s.timeCall(&callRecord{}, Caller{Kind: c.who}, workloadv1.Workload_IssueJWT_FullMethodName,
			time.Now(), req, resp, c.err)
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}

func TestReasons(t *testing.T) {
	s := &Server{}
	for _, err := range []error{
		nil, context.Canceled, context.DeadlineExceeded, errors.New("no entry matches"), identity.ErrExists,
		Withhold(fmt.Errorf("x: %w", identity.RefusedBanned), "y"), identity.ErrDenied,
	} {
		s.CountReason(err)
	}
	want := [identity.Refusals]uint64{
		identity.RefusedUnavailable: 1, identity.RefusedInternal: 1, identity.RefusedConflict: 1,
		identity.RefusedBanned: 1, identity.RefusedDenied: 1,
	}
	if got := s.Reasons(); got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}

package feed

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api/callmeta"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// reportRig plays the proxy and the agent for a reporter.
type reportRig struct {
	meshv1.MeshClient
	wake    retry.Signal
	batches chan []identity.Traffic
	calls   chan *meshv1.ReportRequest
	answers chan codes.Code

	reporter  *Reporter
	stopping  chan struct{}
	shouldRun atomic.Bool // as the latest report said
	stop      func()
	done      chan struct{}
}

func withReporter(t *testing.T, test func(*testing.T, *reportRig)) {
	synctest.Test(t, func(t *testing.T) {
		ctx, stop := context.WithCancel(t.Context())
		r := &reportRig{
			wake: retry.NewSignal(), batches: make(chan []identity.Traffic, 1), calls: make(chan *meshv1.ReportRequest),
			answers: make(chan codes.Code), stop: stop, done: make(chan struct{}),
		}
		r.reporter = NewReporter(r, r, quiet)
		r.stopping = make(chan struct{})
		r.reporter.Stopping = r.stopping
		go func() { defer close(r.done); r.reporter.Run(ctx) }()
		defer func() { stop(); <-r.done }()
		test(t, r)
	})
}

func (r *reportRig) TrafficWake() <-chan struct{} { return r.wake }

func (r *reportRig) TakeTraffic() []identity.Traffic {
	if len(r.batches) == 0 {
		return nil
	}
	return <-r.batches
}

func (r *reportRig) Report(ctx context.Context, req *meshv1.ReportRequest,
	_ ...grpc.CallOption) (*meshv1.ReportResponse, error) {
	sent, _ := metadata.FromOutgoingContext(ctx)
	r.shouldRun.Store(callmeta.SaysShouldRun(metadata.NewIncomingContext(ctx, sent)))
	select {
	case r.calls <- proto.CloneOf(req):
		return nil, status.Error(<-r.answers, "as the test says")
	case <-ctx.Done():
		return nil, status.FromContextError(ctx.Err()).Err()
	}
}

// count makes n flows, of which the last is denied.
func (r *reportRig) count(n int) {
	batch := make([]identity.Traffic, n)
	for i := range batch {
		batch[i] = identity.Traffic{
			Count: 1,
			Flow: identity.Flow{
				To: dbID, Kind: identity.TrafficConnection, Port: 1, From: webID + strings.Repeat("x", 500),
				Denied: i == n-1,
			},
		}
	}
	r.batches <- batch
	r.wake.Notify()
}

func (r *reportRig) answer(code codes.Code) *meshv1.ReportRequest {
	req := <-r.calls
	r.answers <- code
	return req
}

func TestAgentLearnsOfAStopBeforeTheDrainEnds(t *testing.T) {
	withReporter(t, func(t *testing.T, r *reportRig) {
		r.count(1)
		r.answer(codes.OK)
		if !r.shouldRun.Load() {
			t.Error("a running proxy does not say that it should run")
		}

		close(r.stopping)
		r.answer(codes.OK)
		if r.shouldRun.Load() {
			t.Error("a proxy that was asked to stop says that it should run")
		}
	})
}

func TestReportsArePaced(t *testing.T) {
	withReporter(t, func(t *testing.T, r *reportRig) {
		began := time.Now()
		r.count(1000)
		first := r.answer(codes.OK)
		if !first.Traffic[0].Denied || first.Sequence != 1 || time.Since(began) != 0 {
			t.Errorf("after %s: report %d begins with %v", time.Since(began), first.Sequence, first.Traffic[0])
		}
		r.count(1)
		bytes := 0
		for n := len(first.Traffic); n < 1001; {
			req := r.answer(codes.OK)
			n, bytes = n+len(req.Traffic), bytes+proto.Size(req)
			if took := time.Since(began).Seconds(); proto.Size(req) > 64<<10 || took > 1 || float64(bytes) > took*2e6 {
				t.Fatalf("a report of %d bytes; %d bytes in %v s", proto.Size(req), bytes, took)
			}
		}
		select {
		case req := <-r.calls:
			t.Errorf("an idle proxy reported %v", req)
		case <-time.After(24 * time.Hour):
		}
	})
}

func TestReportsAreRepeated(t *testing.T) {
	withReporter(t, func(t *testing.T, r *reportRig) {
		r.count(2)
		first := r.answer(codes.Unavailable)
		r.count(3)
		time.Sleep(time.Hour)
		for range maxRefusals {
			if again := r.answer(codes.InvalidArgument); !proto.Equal(again, first) {
				t.Fatalf("repeated as %v", again)
			}
		}
		second := r.answer(codes.Unavailable)
		if second.Sequence != 2 || len(second.Traffic) != 3 || r.reporter.Lost.Load() != 2 {
			t.Errorf("after a refusal: %v; lost %d", second, r.reporter.Lost.Load())
		}
		r.count(4)
		r.stop()
		again, third, last := r.answer(codes.OK), r.answer(codes.OK), r.answer(codes.OK)
		if !proto.Equal(again, second) || len(third.Traffic) != 4 || !last.Last || last.Sequence != 4 {
			t.Errorf("at the exit: %v, %v, %v", again, third, last)
		}
	})
}

func TestExitWithoutAgent(t *testing.T) {
	withReporter(t, func(t *testing.T, r *reportRig) {
		began := time.Now()
		r.count(5)
		r.stop()
		if <-r.done; time.Since(began) != flushTimeout || r.reporter.Lost.Load() != 5 {
			t.Errorf("took %s, lost %d", time.Since(began), r.reporter.Lost.Load())
		}
	})
}

func TestBadCountSpoilsNoReport(t *testing.T) {
	withReporter(t, func(t *testing.T, r *reportRig) {
		flow := identity.Flow{Kind: identity.TrafficRequest, To: dbID, Port: 1, Path: "/\xff"}
		r.batches <- []identity.Traffic{{Count: 2}, {Count: 1, Flow: flow}}
		r.wake.Notify()
		req := r.answer(codes.OK)
		if _, err := proto.Marshal(req); err != nil || occurrences(req) != 1 || r.reporter.Lost.Load() != 2 {
			t.Errorf("%v: %v; lost %d", req, err, r.reporter.Lost.Load())
		}
	})
}

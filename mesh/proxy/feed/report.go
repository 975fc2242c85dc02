package feed

import (
	"context"
	"crypto/rand"
	"log/slog"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/callmeta"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

// The agent's socket takes messages of 64 KiB, and 4,000 KiB a second from one caller. Reports use half of that rate at
// most, so that they do not delay SVIDs and rules.
const (
	maxReportBytes = 48 << 10
	partPause      = 25 * time.Millisecond  // between the reports of one batch
	batchPause     = 250 * time.Millisecond // after a batch; the first count after a quiet time goes out at once
	refusalPause   = 100 * time.Millisecond // before a refused report is sent again
	reportTimeout  = 10 * time.Second
	flushTimeout   = 3 * time.Second // for the last reports, at the exit
	maxRefusals    = 3               // of one report, before it is given up
)

// TrafficSource is the part of proxy.Proxy that counts. It MUST bound the counts that nobody takes.
type TrafficSource interface {
	TrafficWake() <-chan struct{}
	TakeTraffic() []identity.Traffic
}

// Reporter hands the proxy's counts to the agent. The unexported fields belong to Run.
type Reporter struct {
	mesh     meshv1.MeshClient
	source   TrafficSource
	log      *slog.Logger
	logLimit rate.Sometimes
	Lost     atomic.Uint64 // connections and requests that the agent never confirmed

	// Stopping, if it is set before Run, is closed when somebody asks the proxy to stop. The agent takes any earlier
	// end for a crash, so it must stay nil in a process that is normally stopped without notice.
	Stopping <-chan struct{}

	name     string
	sequence uint64
	queue    []*meshv1.ReportRequest // never modified once they may have been sent
}

// NewReporter starts nothing.
func NewReporter(mesh meshv1.MeshClient, source TrafficSource, log *slog.Logger) *Reporter {
	return &Reporter{
		mesh: mesh, source: source, log: log, logLimit: rate.Sometimes{Interval: time.Minute}, name: rand.Text(),
	}
}

// Run reports until ctx ends, and then flushes. While the agent is away it holds one batch, and the proxy holds the
// rest.
func (r *Reporter) Run(ctx context.Context) {
	stopping := r.Stopping
	for ctx.Err() == nil {
		select {
		case <-stopping: // the agent must know at once, because a supervisor may kill a proxy that drains for long
			stopping = nil
			if r.sequence > 0 {
				r.newReport().Last = true
				r.sendQueue(ctx)
			}
		case <-r.source.TrafficWake():
			r.takeBatch()
			r.sendQueue(ctx)
			retry.Sleep(ctx, batchPause)
		case <-ctx.Done():
		}
	}
	r.takeBatch()
	if r.sequence == 0 {
		return
	}
	r.newReport().Last = true
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), flushTimeout)
	defer cancel()
	r.sendQueue(ctx)
	if n := occurrences(r.queue...); n > 0 {
		r.Lost.Add(n)
		r.log.Error("the proxy is exiting and cannot reach the agent, so the audit log may lack connections",
			"count", n)
	}
}

func (r *Reporter) newReport() *meshv1.ReportRequest {
	r.sequence++
	req := &meshv1.ReportRequest{Reporter: r.name, Sequence: r.sequence}
	r.queue = append(r.queue, req)
	return req
}

// takeBatch moves the proxy's counts into new reports, the denials first.
func (r *Reporter) takeBatch() {
	var denied, others []identity.Traffic
	for _, t := range r.source.TakeTraffic() {
		if t.Denied {
			denied = append(denied, t)
		} else {
			others = append(others, t)
		}
	}
	r.enqueue(append(denied, others...))
}

func (r *Reporter) enqueue(batch []identity.Traffic) {
	var req *meshv1.ReportRequest
	room := 0
	for i := range batch {
		t, err := identity.NormalizeTraffic(batch[i], time.Now())
		if err != nil { // the agent would refuse the whole report for it
			r.giveUp(occurrencesOf(api.TrafficToWire(&batch[i])), err)
			continue
		}
		w := api.TrafficToWire(&t)
		size := proto.Size(w) + 4 // with its tag and length
		if size > room {
			req, room = r.newReport(), maxReportBytes
		}
		req.Traffic = append(req.Traffic, w)
		room -= size
	}
}

// sendQueue returns when the queue is empty or ctx has ended.
func (r *Reporter) sendQueue(ctx context.Context) {
	for len(r.queue) > 0 && r.send(ctx, r.queue[0]) {
		r.queue[0] = nil
		if r.queue = r.queue[1:]; len(r.queue) > 0 && !r.queue[0].Last {
			retry.Sleep(ctx, partPause)
		}
	}
}

// send repeats a report until the agent has taken it or refused it for good. It returns false if ctx ends first.
func (r *Reporter) send(ctx context.Context, req *meshv1.ReportRequest) bool {
	refusals := 0
	return task.Task{
		Name: "report traffic to the agent", Jitter: true,
		Backoff: retry.Backoff{Min: 50 * time.Millisecond, Max: time.Second},
		Log:     r.log, Level: slog.LevelInfo, // every restart of the agent can cause this
		Message: "could not send a traffic report to the agent: trying again",
	}.Retry(ctx, func(ctx context.Context) error {
		for {
			call, cancel := context.WithTimeout(r.withHeaders(ctx), reportTimeout)
			_, err := r.mesh.Report(call, req, grpc.WaitForReady(!req.Last))
			cancel()
			switch code := status.Code(err); {
			case err == nil, req.Last: // the last report has no counts, so it is not worth delaying the exit
				return nil
			case code == codes.Unavailable, code == codes.DeadlineExceeded, code == codes.Canceled:
				return err
			}
			// A refusal is not a failure of the task, which would log every refused report.
			refusals++
			if refusals == maxRefusals {
				r.giveUp(occurrences(req), err)
				return nil
			}
			if !retry.Sleep(ctx, retry.Jitter(refusalPause)) {
				return err
			}
		}
	})
}

func (r *Reporter) withHeaders(ctx context.Context) context.Context {
	select {
	case <-r.Stopping:
	default:
		if r.Stopping != nil {
			ctx = callmeta.SayShouldRun(ctx)
		}
	}
	return withHeader(ctx)
}

func (r *Reporter) giveUp(count uint64, err error) {
	if count == 0 {
		return
	}

	total := r.Lost.Add(count)
	r.logLimit.Do(func() {
		r.log.Error("a traffic report was rejected, so the audit log lacks connections", "total", total, "error", err)
	})
}

func occurrences(reports ...*meshv1.ReportRequest) (n uint64) {
	for _, req := range reports {
		for _, t := range req.Traffic {
			n += occurrencesOf(t)
		}
	}
	return n
}

// occurrencesOf is what the audit log lacks if a count is lost. It records no failures.
func occurrencesOf(t *meshv1.Traffic) uint64 {
	if t.Kind == string(identity.TrafficFailed) {
		return 0
	}
	return t.Count
}

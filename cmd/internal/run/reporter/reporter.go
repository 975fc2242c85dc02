// Package reporter sends the failures of the commands proxy, files and exec to their agent, which passes them to a
// member for countersign check. Package selfreport has the format.
//
// A report is only a hint for an admin, and the command's log has the error in any case. So a report that cannot be
// delivered is dropped silently, and a command without a failure opens no connection for reports.
package reporter

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"io/fs"
	"maps"
	"net"
	"net/url"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/api"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity/selfreport"
	"countersign.io/countersign/internal/task/retry"
)

const (
	// interval is the pause between two reports. A failure that ends sooner may never be reported.
	interval = 10 * time.Second
	// sendTime is how long a report may take, and so how long it may delay the exit of a command that has failed.
	sendTime = 2 * time.Second
	// maxFailures is how many different failures a command remembers.
	maxFailures = 64
)

// Failure is something that does not work. The zero value stands for no failure.
type Failure struct {
	Cause selfreport.Cause
	Name  string
	ID    string // the SPIFFE ID that it concerns, or empty; if the process lacks that one, its first is used
}

// Reporter is safe for concurrent use. Set and Note do nothing on a nil Reporter.
type Reporter struct {
	// ID, if it is set before Start, is the SPIFFE ID for the failures that name none. A process may have several IDs,
	// and an admin knows the workload by the one that its command uses.
	ID string

	endpoint func() (string, error)
	name     string

	mu       sync.Mutex
	failures map[Failure]state
	sequence uint64
}

type state struct {
	topic          string
	lasts          bool // it is reported again and again
	isDue, wasSent bool
	hasEnded       bool
}

// New starts nothing. endpoint must return the address of the Workload API.
func New(endpoint func() (string, error)) *Reporter {
	return &Reporter{endpoint: endpoint, name: rand.Text(), failures: map[Failure]state{}}
}

// Set says what is wrong with a topic, such as a directory, until the next call. It ends the topic's other failures.
func (r *Reporter) Set(topic string, f Failure) {
	if r == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()

	for other, s := range r.failures {
		if s.topic == topic && other != f {
			r.end(other)
		}
	}
	r.put(topic, f, true)
}

func (r *Reporter) end(f Failure) {
	if s := r.failures[f]; s.wasSent {
		r.failures[f] = state{topic: s.topic, isDue: true, wasSent: true, hasEnded: true}
	} else {
		delete(r.failures, f)
	}
}

// Note takes one failed attempt, such as a call. It is reported once, and ends when Set is called for its topic.
func (r *Reporter) Note(topic string, f Failure) {
	if r == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.put(topic, f, false)
}

func (r *Reporter) put(topic string, f Failure, lasts bool) {
	earlier, isKnown := r.failures[f]
	if f.Cause == "" || (!isKnown && len(r.failures) >= maxFailures) {
		return
	}

	// If the member has not heard of the success in between, that comes first. The failure is then left to its next
	// occurrence, so that something which fails only now and then is never taken for a lasting failure.
	if earlier.hasEnded && !lasts {
		return
	}
	r.failures[f] = state{topic: topic, lasts: lasts, isDue: true, wasSent: earlier.wasSent}
}

// Start reports in the background. stop sends what is left, because a supervisor may start the command again for ever.
//
// The next run cannot end these failures, so a few typos or restarts would add up to a failure that lasts. stop
// therefore ends all of them at a terminal, and those of Note if the command was stopped, which ends the context. Those
// of Set stay, because systemd also stops and restarts a command that has not become ready within 90 seconds.
func (r *Reporter) Start(command context.Context, atTerminal bool) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		for retry.Sleep(ctx, interval) {
			r.Flush()
		}
	})
	return func() {
		cancel()
		running.Wait()
		r.endWhere(func(s state) bool { return atTerminal || (command.Err() != nil && !s.lasts) })
		r.Flush()
	}
}

func (r *Reporter) endWhere(ends func(state) bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for f, s := range r.failures {
		if ends(s) {
			r.end(f)
		}
	}
}

// Flush sends what is due now.
func (r *Reporter) Flush() {
	r.mu.Lock()
	due := maps.Clone(r.failures)
	maps.DeleteFunc(due, func(_ Failure, s state) bool { return !s.isDue })
	for f, s := range due {
		if s.hasEnded {
			delete(r.failures, f)
		} else {
			r.failures[f] = state{topic: s.topic, lasts: s.lasts, isDue: s.lasts, wasSent: true}
		}
	}
	r.sequence++
	req := &meshv1.ReportRequest{Reporter: r.name, Sequence: r.sequence}
	r.mu.Unlock()

	if len(due) > 0 {
		_ = r.send(req, due) // see the package's comment
	}
}

// send uses a connection of its own. The command may have failed before it had one, and on a proxy's connection the
// agent would take the report for a statement on whether that proxy is stopping.
func (r *Reporter) send(req *meshv1.ReportRequest, due map[Failure]state) error {
	ctx, cancel := context.WithTimeout(context.Background(), sendTime)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, "workload.spiffe.io", "true")

	conn, err := grpc.NewClient("passthrough:///localhost", grpc.WithContextDialer(r.dial),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()

	ids, err := ownIDs(ctx, conn)
	if err != nil || len(ids) == 0 { // a member sees by itself that a process is denied its identity
		return err
	}
	for f, s := range due {
		id := ids[max(0, slices.Index(ids, cmp.Or(f.ID, r.ID)))]
		traffic := selfreport.Report{Cause: f.Cause, Name: f.Name, Ended: s.hasEnded}.Traffic(id, time.Now())
		req.Traffic = append(req.Traffic, api.TrafficToWire(&traffic))
	}
	_, err = meshv1.NewMeshClient(conn).Report(ctx, req)
	return err
}

func (r *Reporter) dial(ctx context.Context, _ string) (net.Conn, error) {
	endpoint, err := r.endpoint()
	if err != nil {
		return nil, err
	}
	u, err := url.Parse(endpoint)
	if err != nil {
		return nil, err
	}
	return new(net.Dialer).DialContext(ctx, u.Scheme, u.Host+u.Path)
}

func ownIDs(ctx context.Context, conn *grpc.ClientConn) (ids []string, _ error) {
	stream, err := workload.NewSpiffeWorkloadAPIClient(conn).FetchX509SVID(ctx, &workload.X509SVIDRequest{})
	if err != nil {
		return nil, err
	}
	res, err := stream.Recv()
	for _, svid := range res.GetSvids() {
		ids = append(ids, svid.SpiffeId)
		clear(svid.X509SvidKey)
	}
	return ids, err
}

// CauseOfWrite returns the cause to report for an error of the file system.
func CauseOfWrite(err error) selfreport.Cause {
	switch {
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		return selfreport.DiskFull
	case errors.Is(err, fs.ErrPermission), errors.Is(err, syscall.EROFS):
		return selfreport.NotWritable
	}
	return selfreport.Write
}

// OfSettings returns the failure to report for the error that a command or its configuration file gives at the start.
func OfSettings(name string, err error) Failure {
	if file, ok := errors.AsType[*fs.PathError](err); ok {
		return Failure{Cause: selfreport.Unreadable, Name: file.Path}
	}
	return Failure{Cause: selfreport.Settings, Name: name}
}

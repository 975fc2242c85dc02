package mesh

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api/capability"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/lookup"
)

// maxPodStreams leaves room for the stream of a restarted proxy while the old one is not known to be dead.
const maxPodStreams = 4

var (
	errNoPod = fmt.Errorf("%w: only pods may use the mesh's service discovery", identity.ErrDenied)
	errKeys  = fmt.Errorf("%w: a pod may watch at most %d destinations in the mesh's service discovery",
		identity.ErrExhausted,
		lookup.MaxPodKeys)
	errStreams = fmt.Errorf("%w: a pod may have at most %d streams open to the mesh's service discovery",
		identity.ErrExhausted,
		maxPodStreams)
	errMostKeys = fmt.Errorf("%w: the node's pods watch more than %d destinations in the mesh's service discovery. "+
		"This pod watches the most, so its stream was closed",
		identity.ErrExhausted, lookup.MaxAgentKeys)
	errAnswersNotRead = fmt.Errorf("%w: the mesh proxy did not read its service discovery responses within %v. Check "+
		"whether the proxy is stuck or short of CPU",
		identity.ErrUnavailable,
		sendTime)
)

// PodSockets identifies callers and their pods. *workloadapi.Server implements it, and describes the methods.
type PodSockets interface {
	grpc.ServiceRegistrar
	Pod(ctx context.Context) (uid string, err error)
	WatchIdentities(ctx context.Context, send func(*identity.Update) error) error
	BeforeSend(ctx context.Context, size int) error
}

// Answers is the agent's cache. It MUST keep the keys that are watched.
type Answers interface {
	lookup.Source
	lookup.CallNoter
	lookup.Explainer
	// Overfull reports whether some watched keys get no answer, because there are too many.
	Overfull() bool
}

type directory struct {
	meshv1.UnsafeDirectoryServer
	sockets PodSockets
	answers Answers

	mu   sync.Mutex
	pods map[string]*usage // by UID, while they have streams
}

// usage is what a pod holds over all its sockets and connections.
type usage struct {
	streams []*resolver
	keys    int
}

// RegisterDirectory adds the service Directory to the sockets.
func RegisterDirectory(sockets PodSockets, answers Answers) {
	meshv1.RegisterDirectoryServer(sockets, &directory{sockets: sockets, answers: answers, pods: map[string]*usage{}})
}

func (d *directory) join(r *resolver) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	u := cmp.Or(d.pods[r.pod], &usage{})
	if len(u.streams) == maxPodStreams {
		return errStreams
	}
	d.pods[r.pod], u.streams = u, append(u.streams, r)
	return nil
}

func (d *directory) leave(r *resolver) {
	d.mu.Lock()
	defer d.mu.Unlock()
	u := d.pods[r.pod]
	if u.streams = slices.DeleteFunc(u.streams, func(x *resolver) bool { return x == r }); len(u.streams) == 0 {
		delete(d.pods, r.pod)
	}
}

// charge adds to the keys of a pod that has a stream, unless that would exceed its limit.
func (d *directory) charge(pod string, keys int) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.pods[pod].keys+keys > lookup.MaxPodKeys {
		return errKeys
	}
	d.pods[pod].keys += keys
	return nil
}

// relieve ends the streams of the pod with the most keys if the node has too many, so that a few pods cannot leave the
// others without answers. It is called again when they have ended, because other pods may watch the same keys.
func (d *directory) relieve() {
	if !d.answers.Overfull() {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	most := &usage{}
	for _, u := range d.pods {
		if slices.ContainsFunc(u.streams, (*resolver).dropped) { // what it gives up may be enough
			return
		}
		if u.keys > most.keys {
			most = u
		}
	}
	if !d.answers.Overfull() { // a dropped pod has left meanwhile
		return
	}
	for _, r := range most.streams {
		r.end(errMostKeys)
	}
}

type resolveStream = grpc.BidiStreamingServer[meshv1.ResolveRequest, meshv1.ResolveResponse]

// Resolve follows the caller's identity and answers from another goroutine, as WatchRules does. A pod is charged only
// once it has an identity, so a process that pretends to be in the pod cannot use up its share.
func (d *directory) Resolve(stream resolveStream) error {
	pod, err := d.sockets.Pod(stream.Context())
	if err != nil {
		return err
	}
	if pod == "" {
		return errNoPod
	}
	if err := capability.CheckMeshProxy(stream.Context()); err != nil {
		return err
	}

	ctx, end := context.WithCancelCause(stream.Context())
	defer end(nil)
	r := &resolver{directory: d, resolveStream: stream, pod: pod, ctx: ctx, end: end}
	start := sync.OnceFunc(func() { go func() { end(r.run()) }() })
	err = d.sockets.WatchIdentities(ctx, func(*identity.Update) error { start(); return nil })
	if ctx.Err() != nil && stream.Context().Err() == nil {
		return context.Cause(ctx)
	}
	return err
}

// resolver is the stream and the source that lookup.Serve sees, each with the pod's limits.
type resolver struct {
	*directory
	resolveStream
	pod string
	ctx context.Context
	end context.CancelCauseFunc
}

func (r *resolver) run() error {
	if err := r.join(r); err != nil {
		return err
	}
	defer r.relieve()
	defer r.leave(r)
	return lookup.Serve(r, r, lookup.MaxPodKeys)
}

// dropped reports whether relieve has ended the stream.
func (r *resolver) dropped() bool { return errors.Is(context.Cause(r.ctx), errMostKeys) }

func (r *resolver) Context() context.Context { return r.ctx }

func (r *resolver) Send(m *meshv1.ResolveResponse) error {
	defer time.AfterFunc(sendTime, func() { r.end(errAnswersNotRead) }).Stop()
	if err := r.sockets.BeforeSend(r.ctx, proto.Size(m)); err != nil {
		return err
	}
	if err := r.ctx.Err(); err != nil {
		return err
	}
	return r.resolveStream.Send(m)
}

func (r *resolver) Watch(key mesh.Key, changed func()) (stop func()) {
	if err := r.charge(r.pod, 1); err != nil {
		r.end(err)
		return func() {}
	}
	unwatch := r.answers.Watch(key, changed)
	r.relieve()
	return func() {
		unwatch()
		_ = r.charge(r.pod, -1) // less is never too much
	}
}

func (r *resolver) Answer(key mesh.Key) *meshv1.Answer { return r.answers.Answer(key) }

func (r *resolver) NoteCall(key mesh.Key, outcome uint32) { r.answers.NoteCall(key, outcome) }

func (r *resolver) Cause() (changed <-chan struct{}, problem error) { return r.answers.Cause() }

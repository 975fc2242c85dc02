// Package lookup has both ends of Directory.Resolve. Serve answers a stream from a Source. Cache asks on a stream and
// is itself a Source, so members, agents, proxies and gateways form a chain of the same two parts.
package lookup

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api/errcode"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/mesh"
)

// Both ends of a stream must agree on how many keys it may watch.
const (
	MaxAgentKeys = 65536 // an agent at a member
	MaxPodKeys   = 4096  // a proxy or a gateway at its agent
)

const (
	batchBytes     = 64 << 10 // a response is sent once it has this size
	maxAnswerBytes = 1 << 20
)

// Source knows answers. Its methods MUST be safe for concurrent use.
type Source interface {
	// Watch calls changed whenever the key's answer may have changed, until stop is called. Changed MUST NOT block, and
	// MUST NOT call the Source.
	Watch(key mesh.Key, changed func()) (stop func())
	// Answer returns nil while the answer is unknown. Nobody may change the result.
	Answer(key mesh.Key) *meshv1.Answer
}

// Explainer is a Source that can say why it has no answers. Serve passes that on.
type Explainer interface {
	// Cause returns the reason or nil, and a channel that is closed when that may have changed.
	Cause() (changed <-chan struct{}, problem error)
}

// served is a key that a stream watches.
type served struct {
	key  mesh.Key
	stop func()
	sent [sha256.Size]byte // of the last answer; zero if the next one must be sent in any case
}

type server struct {
	stream  grpc.BidiStreamingServer[meshv1.ResolveRequest, meshv1.ResolveResponse]
	source  Source
	maxKeys int
	keys    map[string]*served // owned by Serve's goroutine
	problem *error             // likewise; as it was last sent
	wake    retry.Signal

	mu    sync.Mutex
	dirty map[string]struct{} // a slow reader costs at most one of these per key
}

// Serve answers a stream until it ends, and returns the handler's result. A stream that sends a malformed key, or
// watches more than maxKeys, is ended.
func Serve(
	stream grpc.BidiStreamingServer[meshv1.ResolveRequest, meshv1.ResolveResponse], source Source, maxKeys int,
) error {
	s := &server{
		stream: stream, source: source, maxKeys: maxKeys, keys: map[string]*served{}, wake: retry.NewSignal(),
	}
	defer func() {
		for _, k := range s.keys {
			k.stop()
		}
	}()
	requests, failed, done := make(chan *meshv1.ResolveRequest), make(chan error, 1), make(chan struct{})
	defer close(done)
	go func() { // Recv returns once the handler has returned
		for {
			req, err := stream.Recv()
			if err != nil {
				failed <- err
				return
			}
			select {
			case requests <- req:
			case <-done:
				return
			}
		}
	}()
	for {
		problemChanged, err := s.explain()
		if err != nil {
			return err
		}
		select {
		case <-problemChanged:
		case req := <-requests:
			err = s.take(req)
		case <-s.wake:
			err = s.flush()
		case err = <-failed:
			if errors.Is(err, io.EOF) { // the client has no more questions, but still listens
				err = nil
			}
		case <-stream.Context().Done():
			err = status.FromContextError(stream.Context().Err()).Err()
		}
		if err != nil {
			return err
		}
	}
}

// take forgets before it watches, so that a client at its limit can exchange keys in one request.
func (s *server) take(req *meshv1.ResolveRequest) error {
	for _, name := range req.GetForget() {
		if k := s.keys[name]; k != nil {
			k.stop()
			delete(s.keys, name)
			s.mu.Lock()
			delete(s.dirty, name)
			s.mu.Unlock()
		}
	}
	for _, name := range req.GetWatch() {
		if k := s.keys[name]; k != nil {
			k.sent = [sha256.Size]byte{}
		} else if key, err := mesh.ParseKey(name); err != nil {
			return status.Error(codes.InvalidArgument, err.Error())
		} else if len(s.keys) >= s.maxKeys {
			return status.Errorf(codes.ResourceExhausted, "a stream may watch at most %d destinations in the mesh's "+
				"service discovery. The client must stop watching some first",
				s.maxKeys)
		} else {
			s.keys[name] = &served{key: key, stop: s.source.Watch(key, func() { s.mark(name) })}
		}
		s.mark(name)
	}
	s.noteCalls(req.GetCalls())
	return nil
}

func (s *server) mark(name string) {
	s.mu.Lock()
	if s.dirty == nil {
		s.dirty = map[string]struct{}{}
	}
	s.dirty[name] = struct{}{}
	s.mu.Unlock()
	s.wake.Notify()
}

// explain also begins a stream without a problem, because the client may have one from its last stream.
func (s *server) explain() (changed <-chan struct{}, err error) {
	source, ok := s.source.(Explainer)
	if !ok {
		return nil, nil
	}
	changed, problem := source.Cause()
	if s.problem == nil || !sameProblem(problem, *s.problem) {
		s.problem = &problem
		err = s.stream.Send(&meshv1.ResolveResponse{Problem: new(textOf(problem)), ProblemReason: errcode.Of(problem)})
	}
	return changed, err
}

// flush sends the answers that have changed.
func (s *server) flush() error {
	s.mu.Lock()
	dirty := s.dirty
	s.dirty = nil
	s.mu.Unlock()
	resp, size := &meshv1.ResolveResponse{}, 0
	for name := range dirty {
		k := s.keys[name]
		if k == nil {
			continue
		}
		known := s.source.Answer(k.key)
		if known == nil {
			continue
		}
		answer := fit(&meshv1.Answer{Key: name, Stale: known.GetStale(), About: known.GetAbout()})
		data, err := proto.MarshalOptions{Deterministic: true}.Marshal(answer)
		if err != nil {
			return status.Errorf(codes.Internal, "encoding the service discovery response for %s: %v", name, err)
		}
		sum := sha256.Sum256(data)
		if sum == k.sent {
			continue
		}
		k.sent = sum
		resp.Answers = append(resp.Answers, answer)
		if size += len(data); size >= batchBytes {
			if err := s.stream.Send(resp); err != nil {
				return err
			}
			resp, size = &meshv1.ResolveResponse{}, 0
		}
	}
	if size == 0 {
		return nil
	}
	return s.stream.Send(resp)
}

// fit replaces an answer that is too large by one that fails closed. Otherwise it would end the stream for all keys.
func fit(a *meshv1.Answer) *meshv1.Answer {
	size := proto.Size(a)
	switch {
	case size <= maxAnswerBytes:
	case a.GetNamespace() != nil:
		a.About = &meshv1.Answer_Namespace{Namespace: &meshv1.Namespace{
			Strict: a.GetNamespace().GetStrict(), Ranges: []string{"0.0.0.0/0", "::/0"},
			PermissiveEgress: a.GetNamespace().GetPermissiveEgress(),
		}}
	default:
		a.About = &meshv1.Answer_Destination{Destination: &meshv1.Destination{
			Kind: meshv1.Destination_KIND_REFUSED,
			Reason: fmt.Sprintf("the service discovery response is too large (%d bytes, the limit is %d). Give the "+
				"Service fewer identities or intentions", size, maxAnswerBytes),
		}}
	}
	return a
}

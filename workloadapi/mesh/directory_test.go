package mesh

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/api/capability"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/lookup"
	"countersign.io/countersign/workloadapi"
)

// podNode is an agent that answers every key. Each caller has a socket of its own.
type podNode struct {
	workloadapi.Source
	t       *testing.T
	ctx     context.Context
	server  *workloadapi.Server
	dir     string
	sockets int
	lost    atomic.Bool // nobody has an identity
	changed retry.Broadcast
	watched sync.WaitGroup
	room    atomic.Int64  // for further keys
	release chan struct{} // if set, giving up a key waits for it
}

func newPodNode(t *testing.T) *podNode {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	ctx = capability.OfMeshProxy(ctx)
	n := &podNode{t: t, ctx: metadata.AppendToOutgoingContext(ctx, "workload.spiffe.io", "true")}
	n.room.Store(lookup.MaxAgentKeys)
	n.dir = must(os.MkdirTemp("", "mesh")) // short enough for a socket
	t.Cleanup(func() { os.RemoveAll(n.dir) })
	n.server = must(workloadapi.New(workloadapi.Config{Path: filepath.Join(n.dir, "n"), Source: n, Attestor: &node{}}))
	RegisterDirectory(n.server, n)
	var running sync.WaitGroup
	running.Go(func() { n.server.Run(ctx) })
	t.Cleanup(running.Wait)
	return n
}

func (n *podNode) Updates(ctx context.Context, _ attestor.Func, send func(*identity.Update) error) error {
	for {
		changed, u := n.changed.Changed(), &identity.Update{}
		if !n.lost.Load() {
			u.SVIDs = []identity.X509SVID{{ID: spiffeid.RequireFromString(web)}}
		}
		if err := send(u); err != nil {
			return err
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func (n *podNode) Watch(mesh.Key, func()) func() {
	n.watched.Add(1)
	n.room.Add(-1)
	return func() {
		if n.release != nil {
			<-n.release
		}
		n.room.Add(1)
		n.watched.Done()
	}
}

func (n *podNode) Overfull() bool                 { return n.room.Load() < 0 }
func (n *podNode) Answer(mesh.Key) *meshv1.Answer { return &meshv1.Answer{} }
func (*podNode) Cause() (<-chan struct{}, error)  { return nil, nil }
func (*podNode) NoteCall(mesh.Key, uint32)        {}

// ask watches keys as a pod on a new socket, and waits for all answers.
func (n *podNode) ask(pod string, keys int) (meshv1.Directory_ResolveClient, error) {
	n.sockets++
	path := filepath.Join(n.dir, fmt.Sprint(n.sockets))
	must(n.server.Open(path, 0, path, func(context.Context) (*attestor.Workload, error) {
		return &attestor.Workload{PodUID: pod}, nil
	}))
	c := must(grpc.NewClient("unix://"+path, grpc.WithTransportCredentials(insecure.NewCredentials())))
	n.t.Cleanup(func() { c.Close() })
	s := must(meshv1.NewDirectoryClient(c).Resolve(n.ctx))
	for keys > 0 {
		req := &meshv1.ResolveRequest{}
		for ; keys > 0 && len(req.Watch) < 1024; keys-- {
			req.Watch = append(req.Watch, fmt.Sprint("namespace/n", keys))
		}
		_ = s.Send(req) // Recv has the reason
		for due := len(req.Watch); due > 0; {
			resp, err := s.Recv()
			if err != nil {
				return nil, err
			}
			due -= len(resp.Answers)
		}
	}
	return s, nil
}

func TestDirectoryIsForPodsWithAnIdentity(t *testing.T) {
	n := newPodNode(t)
	if code := codeOf(n.ask("", 1)); code != codes.PermissionDenied {
		t.Errorf("a plain process: %v", code)
	}
	s := must(n.ask("a", 1))
	n.lost.Store(true)
	n.changed.Notify()
	if old, next := codeOf(s.Recv()), codeOf(n.ask("a", 1)); old != codes.PermissionDenied || next != old {
		t.Errorf("without an identity, the open stream has %v, and a new one %v", old, next)
	}
	n.watched.Wait()
}

func TestDirectoryLimitsEachPod(t *testing.T) {
	n := newPodNode(t)
	must(n.ask("greedy", lookup.MaxPodKeys))
	if code := codeOf(n.ask("greedy", 1)); code != codes.Unavailable {
		t.Errorf("one key too many, on another socket: %v", code)
	}
	for range maxPodStreams {
		must(n.ask("other", 1))
	}
	if code := codeOf(n.ask("other", 1)); code != codes.Unavailable {
		t.Errorf("one stream too many: %v", code)
	}
}

func TestFullNodeDropsThePodWithTheMostKeys(t *testing.T) {
	n := newPodNode(t)
	n.room.Store(30)
	modest, greedy := must(n.ask("modest", 10)), must(n.ask("greedy", 20))
	must(n.ask("new", 5))
	if code := codeOf(greedy.Recv()); code != codes.Unavailable {
		t.Errorf("the pod with the most keys: %v", code)
	}
	_ = modest.Send(&meshv1.ResolveRequest{Watch: []string{"namespace/another"}}) // Recv has the reason
	must(modest.Recv())
}

// While the dropped pod gives up its keys one by one, another has the most for a moment.
func TestFullNodeDropsOnlyOnePod(t *testing.T) {
	n := newPodNode(t)
	n.room.Store(30)
	n.release = make(chan struct{})
	modest := must(n.ask("modest", 10))
	must(n.ask("greedy", 20))
	must(n.ask("new", 1))
	for range 12 {
		n.release <- struct{}{}
	}
	must(n.ask("third", 9))
	must(n.ask("fourth", 5))
	close(n.release)
	_ = modest.Send(&meshv1.ResolveRequest{Watch: []string{"namespace/another"}}) // Recv has the reason
	must(modest.Recv())
}

func TestProxyWithoutTheEgressHeaderIsRejected(t *testing.T) {
	n := newPodNode(t)
	must(n.ask("new", 1))

	n.ctx = metadata.AppendToOutgoingContext(t.Context(), "workload.spiffe.io", "true")
	if _, err := n.ask("old", 1); !strings.Contains(fmt.Sprint(err), "too old for the agent") {
		t.Errorf("got the error %v, want one that says that the proxy is too old", err)
	}
}

package server

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/push"
	"countersign.io/countersign/server/servertest"
)

type followClient = grpc.BidiStreamingClient[nodev1.SyncRequest, nodev1.SyncResponse]

// follow opens the stream of a pod and returns it with the state that came first.
func (w *world) follow(t *testing.T, token string) (followClient, *nodev1.SyncResponse, error) {
	t.Helper()
	stream, err := nodev1.NewNodeClient(w.dial(t, nil)).Follow(servertest.Context(t))
	if err != nil {
		t.Fatal(err)
	}
	_ = stream.Send(helloOf(&nodev1.Hello{Version: "test", Token: token}))
	m, err := stream.Recv()
	return stream, m, api.FromStatus(err)
}

// A sidecar stops when its token is rejected, so a member that lacks changes must leave that to the others.
func TestMemberThatIsBehindRejectsNoSidecar(t *testing.T) {
	w := newWorld(t).start(t)
	token := w.podToken(t, pod{}) // of a cluster that this member does not know
	for ahead, want := range map[uint64]error{0: identity.ErrUnauthenticated, 100: identity.ErrUnavailable} {
		stream, err := nodev1.NewNodeClient(w.dial(t, nil)).Follow(servertest.Context(t))
		w.state.Must(err)
		_ = stream.Send(helloOf(&nodev1.Hello{
			Version: "test", Token: token, Revision: w.state.Revision() + ahead,
			BundleSequence: w.state.Bundle().Sequence,
		}))
		if _, err := stream.Recv(); !errors.Is(api.FromStatus(err), want) {
			t.Errorf("a sidecar that is %d revisions ahead gets %v, want %v", ahead, err, want)
		}
	}
}

func watchOne(handle uint64, entry string, revision uint64, selectors ...string) *nodev1.SyncRequest {
	return &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Watch{Watch: &nodev1.Watch{Set: []*nodev1.Watch_Workload{{
		Handle: handle, Selectors: selectors, Entries: []*nodev1.Watch_EntryRef{{Id: entry, Revision: revision}},
	}}}}}
}

// defaultRef is the entry that a pod of the registered cluster has without any.
func (w *world) defaultRef(t *testing.T) (id string, revision uint64) {
	t.Helper()
	k, ok := w.state.KubeCluster(cluster)
	if !ok {
		t.Fatal("not registered")
	}
	return identity.DefaultEntryID(cluster), k.Revision
}

func TestFollow(t *testing.T) {
	w := newWorld(t).start(t)
	w.registerCluster(t)
	p := pod{ns: "shop", sa: "web", name: "web-1", uid: "uid-1", node: "node-1"}
	stream, first, err := w.follow(t, w.podToken(t, p))
	if err != nil || first.GetState().GetBundles().GetOwn() == nil ||
		len(first.GetState().GetMembers().GetAddresses()) == 0 {
		t.Fatalf("%v, %v", first, err)
	}
	id, rev := w.defaultRef(t)
	// The selectors that the pod claims are ignored: only its own entry affects it.
	if err := stream.Send(watchOne(1, id, rev, "k8s:ns:bank", "k8s:sa:vault")); err != nil {
		t.Fatal(err)
	}
	servertest.Eventually(t, "it is watched", func() bool {
		return w.srv.push.CountWorkloads([]identity.Selector{identity.Selector("k8s:pod-uid:" + p.uid)}) == 1
	})
	for _, e := range []identity.Entry{
		{
			ID: "other", SPIFFEID: "spiffe://example.org/vault",
			Selectors: []identity.Selector{"k8s:ns:bank", "k8s:sa:vault"},
		},
		{
			ID: "mine", SPIFFEID: "spiffe://example.org/more",
			Selectors: []identity.Selector{"k8s:ns:shop", "k8s:sa:web"},
		},
	} {
		if _, err := w.state.CreateEntry(context.Background(), w.srv.cfg.Now(), e); err != nil {
			t.Fatal(err)
		}
	}
	recvUntil(t, stream, "its entry changed", func(m *nodev1.SyncResponse) bool {
		return len(m.GetChanged().GetHandles()) == 1
	})
	w.pods.end(t, cluster, p.uid)
	recvUntil(t, stream, "its pod is gone", func(m *nodev1.SyncResponse) bool {
		return len(m.GetChanged().GetEnded()) == 1
	})
	if n := w.srv.push.ConnectedAgents(); n != 0 {
		t.Errorf("it counts as %d agents", n)
	}
	for _, p := range w.srv.push.Parties("x", 0, w.srv.cfg.Now()) {
		t.Errorf("a rotation waits for %+v", p)
	}
	if !w.srv.HasSidecars() || len(w.srv.SidecarClusters()) != 1 {
		t.Errorf("the member does not report its sidecar, or has these clusters: %q", w.srv.SidecarClusters())
	}
	_ = stream.CloseSend()
	servertest.Eventually(t, "the sidecar has left", func() bool { return !w.srv.HasSidecars() })
	if left := w.srv.SidecarClusters(); len(left) > 0 {
		t.Errorf("sidecars of %q are still reported", left)
	}
}

func recvUntil(t *testing.T, stream followClient, what string, ok func(*nodev1.SyncResponse) bool) {
	t.Helper()
	for {
		m, err := nextUpdate(stream)
		if err != nil {
			t.Fatalf("%s: %v", what, err)
		}
		if ok(m) {
			return
		}
	}
}

func TestFollowRefuses(t *testing.T) {
	w := newWorld(t).start(t)
	w.registerCluster(t)
	p := pod{ns: "shop", sa: "web", name: "web-1", uid: "uid-1", node: "node-1"}
	good := w.podToken(t, p)
	for name, row := range map[string]struct {
		token string
		code  codes.Code
	}{
		"no token":         {"", codes.Unauthenticated},
		"no token at all":  {"x", codes.InvalidArgument},
		"a changed token":  {good[:len(good)-8] + "AAAAAAAA", codes.Unauthenticated},
		"a token too long": {string(make([]byte, identity.MaxTokenBytes+1)), codes.InvalidArgument},
	} {
		_, _, err := w.follow(t, row.token)
		if api.Code(err) != row.code {
			t.Errorf("%s: %v", name, err)
		}
	}
	a, cert := w.agent(t, "a", "node-1")
	stream, err := nodev1.NewNodeClient(w.dial(t, cert)).Follow(servertest.Context(t))
	if err == nil {
		_, err = stream.Recv()
	}
	servertest.WantCode(t, err, codes.PermissionDenied)

	// Banning the node's agent or deleting the kube cluster ends open streams and refuses new ones.
	open, _, err := w.follow(t, good)
	if err != nil {
		t.Fatal(err)
	}
	if err := w.state.BanAgent(context.Background(), a.ID); err != nil {
		t.Fatal(err)
	}
	if _, err := nextUpdate(open); api.Code(api.FromStatus(err)) != codes.PermissionDenied {
		t.Errorf("after the ban: %v", err)
	}
	if _, _, err := w.follow(t, good); api.Code(err) != codes.PermissionDenied {
		t.Errorf("a banned node's pod: %v", err)
	}
	p.node = "node-2"
	if open, _, err = w.follow(t, w.podToken(t, p)); err != nil {
		t.Fatal(err)
	}
	if err := w.state.DeleteKubeCluster(context.Background(), cluster); err != nil {
		t.Fatal(err)
	}
	if _, err := nextUpdate(open); api.Code(api.FromStatus(err)) != codes.PermissionDenied {
		t.Errorf("after the kube cluster's end: %v", err)
	}
	if len(w.audit.Find(audit.FollowPod, audit.Refused)) == 0 {
		t.Error("no refusal is recorded")
	}
}

// TestFollowIsBounded: one pod has a few streams, the oldest giving way, and follows itself alone.
func TestFollowIsBounded(t *testing.T) {
	w := newWorld(t).start(t)
	w.registerCluster(t)
	p := pod{ns: "shop", sa: "web", name: "web-1", uid: "uid-1", node: "node-1"}
	var oldest followClient
	for i := range push.MaxSessions + 1 {
		s, _, err := w.follow(t, w.podToken(t, p))
		if err != nil {
			t.Fatal(err)
		}
		if i == 0 {
			oldest = s
		}
	}
	if _, err := nextUpdate(oldest); api.Code(api.FromStatus(err)) != codes.ResourceExhausted {
		t.Errorf("the oldest: %v", err)
	}
	p.uid = "uid-2"
	s, _, err := w.follow(t, w.podToken(t, p))
	if err != nil {
		t.Fatal(err)
	}
	id, rev := w.defaultRef(t)
	for handle := range uint64(push.MaxPodWatches + 1) {
		_ = s.Send(watchOne(handle, id, rev))
	}
	for err == nil {
		_, err = nextUpdate(s)
	}
	if api.Code(api.FromStatus(err)) != codes.ResourceExhausted {
		t.Errorf("more workloads than a pod has: %v", err)
	}
}

package identities_test

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/identities/push"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// A sidecar stops when its token is rejected, so a member that lacks changes must leave that to the others.
func TestMemberThatIsBehindRejectsNoSidecar(t *testing.T) {
	w := world.New(t).Start(t)
	token := w.PodToken(t, world.Pod{}) // of a cluster that this member does not know
	for ahead, want := range map[uint64]error{0: identity.ErrUnauthenticated, 100: identity.ErrUnavailable} {
		stream, err := nodev1.NewNodeClient(w.Dial(t, nil)).Follow(servertest.Context(t))
		w.State.Must(err)
		_ = stream.Send(world.HelloOf(&nodev1.Hello{
			Version: "test", Token: token, Revision: w.State.Revision() + ahead,
			BundleSequence: w.State.Bundle().Sequence,
		}))
		if _, err := stream.Recv(); !errors.Is(api.FromStatus(err), want) {
			t.Errorf("a sidecar that is %d revisions ahead gets %v, want %v", ahead, err, want)
		}
	}
}

// defaultRef is the entry that a pod of the registered cluster has without any.
func defaultRef(t *testing.T, w *world.World) (id string, revision uint64) {
	t.Helper()
	k, ok := w.State.KubeCluster(world.Cluster)
	if !ok {
		t.Fatal("not registered")
	}
	return identity.DefaultEntryID(world.Cluster), k.Revision
}

func TestFollow(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	p := world.Pod{Namespace: "shop", Account: "web", Name: "web-1", UID: "uid-1", Node: "node-1"}
	stream, first, err := w.Follow(t, w.PodToken(t, p))
	if err != nil || first.GetState().GetBundles().GetOwn() == nil ||
		len(first.GetState().GetMembers().GetAddresses()) == 0 {
		t.Fatalf("got %v, %v; want the bundle and the members first", first, err)
	}
	id, rev := defaultRef(t, w)
	// The selectors that the pod claims are ignored: only its own entry affects it.
	if err := stream.Send(world.WatchOne(1, id, rev, "k8s:ns:bank", "k8s:sa:vault")); err != nil {
		t.Fatal(err)
	}
	servertest.Eventually(t, "it is watched", func() bool {
		return w.Services.Push.CountWorkloads([]identity.Selector{identity.Selector("k8s:pod-uid:" + p.UID)}) == 1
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
		if _, err := w.State.CreateEntry(context.Background(), w.Config.Now(), e); err != nil {
			t.Fatal(err)
		}
	}
	recvUntil(t, stream, "its entry changed", func(m *nodev1.SyncResponse) bool {
		return len(m.GetChanged().GetHandles()) == 1
	})
	w.Pods.End(t, world.Cluster, p.UID)
	recvUntil(t, stream, "its pod is gone", func(m *nodev1.SyncResponse) bool {
		return len(m.GetChanged().GetEnded()) == 1
	})
	if n := w.Services.Push.ConnectedAgents(); n != 0 {
		t.Errorf("it counts as %d agents", n)
	}
	for _, p := range w.Services.Push.Parties("x", 0, w.Config.Now()) {
		t.Errorf("a rotation waits for %+v", p)
	}
	if !w.Server.HasSidecars() || len(w.Server.SidecarClusters()) != 1 {
		t.Errorf("the member does not report its sidecar, or has these clusters: %q", w.Server.SidecarClusters())
	}
	_ = stream.CloseSend()
	servertest.Eventually(t, "the sidecar has left", func() bool { return !w.Server.HasSidecars() })
	if left := w.Server.SidecarClusters(); len(left) > 0 {
		t.Errorf("sidecars of %q are still reported", left)
	}
}

func recvUntil(t *testing.T, stream world.FollowClient, what string, ok func(*nodev1.SyncResponse) bool) {
	t.Helper()
	for {
		m, err := world.NextUpdate(stream)
		if err != nil {
			t.Fatalf("waiting for %s: %v", what, err)
		}
		if ok(m) {
			return
		}
	}
}

func TestFollowRefuses(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	p := world.Pod{Namespace: "shop", Account: "web", Name: "web-1", UID: "uid-1", Node: "node-1"}
	good := w.PodToken(t, p)
	for name, row := range map[string]struct {
		token string
		code  codes.Code
	}{
		"no token":         {"", codes.Unauthenticated},
		"no token at all":  {"x", codes.InvalidArgument},
		"a changed token":  {good[:len(good)-8] + "AAAAAAAA", codes.Unauthenticated},
		"a token too long": {string(make([]byte, identity.MaxTokenBytes+1)), codes.InvalidArgument},
	} {
		_, _, err := w.Follow(t, row.token)
		if api.Code(err) != row.code {
			t.Errorf("%s: got %v, want %v", name, err, row.code)
		}
	}
	a, cert := w.Agent(t, "a", "node-1")
	stream, err := nodev1.NewNodeClient(w.Dial(t, cert)).Follow(servertest.Context(t))
	if err == nil {
		_, err = stream.Recv()
	}
	servertest.WantCode(t, err, codes.PermissionDenied)

	// Banning the node's agent or deleting the kube cluster ends open streams and refuses new ones.
	open, _, err := w.Follow(t, good)
	if err != nil {
		t.Fatal(err)
	}
	if err := w.State.BanAgent(context.Background(), a.ID); err != nil {
		t.Fatal(err)
	}
	if _, err := world.NextUpdate(open); api.Code(api.FromStatus(err)) != codes.PermissionDenied {
		t.Errorf("after the ban: %v", err)
	}
	if _, _, err := w.Follow(t, good); api.Code(err) != codes.PermissionDenied {
		t.Errorf("a banned node's pod: %v", err)
	}
	p.Node = "node-2"
	if open, _, err = w.Follow(t, w.PodToken(t, p)); err != nil {
		t.Fatal(err)
	}
	if err := w.State.DeleteKubeCluster(context.Background(), world.Cluster); err != nil {
		t.Fatal(err)
	}
	if _, err := world.NextUpdate(open); api.Code(api.FromStatus(err)) != codes.PermissionDenied {
		t.Errorf("after the kube cluster's end: %v", err)
	}
	if len(w.Audit.Find(audit.FollowPod, audit.Refused)) == 0 {
		t.Error("no refusal is recorded")
	}
}

// TestFollowIsBounded: one pod has a few streams, the oldest giving way, and follows itself alone.
func TestFollowIsBounded(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	p := world.Pod{Namespace: "shop", Account: "web", Name: "web-1", UID: "uid-1", Node: "node-1"}
	var oldest world.FollowClient
	for i := range push.MaxSessions + 1 {
		s, _, err := w.Follow(t, w.PodToken(t, p))
		if err != nil {
			t.Fatal(err)
		}
		if i == 0 {
			oldest = s
		}
	}
	if _, err := world.NextUpdate(oldest); api.Code(api.FromStatus(err)) != codes.ResourceExhausted {
		t.Errorf("the oldest: %v", err)
	}
	p.UID = "uid-2"
	s, _, err := w.Follow(t, w.PodToken(t, p))
	if err != nil {
		t.Fatal(err)
	}
	id, rev := defaultRef(t, w)
	for handle := range uint64(push.MaxPodWatches + 1) {
		_ = s.Send(world.WatchOne(handle, id, rev))
	}
	for err == nil {
		_, err = world.NextUpdate(s)
	}
	if api.Code(api.FromStatus(err)) != codes.ResourceExhausted {
		t.Errorf("more workloads than a pod has: %v", err)
	}
}

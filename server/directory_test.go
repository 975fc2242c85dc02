package server_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/kernel"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// onePod is a kube cluster with one pod that has a proxy.
type onePod struct {
	world.TestPods
	fault error
}

func (p onePod) Mirror(ctx context.Context, _, _ string, to kube.Mirror) {
	defer func() { <-ctx.Done() }()
	if p.fault != nil {
		to.Watching(kube.Services, p.fault)
		return
	}
	for _, resource := range kube.Mirrored() {
		if resource == kube.Namespaces { // last, so that the pod is there for the first answer
			to.Put(&corev1.Pod{
				ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "web-0", UID: "u1"},
				Spec: corev1.PodSpec{NodeName: "node-1", ServiceAccountName: "web", InitContainers: []corev1.Container{{
					Name: mesh.Container, Args: []string{mesh.PodFlag + (&mesh.Pod{Port: mesh.DefaultPort}).Encode()},
				}}},
				Status: corev1.PodStatus{PodIP: "10.1.0.1"},
			})
		}
		to.Listed(resource, nil)
	}
}

func meshWorld(t *testing.T, kubeconfig string, fault error) *world.World {
	w := world.New(t, func(c *server.Config) { c.Pods = onePod{c.Pods.(world.TestPods), fault} }).Start(t)
	w.RegisterCluster(t, func(k *identity.KubeCluster) { k.Kubeconfig, k.DefaultID = kubeconfig, "/sa/{k8s:sa}" })
	return w
}

func resolve(t *testing.T, client meshv1.DirectoryClient) meshv1.Directory_ResolveClient {
	t.Helper()
	stream, err := client.Resolve(servertest.Context(t))
	if err != nil {
		t.Fatal(err)
	}
	_ = stream.Send(&meshv1.ResolveRequest{Watch: []string{"dialled/10.1.0.1:80"}}) // Recv has the error
	return stream
}

func endOf(stream meshv1.Directory_ResolveClient) (err error) {
	for err == nil {
		_, err = stream.Recv()
	}
	return err
}

func TestDirectoryFollowsEntriesUntilABan(t *testing.T) {
	t.Parallel()
	w := meshWorld(t, t.TempDir()+"/kubeconfig", nil)
	agent, cert := w.Agent(t, "a", "node-2")
	stream := resolve(t, meshv1.NewDirectoryClient(w.Dial(t, cert)))
	want := func(ids ...string) {
		t.Helper()
		for i := range ids {
			ids[i] = w.TD.IDString() + ids[i]
		}
		for {
			resp, err := stream.Recv()
			if err != nil {
				t.Fatalf("waiting for %s: %v", ids, err)
			}
			for _, a := range resp.GetAnswers() {
				if !a.Stale && slices.Equal(a.GetDestination().GetIds(), ids) {
					return
				}
			}
		}
	}
	want("/sa/web")
	w.CreateEntry(t, &adminv1.Entry{
		SpiffeId: w.TD.IDString() + "/other", Selectors: []string{"k8s:cluster:" + world.Cluster, "k8s:ns:shop",
			"agent:kube-node:node-1"},
	})
	want("/other")
	// An agent that joined by a token has an ID that does not follow from its node.
	onNode, _ := w.Agent(t, "b", "node-1")
	w.CreateEntry(t, &adminv1.Entry{
		SpiffeId:  w.TD.IDString() + "/pinned",
		Selectors: []string{"k8s:cluster:" + world.Cluster, "agent:id:" + onNode.ID},
	})
	want("/other", "/pinned")

	w.State.Must(servertest.ErrOf(w.Admin(t).BanAgent(servertest.Context(t), &adminv1.NameRequest{Name: agent.ID})))
	servertest.WantCode(t, endOf(stream), codes.PermissionDenied, "banned")
}

func TestDirectoryIsForTheAgentsOfAKubeCluster(t *testing.T) {
	w := meshWorld(t, "", nil)
	_, onNode := w.Agent(t, "a", "node-1")
	_, onHost := w.Agent(t, "b", "")
	ask := func(client meshv1.DirectoryClient) error { return endOf(resolve(t, client)) }
	servertest.WantCode(t, ask(meshv1.NewDirectoryClient(w.Dial(t, nil))), codes.Unauthenticated)
	servertest.WantCode(t, ask(meshv1.NewDirectoryClient(w.Dial(t, w.Certificate(t, "/web")))), codes.PermissionDenied)
	servertest.WantCode(t, ask(meshv1.NewDirectoryClient(w.Dial(t, onHost))), codes.PermissionDenied,
		"not attested as a Kubernetes node")
	servertest.WantCode(t, ask(meshv1.NewDirectoryClient(w.Dial(t, onNode))), codes.FailedPrecondition, "no kubeconfig")
}

func TestDirectorySaysWhichRightIsMissing(t *testing.T) {
	w := meshWorld(t, t.TempDir()+"/kubeconfig", fmt.Errorf("%w: allow list on services", identity.ErrUnavailable))
	_, cert := w.Agent(t, "a", "node-1")
	err := endOf(resolve(t, meshv1.NewDirectoryClient(w.Dial(t, cert))))
	servertest.WantCode(t, err, codes.Unavailable, "list on services")

	list, err := adminv1.NewMeshClient(world.DialWith(t, w.Socket,
		insecure.NewCredentials())).ListMesh(servertest.Context(t), &adminv1.ListMeshRequest{})
	w.State.Must(err)
	if resp, err := list.Recv(); err != nil || !strings.Contains(fmt.Sprint(resp.Gaps), "list on services") {
		t.Errorf("ListMesh: %v, %v", resp, err)
	}
}

// The agent says that its kernel lacks a module, and that one of its proxies takes no revocations.
func TestWhatAnAgentSaysReachesTheOperator(t *testing.T) {
	w := meshWorld(t, t.TempDir()+"/kubeconfig", nil)
	_, cert := w.Agent(t, "a", "node-1")
	stream, err := nodev1.NewNodeClient(w.Dial(t, cert)).Sync(servertest.Context(t))
	w.State.Must(err)
	w.State.Must(stream.Send(world.HelloOf(&nodev1.Hello{KernelLacks: uint32(kernel.Reject)})))
	first, err := stream.Recv()
	w.State.Must(err)
	w.State.Must(stream.Send(&nodev1.SyncRequest{Message: &nodev1.SyncRequest_RevocationsAck{
		RevocationsAck: &nodev1.RevocationsAck{
			Revision: first.Revision, OldProxies: []string{"spiffe://example.org/sa/web"},
		},
	}}))

	list, err := adminv1.NewMeshClient(world.DialWith(t, w.Socket, insecure.NewCredentials())).
		ListMesh(servertest.Context(t), &adminv1.ListMeshRequest{Outdated: true})
	w.State.Must(err)
	if resp, err := list.Recv(); err != nil || !strings.Contains(fmt.Sprint(resp), "Replace the pod") {
		t.Errorf("ListMesh = %v, %v; want web-0 as outdated", resp, err)
	}
	report := &checks.Report{}
	w.Services.Directory.Examine(t.Context(), report)
	if f := report.Findings; len(f) != 1 || f[0].Severity != checks.Error ||
		!strings.Contains(f[0].What, "nft_reject_inet") {
		t.Errorf("findings = %v, want an error that names nft_reject_inet", f)
	}
}

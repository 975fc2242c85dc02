package identities_test

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

const byLabel = "spiffe://example.org/by-label"

// seen gives a kube cluster a kubeconfig, so that members can read its labels.
func seen(k *identity.KubeCluster) { k.Kubeconfig = "/nowhere/kubeconfig" }

func labelEntry(t *testing.T, w *world.World) *adminv1.Entry {
	t.Helper()
	return w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:cluster:" + world.Cluster, "k8s:ns:prod", "k8s:pod-label:app:web"}, SpiffeId: byLabel,
	})
}

// TestLabelsAreTheAPIServersWord: labels come from the API server, never from the agent.
func TestLabelsAreTheAPIServersWord(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t, seen)
	_, cert := w.Agent(t, "a1", "node-1")
	conn := w.Dial(t, cert)
	labelEntry(t, w)
	token := w.PodToken(t, world.Pod{})
	w.Pods.SetFacts("k8s:pod-label:other:x")
	for _, claim := range []string{
		"k8s:pod-label:app:web", "k8s:pod-label-key:app", "k8s:ns-label:env:prod", "k8s:ns-label-key:env",
		"k8s:pod-owner:Deployment:web",
	} {
		world.WantError(t, w.IssueOne(t, conn, &workloadv1.Evidence{Token: token, Selectors: []string{claim}}),
			codes.PermissionDenied, "cannot assert")
		world.WantError(t, w.IssueOne(t, conn, &workloadv1.Evidence{
			Selectors: []string{claim, "k8s:cluster:" + world.Cluster, "k8s:ns:prod"},
		}), codes.PermissionDenied, "cannot assert")
	}
	if r := w.IssueOne(t, conn, &workloadv1.Evidence{Token: token}); r.Error != nil ||
		r.Svids[0].SpiffeId != "spiffe://example.org/ns/prod/sa/web" {
		t.Errorf("a pod without the label: %v", r)
	}
	w.Pods.SetFacts("k8s:pod-label-key:app", "k8s:pod-label:app:web")
	r := w.IssueOne(t, conn, &workloadv1.Evidence{Token: token})
	if r.Error != nil || len(r.Svids) != 1 || r.Svids[0].SpiffeId != byLabel {
		t.Fatalf("a pod with the label: %v", r)
	}
	for _, s := range r.Selectors {
		if identity.Selector(s).Fact() {
			t.Errorf("the agent was told %s", s)
		}
	}
	w.Pods.SetFacts("k8s:pod-label-key:app", "k8s:pod-label:app:db")
	if r := w.IssueOne(t, conn, &workloadv1.Evidence{Token: token}); r.Error != nil || r.Svids[0].SpiffeId == byLabel {
		t.Errorf("a pod with another value: %v", r)
	}
}

// TestUndecidable: if an entry could match a pod by labels that are unavailable, the pod gets no identity instead of a
// different one.
func TestUndecidable(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t, seen)
	_, cert := w.Agent(t, "a1", "node-1")
	conn, guests := w.Dial(t, cert), w.Dial(t, nil)
	e := labelEntry(t, w)
	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:cluster:" + world.Cluster, "k8s:ns:prod"}, SpiffeId: "spiffe://example.org/prod",
	})
	servertest.Eventually(t, "the verifier is told of the label", func() bool {
		w.Pods.PodFacts.Mu.Lock()
		defer w.Pods.PodFacts.Mu.Unlock()
		labels := w.Pods.PodFacts.Interest[world.Cluster].PodLabels
		return len(labels) == 1 && labels[0] == "app"
	})
	prod, dev := w.PodToken(t, world.Pod{}), w.PodToken(t, world.Pod{Namespace: "dev"})
	world.WantError(t, w.IssueOne(t, conn, &workloadv1.Evidence{Token: prod}), codes.Unavailable, "10.0.0.1 is away")
	_, err := workloadv1.NewWorkloadClient(conn).IssueJWT(servertest.Context(t),
		&workloadv1.IssueJWTRequest{Evidence: &workloadv1.Evidence{Token: prod}, Audience: []string{"x"}})
	servertest.WantCode(t, err, codes.Unavailable)
	// Without an agent, as with one; but a stranger is not told where the API server is.
	_, pub := servertest.NewKey(t)
	_, err = workloadv1.NewWorkloadClient(guests).IssueX509(servertest.Context(t), &workloadv1.IssueX509Request{
		Requests: []*workloadv1.X509Request{{Evidence: &workloadv1.Evidence{Token: prod}, PublicKey: pub}},
	})
	servertest.WantCode(t, err, codes.Unavailable, "labels and owners")
	if strings.Contains(err.Error(), "10.0.0.1") {
		t.Errorf("a stranger was told %v", err)
	}
	// The API server is not asked about a pod that no such entry could match.
	if r := w.IssueOne(t, conn, &workloadv1.Evidence{Token: dev}); r.Error != nil ||
		r.Svids[0].SpiffeId != "spiffe://example.org/ns/dev/sa/web" {
		t.Errorf("a pod that no entry for labels could match: %v", r)
	}
	// What is asked counts.
	w.Pods.PodFacts.Mu.Lock()
	w.Pods.PodFacts.Asked = func() ([]identity.Selector, error) {
		return []identity.Selector{"k8s:pod-label:app:web"}, nil
	}
	w.Pods.PodFacts.Mu.Unlock()
	if r := w.IssueOne(t, conn, &workloadv1.Evidence{Token: prod}); r.Error != nil || len(r.Svids) != 2 {
		t.Errorf("once the API server was asked: %v", r)
	}
	// The pod is gone, says the API server.
	w.Pods.PodFacts.Mu.Lock()
	w.Pods.PodFacts.Asked = func() ([]identity.Selector, error) {
		return nil, fmt.Errorf("%w: gone", identity.ErrUnauthenticated)
	}
	w.Pods.PodFacts.Mu.Unlock()
	world.WantError(t, w.IssueOne(t, conn, &workloadv1.Evidence{Token: prod}), codes.Unauthenticated)
	w.Pods.PodFacts.Mu.Lock()
	w.Pods.PodFacts.Asked = nil
	w.Pods.PodFacts.Mu.Unlock()
	// Without the entry there is nothing to ask.
	if _, err := w.Admin(t).DeleteEntry(servertest.Context(t), &adminv1.NameRequest{Name: e.Id}); err != nil {
		t.Fatal(err)
	}
	if r := w.IssueOne(t, conn, &workloadv1.Evidence{Token: prod}); r.Error != nil || len(r.Svids) != 1 {
		t.Errorf("without the entry: %v", r)
	}
}

// TestSyncFollowsLabels: a change of labels is pushed to the pods concerned, and to no others.
func TestSyncFollowsLabels(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t, seen)
	_, cert := w.Agent(t, "a1", "node-1")
	conn := w.Dial(t, cert)
	s := w.Sync(t, conn)
	w.Pods.SetFacts("k8s:pod-label:app:db")
	evidence := map[uint64]*workloadv1.Evidence{
		1: {Token: w.PodToken(t, world.Pod{})}, 2: {Token: w.PodToken(t, world.Pod{Namespace: "dev"})},
	}
	uid := map[uint64]string{}
	ask := func(handle uint64) *workloadv1.X509Result {
		t.Helper()
		r := w.IssueOne(t, conn, evidence[handle])
		if r.Error != nil {
			t.Fatal(r.Error)
		}
		for _, x := range r.Selectors {
			if sel := identity.Selector(x); sel.Name() == "k8s:pod-uid" {
				uid[handle] = sel.Value()
			}
		}
		s.Watch(world.Watched(handle, r))
		return r
	}
	ask(1)
	ask(2)
	labelEntry(t, w)
	w.WantNothing(s) // nobody has the label
	w.Pods.SetFacts("k8s:pod-label:app:web")
	w.Pods.Change(t, "elsewhere", "prod", uid[1])
	w.WantNothing(s)
	w.Pods.Change(t, world.Cluster, "", uid[1])
	s.WantChanged(1)
	if r := ask(1); r.Svids[0].SpiffeId != byLabel {
		t.Fatalf("result %v", r)
	}
	w.WantNothing(s)
	// The label is removed between issuance and the agent's report. The report is compared with the current labels.
	r := w.IssueOne(t, conn, evidence[1])
	w.Pods.SetFacts("k8s:pod-label:app:db")
	s.Watch(world.Watched(1, r))
	s.WantChanged(1)
	if r := ask(1); r.Svids[0].SpiffeId == byLabel {
		t.Fatalf("result %v", r)
	}
	// Nor does it help an agent to say that its workload has the label.
	lie := world.Watched(1, r)
	lie.Selectors = append(lie.Selectors, "k8s:pod-label:app:web")
	s.Watch(lie)
	s.WantChanged(1)
	ask(1)
	// A namespace's labels concern all of its pods.
	w.Pods.SetFacts("k8s:pod-label:app:web")
	w.Pods.Change(t, world.Cluster, "prod", "")
	s.WantChanged(1)
	ask(1)
	// A workload whose labels are not cached is left alone.
	w.Pods.SetFacts()
	w.Pods.Change(t, world.Cluster, "prod", "")
	w.WantNothing(s)
	s.Watch(&nodev1.Watch_Workload{Handle: 1, Selectors: lie.Selectors})
	w.WantNothing(s)
}

// TestLabelsThatNobodyCanTell: without a kubeconfig, a new entry for labels is refused and an old one does not block
// other identities. A kubeconfig cannot be removed while entries need it.
func TestLabelsThatNobodyCanTell(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t, seen)
	k, _ := w.State.KubeCluster(world.Cluster)
	e := labelEntry(t, w)
	without := api.KubeClusterToWire(k)
	without.Kubeconfig, without.Replace = "", true
	_, err := w.Admin(t).AddKubeCluster(servertest.Context(t), without)
	servertest.WantCode(t, err, codes.FailedPrecondition, "--kubeconfig", e.Id)
	preview := adminv1.NewPreviewClient(world.DialWith(t, w.Socket, insecure.NewCredentials()))
	_, err = preview.AddKubeCluster(servertest.Context(t), without)
	servertest.WantCode(t, err, codes.FailedPrecondition, e.Id)

	edge := api.KubeClusterToWire(k)
	edge.Name, edge.Issuer, edge.Kubeconfig, edge.DefaultId = "edge", "https://edge", "", "/edge/{k8s:ns}/{k8s:sa}"
	early := &adminv1.Entry{Selectors: []string{"k8s:cluster:edge", "k8s:pod-label:app:web"}, SpiffeId: byLabel}
	w.CreateEntry(t, early) // before anybody knows the cluster
	if _, err := w.Admin(t).AddKubeCluster(servertest.Context(t), edge); err != nil {
		t.Fatal(err)
	}
	late := &adminv1.Entry{Selectors: []string{"k8s:cluster:edge", "k8s:pod-owner:Deployment:web"}, SpiffeId: byLabel}
	_, err = w.Admin(t).CreateEntry(servertest.Context(t), late)
	servertest.WantCode(t, err, codes.FailedPrecondition, "registered without a kubeconfig")
	_, err = preview.CreateEntry(servertest.Context(t), late)
	servertest.WantCode(t, err, codes.FailedPrecondition, "registered without a kubeconfig")
	late.Selectors = []string{"k8s:cluster:edge", "k8s:ns:prod"}
	w.CreateEntry(t, late)
}

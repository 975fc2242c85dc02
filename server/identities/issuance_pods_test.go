package identities_test

import (
	"testing"

	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// TestPodsAreNotProcesses: what an image says of itself, its user and its path, never makes a pod one of the host's own
// programs.
func TestPodsAreNotProcesses(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	_, cert := w.Agent(t, "a1", "node-1")
	conn := w.Dial(t, cert)
	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"agent:kube-node:node-1", "unix:uid:0"}, SpiffeId: "spiffe://example.org/host-daemon",
	})
	root := []string{"unix:uid:0"}
	if r := w.IssueOne(t, conn, &workloadv1.Evidence{Selectors: root}); r.Error != nil ||
		r.Svids[0].SpiffeId != "spiffe://example.org/host-daemon" {
		t.Fatalf("the host's process: %v", r)
	}
	token := w.PodToken(t, world.Pod{})
	if r := w.IssueOne(t, conn, &workloadv1.Evidence{Token: token, Selectors: root}); r.Error != nil ||
		r.Svids[0].SpiffeId != "spiffe://example.org/ns/prod/sa/web" {
		t.Errorf("a pod's root: %v, want its own default identity alone", r)
	}
	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:ns:prod", "unix:uid:0"}, SpiffeId: "spiffe://example.org/prod-root",
	})
	if r := w.IssueOne(t, conn, &workloadv1.Evidence{Token: token, Selectors: root}); r.Error != nil ||
		len(r.Svids) != 1 || r.Svids[0].SpiffeId != "spiffe://example.org/prod-root" {
		t.Errorf("a pod's root with an entry for it: %v", r)
	}
	// An entry that names only the agent matches every workload there.
	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"agent:kube-node:node-1"}, SpiffeId: "spiffe://example.org/any",
	})
	if r := w.IssueOne(t, conn, &workloadv1.Evidence{Token: token, Selectors: root}); r.Error != nil ||
		len(r.Svids) != 2 {
		t.Errorf("an entry for all on the node: %v", r)
	}
}

// TestClusterNotTakenUpYet: while the verifier lags behind the state, the member answers "unavailable". A refusal would
// end valid identities.
func TestClusterNotTakenUpYet(t *testing.T) {
	state := &world.MutedTrust{}
	w := world.New(t, func(c *server.Config) { state.State, c.State = world.StoreOf(c), state }).Start(t)
	w.RegisterCluster(t)
	_, cert := w.Agent(t, "a1", "node-1")
	conn := w.Dial(t, cert)
	token := w.PodToken(t, world.Pod{})
	k, ok := w.State.KubeCluster(world.Cluster)
	if !ok {
		t.Fatal("the cluster is not registered")
	}
	// As at a start: the verifier has nothing, the state has all.
	if err := w.Pods.SetClusters(nil); err != nil {
		t.Fatal(err)
	}
	state.Muted.Store(true)
	changed := *k
	changed.AgentAccounts = nil
	w.State.Must(servertest.ErrOf(w.State.PutKubeCluster(t.Context(), changed, true)))
	world.WantError(t, w.IssueOne(t, conn, &workloadv1.Evidence{Token: token}), codes.Unavailable)
	if err := w.Pods.SetClusters([]identity.KubeCluster{*k}); err != nil {
		t.Fatal(err)
	}
	if r := w.IssueOne(t, conn, &workloadv1.Evidence{Token: token}); r.Error != nil {
		t.Errorf("a token that is good: %v", r.Error)
	}
	// The verifier has not been told of the new revision, which might have other keys.
	world.WantError(t, w.IssueOne(t, conn, &workloadv1.Evidence{Token: token + "x"}), codes.Unavailable)
	w.Services.Issuance.LoadClusters()
	if r := w.IssueOne(t, conn, &workloadv1.Evidence{Token: token + "x"}); r.Error == nil ||
		codes.Code(r.Error.Code) == codes.Unavailable {
		t.Errorf("a changed token, with a verifier that knows all: %v", r)
	}
}

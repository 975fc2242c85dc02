package admin_test

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// Each member verifies tokens itself, and any member reports the problems of all.
func TestKubeStates(t *testing.T) {
	x := world.NewExamined(t)
	x.RegisterCluster(t) // c1
	list := func() *adminv1.KubeClusterStatus {
		t.Helper()
		res, err := x.Admin(t).ListKubeClusters(servertest.Context(t), &adminv1.ListRequest{Status: true})
		if err != nil || len(res.KubeClusters) != len(res.Statuses) || res.Statuses[0].Name != "c1" {
			t.Fatalf("%v, %v", res, err)
		}
		return res.Statuses[0]
	}
	troubles := func() []string {
		t.Helper()
		got := x.Examine(t)
		i := slices.IndexFunc(got, func(s string) bool {
			return strings.HasPrefix(s,
				"notice kube-clusters kube cluster c1: the members do not watch this cluster's pods")
		})
		if i < 0 {
			t.Fatalf("check does not say what a terminating pod loses without a kubeconfig: %q", got)
		}
		return slices.Delete(got, i, i+1)
	}
	x.SetHealth(world.ThreeSay(nil), nil)
	if got := troubles(); len(got) != 0 || len(list().Problems)+len(list().Warnings) != 0 {
		t.Errorf("of one that is well: %q, %v", got, list())
	}
	x.SetHealth(world.ThreeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) {
		i.Kube = []peers.KubeTrouble{
			{Cluster: "c1", What: "reading kubeconfig: it is not there"}, {Cluster: "gone", What: "x"},
		}
	}), nil)
	const why = "m3: reading kubeconfig: it is not there"
	if got := troubles(); len(got) != 1 ||
		got[0] != "warning kube-clusters kube cluster c1: the cluster's pods get no new SVIDs from "+why ||
		!slices.Equal(list().Problems, []string{why}) {
		t.Errorf("where one cannot: %q, %v", got, list())
	}
	x.SetHealth(world.ThreeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) {
		i.Kube = []peers.KubeTrouble{{Cluster: "c1", What: "its pods are not watched", Partly: true}}
		i.Home = []string{"the bundle is not published: no right"}
	}), nil)
	if got := troubles(); len(got) != 2 ||
		got[0] != "warning kube-clusters kube cluster c1: m3: its pods are not watched" ||
		got[1] != "warning kube-home member m3: the bundle is not published: no right" {
		t.Errorf("where something else is amiss: %q", got)
	}
	if st := list(); len(st.Problems) != 0 || !slices.Equal(st.Warnings, []string{"m3: its pods are not watched"}) {
		t.Errorf("%v", st)
	}
	x.SetHealth(world.ThreeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.Sidecars = true }), nil)
	if got := troubles(); len(got) != 1 ||
		!strings.HasPrefix(got[0], "notice kube-clusters pods with a sidecar: these pods use no node agent") {
		t.Errorf("where another member serves a sidecar: %q", got)
	}

	// This member's own, and that of all: it is the only one.
	k := identity.KubeCluster{
		Name: "far", Issuer: "https://far", Audience: "countersign", Kubeconfig: "/nowhere/far", TokenReview: true,
	}
	if _, err := x.State.PutKubeCluster(t.Context(), k, false); err != nil {
		t.Fatal(err)
	}
	x.SetHealth([]peers.MemberHealth{world.MemberSays("m1", nil)}, nil)
	servertest.Eventually(t, "check names the kubeconfig that is not there", func() bool {
		return slices.ContainsFunc(x.Examine(t), func(s string) bool {
			return strings.HasPrefix(s,
				"error kube-clusters kube cluster far: the cluster's pods get no new SVIDs from m1: ") &&
				strings.Contains(s, "/nowhere/far")
		})
	})
	if said := strings.Join(x.Server.Degraded(), "\n"); !strings.Contains(said,
		"this member cannot issue new SVIDs to pods in Kubernetes cluster far") {
		t.Errorf("status does not say so: %q", said)
	}
}

// A registration that could verify no token is refused, unless the operator skips the trial.
func TestTriedKubeCluster(t *testing.T) {
	w := world.New(t).Start(t)
	c, ctx := w.Admin(t), servertest.Context(t)
	k := &adminv1.KubeCluster{
		Name: "far", Issuer: "https://far", Audience: "a", Kubeconfig: "/nowhere/far", TokenReview: true, Try: true,
	}
	_, err := c.AddKubeCluster(ctx, k)
	servertest.WantCode(t, err, codes.FailedPrecondition, "/nowhere/far", "--untried")
	k.Try = false
	if _, err := c.AddKubeCluster(ctx, k); err != nil {
		t.Fatal(err)
	}
	// An existing registration is not refused because its API server is down.
	k.Try, k.Replace, k.AgentAccounts = true, true, []string{"countersign/agent"}
	if got, err := c.AddKubeCluster(ctx, k); err != nil || len(got.Warnings) != 1 ||
		!strings.Contains(got.Warnings[0], "/nowhere/far") {
		t.Errorf("%v, %v", got, err)
	}
	k.Kubeconfig = "/nowhere/else"
	_, err = c.AddKubeCluster(ctx, k)
	servertest.WantCode(t, err, codes.FailedPrecondition, "/nowhere/else")
	// Static keys need no API server.
	w.RegisterCluster(t)
	all, err := c.ListKubeClusters(ctx, &adminv1.ListRequest{})
	if err != nil {
		t.Fatal(err)
	}
	held := all.KubeClusters[slices.IndexFunc(all.KubeClusters, func(k *adminv1.KubeCluster) bool {
		return k.Name == world.Cluster
	})]
	held.Try, held.Replace = true, true
	if got, err := c.AddKubeCluster(ctx, held); err != nil || len(got.Warnings) != 0 {
		t.Errorf("%v, %v", got, err)
	}
	held.Kubeconfig = "/nowhere/held"
	if got, err := c.AddKubeCluster(ctx, held); err != nil || len(got.Warnings) == 0 {
		t.Errorf("with a kubeconfig for later: %v, %v", got, err)
	}
}

func TestFurtherKubeClusterIsRefusedForEntriesOfAnyCluster(t *testing.T) {
	w := world.New(t).Start(t)
	c, ctx := w.Admin(t), servertest.Context(t)
	add := func(name string, replace bool) string {
		t.Helper()
		got, err := c.AddKubeCluster(ctx, &adminv1.KubeCluster{
			Name: name, Issuer: "https://" + name, Audience: "a", Kubeconfig: "/nowhere/" + name, TokenReview: true,
			DefaultId: "/" + name + identity.DefaultKubeID, Replace: replace,
		})
		if err != nil {
			return err.Error()
		}
		return strings.Join(got.Warnings, "; ")
	}
	entry := func(path string, selectors ...string) string {
		return w.CreateEntry(t, &adminv1.Entry{Selectors: selectors, SpiffeId: "spiffe://example.org/" + path}).Id
	}
	shared := entry("web", "k8s:ns:shop")
	entry("api", "k8s:ns:shop", "k8s:cluster:east")
	entry("db", "unix:uid:0", "agent:kind:join_token")
	if got := add("east", false); got != "" {
		t.Errorf("the first cluster warns of %q, want nothing", got)
	}
	want := "countersign entry update " + shared + " --add-selector k8s:cluster:east"
	if got := add("west", false); !strings.Contains(got, want) || len(w.State.KubeClusters()) != 1 {
		t.Errorf("the second cluster gets %q, want a refusal with %q", got, want)
	}
	plain := ctx
	ctx = world.Accepting(plain, "selectors-widened")
	if got := add("west", false); got != "" {
		t.Errorf("the accepted second cluster gets %q, want nothing", got)
	}
	ctx = plain
	if got := add("west", true); got != "" {
		t.Errorf("a replacement warns of %q, want nothing", got)
	}
}

package server_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/store"
)

// stored puts an entry into the state that no member makes now, as the first release did.
func stored(t *testing.T, w *world.World, e identity.Entry) {
	t.Helper()
	e.Selectors = identity.SortSelectors(e.Selectors)
	w.State.Commit("create_entry", time.Now(), e)
}

// A new entry cannot give power to any holder of a join token, or to the admins of any kube cluster.
func TestNoPowerByAJoinToken(t *testing.T) {
	chief := spiffeid.RequireFromString("spiffe://example.org/chief")
	w := world.New(t, func(c *server.Config) {
		c.AdminRoles = map[spiffeid.ID]identity.AdminRole{chief: identity.AdminSecurity}
	}).Start(t)
	ctx, admin := servertest.Context(t), w.Admin(t)
	for _, by := range [][]string{
		{"unix:user:countersign", "agent:kind:join_token"}, {"k8s:ns:ops"}, {"unix:uid:0", "agent:kind:kube"},
	} {
		for name, e := range map[string]*adminv1.Entry{
			"a cluster below":           {SpiffeId: "spiffe://example.org/site-b", Downstream: true},
			"an admin":                  {SpiffeId: "spiffe://example.org/ops", AdminRole: "reader"},
			"an admin by configuration": {SpiffeId: chief.String()},
		} {
			e.Selectors = by
			_, err := admin.CreateEntry(ctx, e)
			servertest.WantCode(t, err, codes.InvalidArgument, "could match the entry")
			_, err = adminv1.NewPreviewClient(world.DialWith(t, w.Socket, insecure.NewCredentials())).CreateEntry(ctx,
				e)
			servertest.WantCode(t, err, codes.InvalidArgument, "could match the entry")
			if t.Failed() {
				t.Fatalf("%s by %v", name, by)
			}
		}
	}
	// An entry for another ID cannot be moved there either, and one that stands can be changed otherwise.
	plain := w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:ops"}, SpiffeId: "spiffe://example.org/plain"})
	plain.SpiffeId = chief.String()
	_, err := admin.UpdateEntry(ctx, plain)
	servertest.WantCode(t, err, codes.InvalidArgument, "admin.ids", "k8s:cluster:NAME")
	stored(t, w, identity.Entry{ID: "old", SPIFFEID: chief.String(), Selectors: []identity.Selector{"k8s:ns:old"}})
	if _, err := admin.UpdateEntry(ctx,
		&adminv1.Entry{Id: "old", SpiffeId: chief.String(), Selectors: []string{"k8s:ns:old"}, Hint: "x"}); err != nil {
		t.Error(err)
	}
}

// An old entry keeps working for the kube clusters and agents of its time, and for no later ones.
func TestLooseEntriesGoOn(t *testing.T) {
	chief := spiffeid.RequireFromString("spiffe://example.org/chief")
	w := world.New(t, func(c *server.Config) {
		c.Level = 2 // so that the leader leaves the level alone while the test stores the old records
		c.AdminRoles = map[spiffeid.ID]identity.AdminRole{chief: identity.AdminSecurity}
	}).Start(t)
	w.State.ForceLevel(2)
	stored(t, w, identity.Entry{
		ID: "below", SPIFFEID: "spiffe://example.org/site-b",
		Selectors: []identity.Selector{"unix:user:countersign", "agent:kind:join_token"}, Downstream: true,
	})
	stored(t, w, identity.Entry{
		ID: "pod", SPIFFEID: "spiffe://example.org/deployer", Selectors: []identity.Selector{"k8s:ns:ops"},
		AdminRole: identity.AdminSecurity,
	})
	stored(t, w, identity.Entry{ID: "chief", SPIFFEID: chief.String(), Selectors: []identity.Selector{"k8s:ns:it"}})
	w.RegisterCluster(t)
	early, earlyCert := w.Agent(t, "early", "")
	w.State.ForceLevel(store.Level)
	k, _ := w.State.KubeCluster(world.Cluster)
	replaced := func(name, issuer string) {
		t.Helper()
		o := *k
		o.Name, o.Issuer = name, issuer
		if _, err := w.State.ReplaceKubeCluster(context.Background(), o); err != nil {
			t.Fatal(err)
		}
	}
	replaced("c2", "https://another")
	late, lateCert := w.Agent(t, "late", "")

	process := func(a identity.Agent) []identity.Selector {
		return identity.SortSelectors(append(slices.Clone(a.Selectors), "unix:user:countersign"))
	}
	pod := func(cluster, ns string) []identity.Selector {
		return []identity.Selector{
			identity.Selector("k8s:cluster:" + cluster), identity.Selector("k8s:ns:" + ns), "k8s:sa:x",
		}
	}
	for name, row := range map[string]struct {
		sel []identity.Selector
		ok  bool
	}{
		"an agent of then":                   {process(early), true},
		"one by a later token":               {process(late), false},
		"a pod of then":                      {pod(world.Cluster, "ops"), true},
		"of a later cluster":                 {pod("c2", "ops"), false},
		"an admin by configuration":          {pod(world.Cluster, "it"), true},
		"an admin of a later kube cluster's": {pod("c2", "it"), false},
	} {
		_, _, err := w.Services.Issuance.Entitled(row.sel, time.Now())
		if row.ok && err != nil ||
			!row.ok && (!errors.Is(err, identity.ErrDenied) || !strings.Contains(err.Error(), "countersign check")) {
			t.Errorf("%s: %v", name, err)
		}
	}
	// An operator could make a token, run an agent, and have it assert any selector.
	ev := &workloadv1.Evidence{Selectors: []string{"unix:user:countersign"}}
	if r := w.IssueOne(t, w.Dial(t, earlyCert), ev); r.Error != nil {
		t.Errorf("by the agent of then: %v", r.Error)
	}
	world.WantError(t, w.IssueOne(t, w.Dial(t, lateCert), ev), codes.PermissionDenied, "join token")
	// A certificate that is renewed makes another agent of the machine, and no operator makes one.
	renewed, err := node.X509PopAgent(w.TD, "", "host.example.org", "ab", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	if renewed, err = w.State.PutAgent(context.Background(), renewed); err != nil || !renewed.Later {
		t.Fatal(renewed, err)
	}
	stored(t, w, identity.Entry{
		ID: "host", SPIFFEID: "spiffe://example.org/host", Selectors: []identity.Selector{"unix:user:countersign"},
		AdminRole: identity.AdminReader,
	})
	if g, _, err := w.Services.Issuance.Entitled(process(renewed), time.Now()); err != nil || len(g) == 0 {
		t.Errorf("by a renewed certificate: %v, %v", g, err)
	}
	// Repeating a registration, or changing its agent accounts, keeps it the same cluster.
	k, _ = w.State.KubeCluster(world.Cluster)
	again := api.KubeClusterToWire(k)
	again.Replace, again.AgentAccounts = true, []string{"countersign/another"}
	if _, err := w.Admin(t).AddKubeCluster(servertest.Context(t), again); err != nil {
		t.Fatal(err)
	}
	if _, _, err := w.Services.Issuance.Entitled(pod(world.Cluster, "ops"), time.Now()); err != nil {
		t.Errorf("after it was registered again: %v", err)
	}
	// A different cluster under the same name counts as new.
	replaced(world.Cluster, "https://taken-over")
	if _, _, err := w.Services.Issuance.Entitled(pod(world.Cluster, "ops"), time.Now()); !errors.Is(err,
		identity.ErrDenied) {
		t.Errorf("after its issuer changed: %v", err)
	}
}

// Each entry from before is an error with the command that replaces it.
func TestExamineFindsLooseEntries(t *testing.T) {
	x := world.NewExamined(t)
	x.SetHealth(world.ThreeSay(nil), nil)
	a, _ := x.Agent(t, "one", "")
	x.RegisterCluster(t)
	stored(t, x.World, identity.Entry{
		ID: "below", SPIFFEID: "spiffe://example.org/site-b",
		Selectors: []identity.Selector{"unix:user:countersign", "agent:kind:join_token"}, Downstream: true,
	})
	stored(t, x.World, identity.Entry{
		ID: "pod", SPIFFEID: "spiffe://example.org/deployer", Selectors: []identity.Selector{"k8s:ns:ops"},
		AdminRole: identity.AdminSecurity,
	})
	stored(t, x.World, identity.Entry{
		ID: "plain", SPIFFEID: "spiffe://example.org/web", Selectors: []identity.Selector{"k8s:ns:web"},
	})
	todo := func() map[string]string {
		res, err := adminv1.NewCheckupClient(world.DialWith(t, x.Socket, insecure.NewCredentials())).
			Examine(servertest.Context(t), &adminv1.ExamineRequest{})
		if err != nil {
			t.Fatal(err)
		}
		out := map[string]string{}
		for _, f := range res.Findings {
			if f.Check == "powers" && f.Severity == checks.Error {
				out[f.Where] = f.Todo
			}
		}
		return out
	}
	got := todo()
	if len(got) != 2 ||
		got["entry below"] !=
			"limit the entry to its agent: `countersign entry update below --add-selector agent:id:"+a.ID+"`" ||
		got["entry pod"] != "limit the entry to its Kubernetes cluster: "+
			"`countersign entry update pod --add-selector k8s:cluster:"+world.Cluster+"`" {
		t.Errorf("it says %q", got)
	}
	x.Agent(t, "two", "")
	if got := todo()["entry below"]; !strings.Contains(got,
		"the intended agent ("+a.ID+", ") || !strings.Contains(got, "--add-selector agent:id:NAME`") ||
		!strings.HasSuffix(got, "NAME --id spiffe://example.org/site-b --downstream`") {
		t.Errorf("with two agents it says %q", got)
	}
}

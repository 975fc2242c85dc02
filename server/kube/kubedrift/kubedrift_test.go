package kubedrift

import (
	"context"
	"strings"
	"testing"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/kube/owncluster"
)

type world struct {
	state.Reader
	chart      owncluster.Settings
	registered identity.KubeCluster
	others     []identity.KubeCluster
}

type homeAPI struct{ owncluster.API }

func (homeAPI) ConfigMapName() string { return "ca/countersign-bundle" }

func newWorld() *world {
	return &world{
		chart: owncluster.Settings{
			Cluster: "main", Kubeconfig: "in-cluster", Audience: "cs", AgentAccounts: []string{"a/used", "a/idle"},
			DefaultID: "/{k8s:sa}", Forms: true, API: homeAPI{},
		},
		registered: identity.KubeCluster{
			Name: "main", Kubeconfig: "in-cluster", Audience: "cs", AgentAccounts: []string{"a/used", "a/idle"},
			DefaultID: "/{k8s:sa}", Issuer: "one", OtherIssuers: []string{"two"}, JWKSURL: "keys", TokenReview: true,
		},
	}
}

func (w *world) KubeClusters() []identity.KubeCluster {
	return append([]identity.KubeCluster{w.registered}, w.others...)
}

func (w *world) Agents(string, int) ([]*identity.Agent, string) {
	return []*identity.Agent{{Kind: "kube", KubeCluster: "main", KubeAccount: "a/used"}}, ""
}

func (w *world) AddKubeCluster(_ context.Context, req *adminv1.KubeCluster) (*adminv1.KubeCluster, error) {
	return req, nil
}

func TestEachDifferenceHasItsCommand(t *testing.T) {
	const unchanged = "warning countersign kube add main --replace --issuer one --issuer two --audience cs " +
		"--jwks-url keys --kubeconfig in-cluster --token-review --agent-account a/used --agent-account a/idle " +
		"--default-id '/{k8s:sa}'"
	const update = "warning countersign kube update main --audience cs --agent-account a/used --agent-account a/idle " +
		"--agent-account b/new --default-id '/{k8s:sa}'"
	const patch = "warning kubectl patch kubeclusters.countersign.io main --type merge -p "
	const helm = "notice helm upgrade countersign deploy/chart -n ca --reset-then-reuse-values --set-string "
	const resource = "kubecluster/main/main"
	const goodID = "/x/{k8s:ns}/{k8s:sa}"
	const keepID = "warning helm upgrade countersign deploy/chart -n ca --reset-then-reuse-values --set-string " +
		"members.defaultID='/{k8s:sa}'"
	resourceWithID := func(id string) func(*world) {
		return func(w *world) { w.chart.DefaultID, w.registered.ManagedBy = id, resource }
	}
	moved := []string{"b/new"}
	with := func(pairs ...string) string { return strings.NewReplacer(pairs...).Replace(unchanged) }
	accounts := func(all ...string) func(*world) { return func(w *world) { w.chart.AgentAccounts = all } }
	for name, c := range map[string]struct {
		edit func(*world)
		want string
	}{
		"another order":     {accounts("a/idle", "a/used"), ""},
		"no accounts set":   {accounts(), ""},
		"moved agents":      {accounts("b/new"), with("a/idle", "a/idle --agent-account b/new")},
		"unused account":    {accounts("a/used"), with(" --agent-account a/idle", "")},
		"account in use":    {accounts("a/idle"), helm + "members.agentAccounts='{a/idle,a/used}'"},
		"no default ID set": {func(w *world) { w.chart.DefaultID = "" }, helm + "members.defaultID='/{k8s:sa}'"},
		"two values": {
			func(w *world) { w.chart.Audience, w.chart.DefaultID = "new", "/{k8s:ns}" },
			with(" cs", " new", ":sa", ":ns"),
		},
		"default ID stays off": {
			func(w *world) { w.chart.Audience, w.chart.DefaultID, w.registered.DefaultID = "new", "none", "" },
			with(" cs", " new", "--default-id '/{k8s:sa}'", "--no-default-id"),
		},
		"managed": {func(w *world) { w.chart.Audience, w.registered.ManagedBy = "new", "git" }, with(" cs", " new")},
		"joined": {
			func(w *world) { w.chart.AgentAccounts, w.registered.Kubeconfig = moved, identity.KubeconfigJoined },
			update,
		},
		"keys and a CA": {
			func(w *world) {
				w.chart.AgentAccounts, w.registered.JWKS, w.registered.CAPEM = moved, []byte("keys"), []byte("ca")
			},
			update,
		},
		"resource, moved agents": {
			func(w *world) { w.chart.AgentAccounts, w.registered.ManagedBy = moved, resource },
			patch + `'{"spec":{"agentAccounts":["a/idle","a/used","b/new"]}}'`,
		},
		"resource, repeated account": {
			func(w *world) { w.chart.AgentAccounts, w.registered.ManagedBy = []string{"b/new", "b/new"}, resource },
			patch + `'{"spec":{"agentAccounts":["a/idle","a/used","b/new"]}}'`,
		},
		"resource, two values": {
			func(w *world) { w.chart.Audience, w.chart.DefaultID, w.registered.ManagedBy = "new", goodID, resource },
			patch + `'{"spec":{"audience":"new","defaultID":"` + goodID + `","noDefaultID":null}}'`,
		},
		"resource, rejected ID and another value": {
			func(w *world) { w.chart.Audience, w.chart.DefaultID, w.registered.ManagedBy = "new", "/x", resource },
			keepID + patch + `'{"spec":{"audience":"new"}}'`,
		},
		"resource, no namespace":      {resourceWithID("/x/{k8s:sa}"), keepID},
		"resource, no account":        {resourceWithID("/x/{k8s:ns}"), keepID},
		"resource, placeholder first": {resourceWithID("/{k8s:ns}/{k8s:sa}"), keepID},
		"resource, other placeholder": {resourceWithID(goodID + "/{k8s:container-name}"), keepID},
		"resource, default ID off": {
			func(w *world) { w.chart.DefaultID, w.registered.ManagedBy = "none", resource },
			patch + `'{"spec":{"defaultID":null,"noDefaultID":true}}'`,
		},
		"default ID that the members turn off": {func(w *world) { w.chart.DefaultID = "none" }, ""},
		"renamed": {
			func(w *world) { w.chart.Cluster = "b" },
			"warning helm upgrade countersign deploy/chart -n ca --reset-then-reuse-values --set-string cluster=main",
		},
		"both names": {
			func(w *world) {
				w.others = []identity.KubeCluster{w.registered}
				w.others[0].Name = "lost"
			},
			"warning",
		},
		"moving into a joined cluster": {
			func(w *world) {
				w.chart.Cluster = "west"
				w.others = []identity.KubeCluster{{Name: "west", Kubeconfig: identity.KubeconfigJoined}}
			},
			"",
		},
		"the lost cluster's default ID": {
			func(w *world) { w.registered.DefaultID = "/main/{k8s:sa}" },
			strings.Replace(keepID, "/{", "/main/{", 1),
		},
		"renamed on hosts": {func(w *world) { w.chart.Cluster, w.chart.Forms = "b", false }, "warning"},
		"another":          {func(w *world) { w.chart.Cluster, w.registered.Kubeconfig = "b", "/west" }, ""},
	} {
		w := newWorld()
		c.edit(w)
		var x checks.Report
		Checker{w.chart, w}.Examine(t.Context(), &x)
		got := ""
		for _, f := range x.Findings {
			got += f.Severity + " " + f.Command
		}
		if strings.TrimSpace(got) != c.want {
			t.Errorf("%s: got\n%s\nwant\n%s", name, got, c.want)
		}
	}
}

// If the join was deleted by mistake, a restore into that cluster looks like a rename.
func TestAdviceOnARenameExcludesARestore(t *testing.T) {
	w := newWorld()
	w.chart.Cluster = "west"
	var x checks.Report
	Checker{w.chart, w}.Examine(t.Context(), &x)

	const want = "keep the new name and follow docs/fix/lost-kubernetes-cluster.md"
	if len(x.Findings) != 1 || !strings.Contains(x.Findings[0].Todo, want) {
		t.Errorf("got the findings %v, want one that says %q", x.Findings, want)
	}
}

// Another issuer means another cluster, as after a backup was restored into a new one.
func TestClusterIsNotRegisteredTwice(t *testing.T) {
	for issuer, want := range map[string]bool{"two": false, "three": true} {
		w := newWorld()
		req := api.KubeClusterToWire(&w.registered)
		req.Name, req.Issuer, req.Audience = "renamed", issuer, "another"
		if _, err := (Guard{w, w}).AddKubeCluster(t.Context(), req); (err == nil) != want {
			t.Errorf("issuer %s: got the error %v, want success: %t", issuer, err, want)
		}
	}
}

// Members shorten the problems that they report. After a restore, the old name would give this cluster's pods the IDs
// of the lost one, so the advice must never appear without its exception.
func TestShortenedAdviceKeepsItsException(t *testing.T) {
	for length := 1; length <= 63; length++ {
		w := newWorld()
		w.registered.Name = strings.Repeat("a", length)
		req := api.KubeClusterToWire(&w.registered)
		req.Name = strings.Repeat("b", length)

		_, err := (Guard{w, w}).AddKubeCluster(t.Context(), req)
		if err == nil {
			t.Fatalf("names of %d bytes: the cluster was registered twice", length)
		}

		text := rpc.ShortText(err.Error())
		before, _, advises := strings.Cut(text, "undo")
		if length == 1 && !advises {
			t.Errorf("got %q, want advice on the setting", text)
		}
		if advises && !strings.Contains(before, "restored into another cluster") {
			t.Errorf("names of %d bytes: got %q, want the exception before the advice", length, text)
		}
	}
}

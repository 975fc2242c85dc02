package server_test

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// clusterFile returns a YAML document for a Kubernetes cluster. access says how the members verify its tokens.
func clusterFile(name, access string) string {
	return fmt.Sprintf("---\nkube_clusters: {name: %s, issuer: 'https://%[1]s.test', "+
		"default_id: '/%[1]s/{k8s:ns}/{k8s:sa}', %s}\n", name, access)
}

// objections applies the files in turn, and returns the faults and the names of the blocking warnings of the last.
func objections(w world.ApplyWorld, files ...string) string {
	w.T.Helper()
	last := len(files) - 1
	for _, file := range files[:last] {
		w.Apply(file, &world.ApplyOptions{Untried: true})
	}
	res, err := w.Send(files[last], &world.ApplyOptions{Untried: true}, false)
	if err != nil {
		return fmt.Sprint(err, res.GetFaults())
	}

	var all []string
	for _, c := range res.Changes {
		for _, found := range c.NamedWarnings {
			if found.Blocks {
				all = append(all, found.Name)
			}
		}
	}
	return strings.Join(all, "; ")
}

func TestKubeClusterWarningsInEveryOrder(t *testing.T) {
	keys := fmt.Sprintf("jwks: %q", idptest.New(t).JWKS())
	main, west := clusterFile("main", keys), clusterFile("west", keys)
	twin := strings.Replace(west, "west", "twin", 1)
	watched := clusterFile("west", "kubeconfig: /nowhere, token_review: true")
	joined := clusterFile("west", "kubeconfig: joined, api_server: 'https://127.0.0.1:1', accept: unreachable")
	entry := func(selectors string) string {
		return "---\nentries: {spiffe_id: '@/web', selectors: [k8s:ns:shop" + selectors + "]}\n"
	}
	labels := entry(", k8s:cluster:west, k8s:pod-label:app:web")
	provider := "---\nidentity_providers: {name: ci, issuer: 'https://west.test', accept: any-tenant, " + keys + "}\n"
	const team = "---\nscopes: {name: shop, ids: ['@/main/shop/*'], selectors: [k8s:ns:shop]}\n"

	// The last three fields have a part of the objections, and are empty if there must be none.
	for name, c := range map[string]struct{ cluster, other, clusterLast, otherLast, together string }{
		"only cluster":       {main, entry(""), "", "", ""},
		"second cluster":     {west, main + entry(""), "selectors-widened", "any-cluster", "any-cluster"},
		"joined cluster":     {joined, main + entry(""), "selectors-widened", "any-cluster", "any-cluster"},
		"two new clusters":   {main + west, entry(""), "selectors-widened", "any-cluster", "any-cluster"},
		"entry of a cluster": {main + west, entry(", k8s:cluster:main"), "", "", ""},
		"labels":             {west, labels, "matches-nobody", "without a kubeconfig", "without a kubeconfig"},
		"watched labels":     {watched, labels, "", "", ""},
		"joined labels":      {joined, labels, "", "", ""},
		"provider":           {west, provider, "same-issuer", "same issuer", "same issuer"},
		"joined provider":    {joined, provider, "same-issuer", "same issuer", "same issuer"},
		"unrelated provider": {main, provider, "", "", ""},
		"outside a scope":    {west, team, "scope-defaults", "scope-defaults", "scope-defaults"},
		"joined scope":       {joined, team, "scope-defaults", "scope-defaults", "scope-defaults"},
		"inside a scope":     {main, team, "", "", ""},
		"two names":          {west, twin, "same-issuer", "same-issuer", "same-issuer"},
		"no keys":            {watched, twin, "no keys to tell", "no keys to tell", "no keys to tell"},
	} {
		t.Run(name, func(t *testing.T) {
			try := func(order, want string, files ...string) {
				w := world.NewApplyWorld(t)
				got := objections(w, files...)
				if !strings.Contains(got, want) || (want == "" && got != "") {
					t.Errorf("%s: objections = %q, want %q", order, got, want)
				}
			}
			try("the cluster last", c.clusterLast, c.other, c.cluster)
			try("the cluster first", c.otherLast, c.cluster, c.other)
			try("together", c.together, c.cluster+c.other)
		})
	}
}

func TestFilesAcceptAnEntryForAnyCluster(t *testing.T) {
	w, strict := world.NewApplyWorld(t), &world.ApplyOptions{Strict: true}
	keys := fmt.Sprintf("jwks: %q", idptest.New(t).JWKS())
	file := clusterFile("main", keys) + clusterFile("west", keys) +
		"entries:\n- spiffe_id: '@/web'\n  selectors: k8s:ns:shop\n"

	if res, err := w.Send(file, strict, false); err == nil {
		t.Fatalf("a strict apply answered %v, want a refusal", res)
	}
	w.WantChanges("create create create", file+"  accept: any-cluster\n", strict)

	res, err := w.Send(file, strict, false)
	if err != nil || strings.Contains(res.String(), "any-cluster") {
		t.Errorf("for an unchanged entry, apply answered %v, %v; want no warning", res, err)
	}
}

func TestClusterFromSettingsWarnsInBothOrders(t *testing.T) {
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { log.Close() })
	f := &world.FakeHome{Down: os.ErrDeadlineExceeded}
	w := world.New(t, f.At(), func(c *server.Config) { c.Log = slog.New(slog.NewTextHandler(log, nil)) }).Start(t)
	_, err = w.Admin(t).AddKubeCluster(t.Context(), &adminv1.KubeCluster{
		Name: "west", Issuer: "https://west.test", Audience: "a", Jwks: idptest.New(t).JWKS(), NoDefaultId: true,
	})
	w.State.Must(err)

	early := w.CreateEntry(t, &adminv1.Entry{SpiffeId: world.SecretsTD + "/early", Selectors: []string{"k8s:ns:early"}})
	if len(early.Warnings) > 0 {
		t.Errorf("with one cluster, an entry warns of %q, want nothing", early.Warnings)
	}
	f.Set(func() { f.Down = nil })
	servertest.Eventually(t, "the leader logs that it has left out the earlier entry", func() bool {
		text, _ := os.ReadFile(log.Name())
		return strings.Contains(string(text), "main get no IDs from 1 earlier entry")
	})

	_, err = w.Admin(t).CreateEntry(t.Context(),
		&adminv1.Entry{SpiffeId: world.SecretsTD + "/late", Selectors: []string{"k8s:ns:late"}})
	if !strings.Contains(fmt.Sprint(err), "every Kubernetes cluster (main, west)") {
		t.Errorf("with two clusters, creating an entry gives %v, want a refusal that names both", err)
	}
}

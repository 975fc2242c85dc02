package effects

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/store"
)

func TestEntryCrossesClusters(t *testing.T) {
	const (
		two     = "cluster main; cluster west;"
		web     = "entry e web k8s:ns:a"
		crosses = "in every Kubernetes cluster (main, west)"
	)
	wantWarnings(t, [][3]string{
		{"cluster main", web, ""},
		{two, web, crosses},
		{two, web + ",k8s:node-name:n", crosses},
		{two, "entry e {k8s:ns} k8s:sa:a", crosses},
		{two, "entry e {k8s:cluster}/web k8s:ns:a", ""},
		{two, web + ",k8s:cluster:main", ""},
		{two, web + ",agent:kube-cluster:main", ""},
		{two, web + ",k8s:pod-uid:1", ""},
		{two, "entry e web agent:kind:join_token,unix:uid:7", ""},
		{two + web + ",k8s:cluster:main", web, crosses},
		{two + web, "entry e db k8s:ns:a", crosses},
		{two + web, web + " 1h", "(inherited any-cluster)"},
		{two + web, web + ",k8s:cluster:main", ""},
		{two + web, "-entry e", ""},
	})
}

// wantNotice requires that the check of entries gives one notice with the text, or nothing if the text is empty.
func (w *world) wantNotice(ctx context.Context, text string) {
	w.t.Helper()
	var x checks.Report
	checks.ForScope(ctx, &x, w.ExamineEntries)
	if text == "" && len(x.Findings) == 0 {
		return
	}
	if text == "" || len(x.Findings) != 1 || x.Findings[0].Severity != checks.Notice ||
		!strings.HasSuffix(x.Findings[0].What, text) {
		w.t.Errorf("findings = %v, want the notice %q", x.Findings, text)
	}
}

func TestCheckListsEntriesThatCrossClusters(t *testing.T) {
	w := newWorld(t, store.Level, "cluster main", "entry e shop/web k8s:ns:shop",
		"entry f bank/api k8s:ns:bank,k8s:cluster:main")
	team := func(name string) context.Context {
		return scope.With(t.Context(), scope.Set{{
			Name: name, IDs: []identity.Pattern{pattern(name + "/*")},
			Selectors: []identity.Selector{identity.Selector("k8s:ns:" + name)},
		}})
	}
	const onlyShop = "from 1 entry: e (" + home + "shop/web)"

	w.wantNotice(t.Context(), "")
	w.store("cluster west")
	w.wantNotice(t.Context(), onlyShop)

	for i := range maxCrossing + 20 {
		w.store(fmt.Sprintf("entry lab%d lab k8s:ns:lab%[1]d", i))
	}
	w.wantNotice(t.Context(), "and 21 more")
	w.wantNotice(team("shop"), onlyShop)
	w.wantNotice(team("bank"), "")
}

func TestCheckFindsLabelSelectorsWithoutKubeconfig(t *testing.T) {
	w := newWorld(t, store.Level, "entry e web k8s:cluster:main,k8s:ns:a,k8s:pod-label:app:web", "cluster main")
	w.wantNotice(t.Context(), "registered without a kubeconfig")

	w.store("entry e web k8s:cluster:main,k8s:ns:a")
	w.wantNotice(t.Context(), "")
}

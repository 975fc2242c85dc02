package member

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/member/internal/intentionstatus"
)

func TestCheckReportsUnappliedIntentions(t *testing.T) {
	deny := intentionstatus.Unapplied{Name: "shop/stop", Deny: true, Why: "north is not registered\nFix: rm"}
	read := func(_ context.Context, k *identity.KubeCluster) ([]intentionstatus.Unapplied, int, error) {
		switch k.Name {
		case "main":
			return []intentionstatus.Unapplied{deny}, 1, nil
		case "crowded":
			return slices.Repeat([]intentionstatus.Unapplied{deny}, maxUnapplied), 25, nil
		case "west":
			return nil, 0, errNoKubeconfig
		case "down":
			return nil, 0, errors.New("no answer")
		}
		return nil, 0, nil
	}

	for _, c := range []struct {
		clusters string
		notices  int
		last     string
	}{
		{"quiet", 0, ""},
		{"main quiet", 1, `"shop/stop" is rejected or on hold: "north is not registered\nFix: rm"`},
		{"quiet west down", 1, "in 2 Kubernetes clusters: west, down (no answer)"},
		{"main crowded", maxUnapplied + 1, "further Intention resources are rejected or on hold: 16 in crowded"},
	} {
		var clusters []identity.KubeCluster
		for name := range strings.FieldsSeq(c.clusters) {
			clusters = append(clusters, identity.KubeCluster{Name: name})
		}
		var x checks.Report
		examineUnapplied(t.Context(), &x, clusters, read)

		if len(x.Findings) != c.notices {
			t.Fatalf("%s: got %v, want %d notices", c.clusters, x.Findings, c.notices)
		}
		for i, f := range x.Findings {
			if f.Severity != checks.Notice || (i == c.notices-1 && !strings.HasSuffix(f.What, c.last)) {
				t.Errorf("%s: got %v, want notices, of which the last ends in %q", c.clusters, f, c.last)
			}
		}
	}
}

func TestOwnClusterIsAskedOnlyIfItMayHaveAController(t *testing.T) {
	for name, c := range map[string]struct {
		home config.Kubernetes
		want string
	}{
		"with resources":    {config.Kubernetes{Cluster: "main", StatefulSet: "ca", Resources: true}, "main west"},
		"without resources": {config.Kubernetes{Cluster: "main", StatefulSet: "ca"}, "west"},
		"members on hosts":  {config.Kubernetes{Cluster: "main"}, "main west"},
	} {
		var names []string
		for _, k := range clustersToAsk(&c.home, []identity.KubeCluster{{Name: "main"}, {Name: "west"}}) {
			names = append(names, k.Name)
		}
		if got := strings.Join(names, " "); got != c.want {
			t.Errorf("%s: the check asks %q, want %q", name, got, c.want)
		}
	}
}

func TestSignsOfASeparateController(t *testing.T) {
	admin := func(account identity.Selector) []*identity.Entry {
		return []*identity.Entry{{Selectors: []identity.Selector{"k8s:cluster:west", "k8s:sa:" + account}}}
	}
	for name, c := range map[string]struct {
		admins  []*identity.Entry
		manager string
		want    bool
	}{
		"its admin entry":    {admin("countersign-controller"), "", true},
		"one of its records": {nil, "intention/west/shop/a", true},
		"other admins":       {admin("deployer"), "files", false},
	} {
		if got := hasController(c.admins, slices.Values([]string{c.manager})); got != c.want {
			t.Errorf("%s: hasController = %t, want %t", name, got, c.want)
		}
	}
}

package server

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/protocol/callmeta"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/secret"
	"countersign.io/countersign/server/servertest"
)

// accepting returns the context of a call that accepts these side effects.
func accepting(ctx context.Context, names ...string) context.Context {
	return callmeta.Accept(ctx, callmeta.ByFlag, names...)
}

func TestPinningIsOneAuditedTransaction(t *testing.T) {
	w := newApplyWorld(t)
	register := func(ctx context.Context, name, pinTo string) error {
		return servertest.ErrOf(w.admin(t).AddKubeCluster(ctx, &adminv1.KubeCluster{
			Name: name, Issuer: "https://" + name, Audience: "a", Kubeconfig: "/nowhere/" + name, TokenReview: true,
			NoDefaultId: true, PinEntriesTo: pinTo,
		}))
	}
	create := func(selectors ...string) string {
		return w.createEntry(t, &adminv1.Entry{SpiffeId: secretsTD + "/web", Selectors: selectors}).Id
	}
	w.state.Must(register(t.Context(), "east", ""))
	pods, hosts := create("k8s:ns:shop"), create("agent:kind:kube", "unix:uid:7")

	// An entry that cannot be pinned, because the result exists already, stops the whole change.
	twin := create("k8s:cluster:east", "k8s:ns:shop")
	before := w.state.Counts()
	if err := register(t.Context(), "west", "east"); err == nil || !strings.Contains(err.Error(), "entry "+pods) ||
		w.state.Counts() != before {
		t.Errorf("error = %v, want one that names entry %s, and no change", err, pods)
	}
	w.state.Must(w.state.DeleteEntry(t.Context(), twin))

	w.state.Must(register(t.Context(), "west", "east"))
	west, _ := w.state.KubeCluster("west")
	for id, want := range map[string]identity.Selector{pods: "k8s:cluster:east", hosts: "agent:kube-cluster:east"} {
		if e, _ := w.state.Entry(id); !slices.Contains(e.Selectors, want) || e.Revision != west.Revision {
			t.Errorf("entry = %+v, want %s at the cluster's revision %d", e, want, west.Revision)
		}
	}
	if got := w.audit.Find("admin.update_entry", audit.OK); len(got) != 2 {
		t.Errorf("audit records of updated entries = %v, want 2", got)
	}

	w.state.Must(servertest.ErrOf(w.admin(t).CreateEntry(accepting(t.Context(), "any-cluster"),
		&adminv1.Entry{SpiffeId: secretsTD + "/logs", Selectors: []string{"k8s:ns:logs"}})))
	servertest.Eventually(t, "the audit log says what was accepted", func() bool {
		return slices.ContainsFunc(w.audit.Find("admin.create_entry", audit.OK), func(e audit.Event) bool {
			return slices.Contains(e.Details, audit.Detail{Key: "accepted", Value: "any-cluster"})
		})
	})
}

func TestMembersOwnClusterGainsNoEarlierEntry(t *testing.T) {
	const shop, east = "k8s:ns:shop", "k8s:cluster:east"
	w := newWorld(t, (&fakeHome{}).at())
	_, err := w.state.PutKubeCluster(t.Context(), identity.KubeCluster{
		Name: "east", Issuer: "https://east", Audience: "a", JWKS: idptest.New(t).JWKS(),
	}, false)
	w.state.Must(err)

	const nodes, eastNodes = "agent:kind:kube", "agent:kube-cluster:east"
	full := shop // its pin fails, which must not keep the others from theirs
	for i := identity.MaxSelectors - 1; i > 0; i-- {
		full = fmt.Sprintf("agent:label:l%02d:x %s", i, full)
	}
	entries := []struct{ name, managedBy, selectors, want string }{
		{"by-hand", "", shop, east + " " + shop},
		{"from-a-file", "team", shop, east + " " + shop},
		{"from-a-resource", "clusterstaticentry/east/web", shop, shop},
		{"twins", "", shop, eastNodes + " " + east + " " + shop},
		{"twins", "", east + " " + shop, east + " " + shop},
		{"process-twins", "", nodes, "deleted"},
		{"process-twins", "", nodes + " " + eastNodes, nodes + " " + eastNodes},
		{"no-room", "", full, full},
	}
	for i, e := range entries {
		selectors, err := identity.ParseSelectors(strings.Fields(e.selectors))
		w.state.Must(err)
		w.state.Must(servertest.ErrOf(w.state.CreateEntry(t.Context(), time.Now(), identity.Entry{
			ID: fmt.Sprint("e", i), SPIFFEID: secretsTD + "/" + e.name, Selectors: selectors, ManagedBy: e.managedBy,
		})))
	}

	w.start(t)
	servertest.Eventually(t, "the members' cluster is registered", func() bool {
		_, ok := w.state.KubeCluster("main")
		return ok
	})
	for i, c := range entries {
		got := "deleted"
		if e, ok := w.state.Entry(fmt.Sprint("e", i)); ok {
			got = strings.Trim(fmt.Sprint(e.Selectors), "[]")
		}
		if got != c.want {
			t.Errorf("%s with %s: got %s, want %s", c.name, c.selectors, got, c.want)
		}
	}
}

func TestConcurrentDeniesAddUp(t *testing.T) {
	w := newApplyWorld(t)
	all := []secret.Capability{secret.Read, secret.Write, secret.List, secret.Sign}
	var wg sync.WaitGroup
	for _, c := range all {
		wg.Go(func() {
			_, err := w.local.SetSecretPolicy(t.Context(),
				&adminv1.SecretPolicy{Prefix: "pay/", Id: secretsTD + "/web", Can: []string{string(c)}, Deny: true})
			if err != nil {
				t.Errorf("denying %s: %v", c, err)
			}
		})
	}
	wg.Wait()

	if p, _ := w.state.SecretPolicy("pay/", secretsTD+"/web"); p == nil || !slices.Equal(p.Can, all) {
		t.Errorf("policy = %+v, want a deny of %v", p, all)
	}
}

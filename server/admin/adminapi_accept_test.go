package admin_test

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func TestPinningIsOneAuditedTransaction(t *testing.T) {
	w := world.NewApplyWorld(t)
	register := func(ctx context.Context, name, pinTo string) error {
		return servertest.ErrOf(w.Admin(t).AddKubeCluster(ctx, &adminv1.KubeCluster{
			Name: name, Issuer: "https://" + name, Audience: "a", Kubeconfig: "/nowhere/" + name, TokenReview: true,
			NoDefaultId: true, PinEntriesTo: pinTo,
		}))
	}
	create := func(selectors ...string) string {
		return w.CreateEntry(t, &adminv1.Entry{SpiffeId: world.SecretsTD + "/web", Selectors: selectors}).Id
	}
	w.State.Must(register(t.Context(), "east", ""))
	pods, hosts := create("k8s:ns:shop"), create("agent:kind:kube", "unix:uid:7")

	// An entry that cannot be pinned, because the result exists already, stops the whole change.
	twin := create("k8s:cluster:east", "k8s:ns:shop")
	before := w.State.Counts()
	if err := register(t.Context(), "west", "east"); err == nil || !strings.Contains(err.Error(), "entry "+pods) ||
		w.State.Counts() != before {
		t.Errorf("error = %v, want one that names entry %s, and no change", err, pods)
	}
	w.State.Must(w.State.DeleteEntry(t.Context(), twin))

	w.State.Must(register(t.Context(), "west", "east"))
	west, _ := w.State.KubeCluster("west")
	for id, want := range map[string]identity.Selector{pods: "k8s:cluster:east", hosts: "agent:kube-cluster:east"} {
		if e, _ := w.State.Entry(id); !slices.Contains(e.Selectors, want) || e.Revision != west.Revision {
			t.Errorf("entry = %+v, want %s at the cluster's revision %d", e, want, west.Revision)
		}
	}
	if got := w.Audit.Find("admin.update_entry", audit.OK); len(got) != 2 {
		t.Errorf("audit records of updated entries = %v, want 2", got)
	}

	w.State.Must(servertest.ErrOf(w.Admin(t).CreateEntry(world.Accepting(t.Context(), "any-cluster"),
		&adminv1.Entry{SpiffeId: world.SecretsTD + "/logs", Selectors: []string{"k8s:ns:logs"}})))
	servertest.Eventually(t, "the audit log says what was accepted", func() bool {
		return slices.ContainsFunc(w.Audit.Find("admin.create_entry", audit.OK), func(e audit.Event) bool {
			return slices.Contains(e.Details, audit.Detail{Key: "accepted", Value: "any-cluster"})
		})
	})
}

func TestMembersOwnClusterGainsNoEarlierEntry(t *testing.T) {
	const file = "entries:\n- spiffe_id: '@/web'\n  selectors: k8s:ns:shop\n" +
		"- spiffe_id: '@/node'\n  selectors: [agent:kind:kube, unix:uid:7]\n" +
		"- spiffe_id: '@/in/{k8s:cluster}'\n  selectors: k8s:ns:lab\n"
	for _, earlier := range [][]string{nil, {"east"}, {"east", "west"}} {
		t.Run(fmt.Sprint(earlier), func(t *testing.T) {
			f := &world.FakeHome{Down: os.ErrDeadlineExceeded}
			w, owner := world.NewApplyWorld(t, f.At()), &world.ApplyOptions{Owner: "team"}
			w.WantChanges("create create create", file, owner)
			keys := idptest.New(t).JWKS()
			for _, name := range earlier {
				w.State.Must(servertest.ErrOf(w.State.PutKubeCluster(t.Context(),
					identity.KubeCluster{Name: name, Issuer: "https://" + name, Audience: "a", JWKS: keys}, false)))
			}
			f.Set(func() { f.Down = nil })
			servertest.Eventually(t, "the members' cluster is registered", func() bool {
				_, ok := w.State.KubeCluster("main")
				return ok
			})

			wantID := func(want bool, path, selectors string) {
				t.Helper()
				sel, err := identity.ParseSelectors(strings.Fields(selectors))
				w.State.Must(err)
				ids, _, _ := w.Services.Issuance.Identities(sel, time.Now())
				if slices.Contains(ids, world.SecretsTD+path) != want {
					t.Errorf("%s has the IDs %v, want %s among them: %t", selectors, ids, path, want)
				}
			}
			wantShared := func() {
				t.Helper()
				for _, name := range append([]string{"main"}, earlier...) {
					want := name != "main" || len(earlier) == 0
					wantID(want, "/web", "k8s:ns:shop k8s:sa:a k8s:cluster:"+name)
					wantID(want, "/node", "agent:kind:kube unix:uid:7 agent:kube-cluster:"+name)
					wantID(true, "/in/"+name, "k8s:ns:lab k8s:sa:a k8s:cluster:"+name)
				}
			}
			wantShared()

			// An unchanged file, an edit and a replacement of the cluster all succeed, and open nothing.
			w.WantChanges("", file, owner)
			w.WantChanges("update", strings.Replace(file, "shop\n", "shop\n  hint: a\n", 1), owner)
			main, _ := w.State.KubeCluster("main")
			replacement := api.KubeClusterToWire(main)
			replacement.Replace, replacement.AgentAccounts = true, []string{"a/b"}
			w.State.Must(servertest.ErrOf(w.Admin(t).AddKubeCluster(t.Context(), replacement)))
			wantShared()

			w.State.Must(servertest.ErrOf(w.Admin(t).CreateEntry(world.Accepting(t.Context(), "any-cluster"),
				&adminv1.Entry{SpiffeId: world.SecretsTD + "/later", Selectors: []string{"k8s:ns:later"}})))
			wantID(true, "/later", "k8s:ns:later k8s:sa:a k8s:cluster:main")
			if len(earlier) == 0 {
				return
			}

			// Naming the cluster is no narrowing here, because its pods then lose their default ID and its denies.
			w.WantChanges("create", "intentions:\n- {from: '@/ns/shop/*', to: '@/db', action: deny}\n", owner)
			web := api.EntryToWire(w.State.Match([]identity.Selector{"k8s:ns:shop"})[0])
			web.Selectors = append(web.Selectors, "k8s:cluster:main")
			_, err := w.Admin(t).UpdateEntry(t.Context(), web)
			if !strings.Contains(fmt.Sprint(err), "default-id-lost") {
				t.Errorf("naming the cluster gives %v, want the refusal default-id-lost", err)
			}
			w.State.Must(servertest.ErrOf(w.Admin(t).UpdateEntry(world.Accepting(t.Context(), "default-id-lost"), web)))
			wantID(true, "/web", "k8s:ns:shop k8s:sa:a k8s:cluster:main")
		})
	}
}

func TestPinningReachesEveryPageOfEntries(t *testing.T) {
	w := world.NewApplyWorld(t)
	w.State.Must(registerPinningTo(t, w, "east", ""))
	const count = 1001
	var file strings.Builder
	file.WriteString("entries:\n")
	for i := range count {
		fmt.Fprintf(&file, "- {spiffe_id: '@/web%d', selectors: 'k8s:ns:n%[1]d'}\n", i)
	}
	w.State.Must(servertest.ErrOf(w.Send(file.String(), &world.ApplyOptions{}, false)))

	if err := registerPinningTo(t, w, "west", ""); !strings.Contains(fmt.Sprint(err), "1001 entries") {
		t.Fatalf("a registration without pinning gives %v, want a refusal for all entries", err)
	}
	w.State.Must(registerPinningTo(t, w, "west", "east"))
	for e := range w.State.AllEntries() {
		if e.SharedByClusters() {
			t.Fatalf("entry %s has the selectors %v, want a cluster's among them", e.ID, e.Selectors)
		}
	}
}

func registerPinningTo(t *testing.T, w world.ApplyWorld, name, pinTo string) error {
	return servertest.ErrOf(w.Admin(t).AddKubeCluster(t.Context(), &adminv1.KubeCluster{
		Name: name, Issuer: "https://" + name, Audience: "a", Kubeconfig: "/nowhere/" + name, TokenReview: true,
		NoDefaultId: true, PinEntriesTo: pinTo,
	}))
}

// The earlier cluster was deleted after the members had registered their own, so its entries match nowhere.
func TestExcludedEntryStaysOutOfItsCluster(t *testing.T) {
	w := world.NewApplyWorld(t)
	web := w.CreateEntry(t, &adminv1.Entry{SpiffeId: world.SecretsTD + "/web", Selectors: []string{"k8s:ns:shop"}})
	w.State.Must(servertest.ErrOf(w.State.PutKubeCluster(t.Context(), identity.KubeCluster{
		Name: "main", Issuer: "https://main", Audience: "a", JWKS: idptest.New(t).JWKS(),
		DefaultID: "/ns/{k8s:ns}/sa/{k8s:sa}", EntriesAfter: api.TimeFromWire(web.CreatedAt),
	}, false)))

	t.Run("when a further cluster is registered", func(t *testing.T) {
		for _, pinTo := range []string{"", "main"} {
			text := fmt.Sprint(registerPinningTo(t, w, "west", pinTo))
			offersMain := strings.Contains(text, "--pin-entries-to") || strings.Contains(text, "k8s:cluster:main")
			if !strings.Contains(text, "selectors-widened") || offersMain {
				t.Errorf("pinning to %q gives %s, want a refusal that does not offer the cluster main", pinTo, text)
			}
		}
	})

	t.Run("when it names an agent of that cluster", func(t *testing.T) {
		w.WantChanges("create", "intentions:\n- {from: '@/ns/shop/*', to: '@/db', action: deny}\n",
			&world.ApplyOptions{Owner: "team"})
		agent, err := w.State.PutAgent(t.Context(), identity.Agent{
			ID: world.SecretsTD + "/countersign/agent/kube/main/n", Kind: "kube", AttestedAt: time.Now(),
			KubeCluster: "main", KubeNode: "n", Selectors: []identity.Selector{"agent:kind:kube"},
		})
		w.State.Must(err)
		web.Selectors = append(web.Selectors, "agent:id:"+agent.ID)
		if _, err := w.Admin(t).UpdateEntry(t.Context(), web); !strings.Contains(fmt.Sprint(err), "default-id-lost") {
			t.Errorf("naming the agent gives %v, want the refusal default-id-lost", err)
		}
	})
}

func TestConcurrentDeniesAddUp(t *testing.T) {
	w := world.NewApplyWorld(t)
	all := []secret.Capability{secret.Read, secret.Write, secret.List, secret.Sign}
	var wg sync.WaitGroup
	for _, c := range all {
		wg.Go(func() {
			_, err := w.Local.SetSecretPolicy(t.Context(),
				&adminv1.SecretPolicy{Prefix: "pay/", Id: world.SecretsTD + "/web", Can: []string{
					string(c),
				}, Deny: true})
			if err != nil {
				t.Errorf("denying %s: %v", c, err)
			}
		})
	}
	wg.Wait()

	if p, _ := w.State.SecretPolicy("pay/", world.SecretsTD+"/web"); p == nil || !slices.Equal(p.Can, all) {
		t.Errorf("policy = %+v, want a deny of %v", p, all)
	}
}

func TestOwnerDoesNotLiftADenyThatWasAddedByHand(t *testing.T) {
	w, owner := world.NewApplyWorld(t), world.Pruning()
	file := func(can string) string {
		return "secret_policies: {prefix: pay/, id: '@/web', deny: true, can: [" + can + "]}"
	}
	deny := func(can string) string {
		res, err := w.Local.SetSecretPolicy(t.Context(),
			&adminv1.SecretPolicy{Prefix: "pay/", Id: world.SecretsTD + "/web", Can: []string{can}, Deny: true})
		w.State.Must(err)
		return strings.Join(res.Warnings, "\n")
	}
	w.WantChanges("create", file("read"), owner)
	deny("read")
	w.WantChanges("", file("read"), owner)

	if got := deny("write"); !strings.Contains(got, "no longer managed by git") {
		t.Errorf("the warnings are %q, want one about the owner", got)
	}
	res, err := w.Send(file("read"), owner, false)
	if err != nil || !strings.Contains(fmt.Sprint(res), "this secret policy is skipped") {
		t.Fatalf("the unchanged file gives %v, %v; want its policy to be skipped", res, err)
	}
	if p, _ := w.State.SecretPolicy("pay/", world.SecretsTD+"/web"); p == nil || !slices.Contains(p.Can, secret.Write) {
		t.Fatalf("policy = %+v, want the deny of write to stay", p)
	}
	w.WantChanges("create", "secret_policies: {prefix: lab/, id: '@/web', deny: true}", owner) // and no deletion

	// Once the file has the capability, the policy is the owner's again, who may shorten it.
	w.WantChanges("delete update", file("read, write"), owner)
	w.WantChanges("update", file("read"), owner)
}

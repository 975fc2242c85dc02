package admin_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

const (
	billingEntry = "entries: {spiffe_id: '@/billing/api', selectors: [k8s:ns:shop, k8s:sa:bill]}\n"
	narrowShop   = "scopes:\n- {name: shop, ids: '@/ns/shop/*', selectors: k8s:ns:shop}\n"
	widenPayroll = "- {name: payroll, ids: ['@/ns/payroll/*', '@/billing/*'], selectors: k8s:ns:payroll}\n"
)

// newBillingWorld gives shop the IDs below /billing, and an entry for one.
func newBillingWorld(t *testing.T) (w *world.ScopeWorld, entry *adminv1.Entry) {
	w = world.NewScopeWorld(t)
	w.OK(w.Local.DeleteSecretPolicy(t.Context(), world.SecretPolicy("shop/ /uid/* read")))
	s := world.TeamScope("shop")
	s.Ids = append(s.Ids, world.SecretsTD+"/billing/*")
	w.OK(w.Scopes.UpdateScope(t.Context(), s))
	return w, w.CreateEntry(t, &adminv1.Entry{
		SpiffeId: world.SecretsTD + "/billing/api", Selectors: []string{"k8s:ns:shop", "k8s:sa:bill"}, ManagedBy: "git",
	})
}

func stranded(w *world.ScopeWorld, conn *grpc.ClientConn) (got []string) {
	w.T.Helper()
	res, err := adminv1.NewCheckupClient(conn).Examine(w.T.Context(), &adminv1.ExamineRequest{})
	w.OK(res, err)
	for _, f := range res.Findings {
		if f.Check == "scopes" {
			got = append(got, f.Where)
		}
	}
	slices.Sort(got)
	return got
}

func wantStranded(w *world.ScopeWorld, conn *grpc.ClientConn, want ...string) {
	w.T.Helper()
	if got := stranded(w, conn); !slices.Equal(got, want) {
		w.T.Errorf("stranded = %q, want %q", got, want)
	}
}

func TestStrandedRecordsAreNamedUntilGone(t *testing.T) {
	w, e := newBillingWorld(t)
	shop, payroll := w.AsScoped("operator@shop"), w.AsScoped("operator@payroll")
	w.OK(w.ApplyAs(shop, "intentions: {id: r, from: '@/a', to: '@/billing/api', action: allow}\n"+
		"secret_policies: {prefix: shop/, id: '@/a', can: read}\n"+
		"acme_accounts: {name: a, spiffe_id: '@/ns/shop/a', dns_names: a.shop.example.org}", &world.ApplyOptions{}))
	wantStranded(w, w.Root)
	all := []string{"ACME account a", "entry " + e.Id, "intention r", "secret policy shop/ " + world.SecretsTD + "/a"}
	said, err := w.ApplyAs(w.Root, narrowShop, &world.ApplyOptions{Strict: true})
	servertest.WantCode(t, err, codes.FailedPrecondition)
	updated, err := w.Scopes.UpdateScope(t.Context(),
		&adminv1.Scope{Name: "shop", Ids: world.TeamScope("shop").Ids, Selectors: world.TeamScope("shop").Selectors})
	w.OK(updated, err)
	for _, name := range append(all, "stay in effect") {
		if !strings.Contains(said, name) || !strings.Contains(fmt.Sprint(updated.Warnings), name) {
			t.Errorf("apply says %s, and the update %q; want %q in both", said, updated.Warnings, name)
		}
	}
	wantStranded(w, w.Root, all...)
	wantStranded(w, shop, all...)
	wantStranded(w, payroll)

	w.OK(w.ApplyAs(shop, billingEntry, world.Pruning()))
	w.OK(w.Scopes.UpdateScope(t.Context(), world.TeamScope("shop")))
	wantStranded(w, w.Root, "entry "+e.Id, "intention r")
	w.OK(w.ApplyAs(shop, "entries: {spiffe_id: '@/ns/shop/web', selectors: k8s:ns:shop}", world.Pruning()))
	wantStranded(w, w.Root, "intention r")

	deleted, err := w.Scopes.DeleteScope(t.Context(), &adminv1.ScopeRequest{Name: "shop"})
	if !strings.Contains(fmt.Sprint(deleted), "/ns/shop/web") {
		t.Errorf("deleting the scope: %v, %v; want its entry named", deleted, err)
	}
}

func TestDeletedScopeLeavesItsRecordsNamed(t *testing.T) {
	w, e := newBillingWorld(t)
	for _, name := range []string{"shop", "payroll"} {
		w.OK(w.Scopes.DeleteScope(t.Context(), &adminv1.ScopeRequest{Name: name}))
		wantStranded(w, w.Root, "entry "+e.Id)
	}
	w.OK(w.Scopes.CreateScope(t.Context(), world.TeamScope("shop"))) // without /billing
	wantStranded(w, w.Root, "entry "+e.Id)
	w.OK(w.Scopes.DeleteScope(t.Context(), &adminv1.ScopeRequest{Name: "shop"}))
	wantStranded(w, w.Root, "entry "+e.Id)
	w.OK(adminv1.NewAdminClient(w.Root).DeleteEntry(t.Context(), &adminv1.NameRequest{Name: e.Id}))
	wantStranded(w, w.Root)
}

func TestEveryEditThatStrandsWarns(t *testing.T) {
	const (
		entry   = "entries: {spiffe_id: '@/ns/shop/a', selectors: [k8s:cluster:main, k8s:ns:shop, k8s:sa:a]"
		rule    = "intentions: {id: r, from: '@/a', action: allow, to: "
		policy  = "secret_policies: {prefix: shop/a, id: '@/a', can: read"
		account = "acme_accounts: {name: a, spiffe_id: '@/ns/shop/a', dns_names: "
	)
	for name, c := range map[string]struct{ before, after string }{
		"a DNS name":        {entry + "}", entry + ", dns_names: a.example.com}"},
		"an admin role":     {entry + "}", entry + ", admin_role: reader}"},
		"a destination":     {rule + "'@/ns/shop/a'}", rule + "'@/b'}"},
		"a guard":           {policy + "}", policy + ", guarded: true}"},
		"an account's name": {account + "a.shop.example.org}", account + "a.example.com}"},
	} {
		t.Run(name, func(t *testing.T) {
			w := world.NewScopeWorld(t)
			said, err := w.ApplyAs(w.Root, c.before, world.Pruning())
			if err != nil || strings.Contains(said, "scope-strands") {
				t.Fatalf("the creation says %s, %v; want no warning of stranding", said, err)
			}
			said, err = w.ApplyAs(w.Root, c.after, world.Pruning())
			if err != nil || !strings.Contains(said, "scope-strands") {
				t.Errorf("the edit says %s, %v; want scope-strands", said, err)
			}
			listed := stranded(w, w.Root)
			if len(listed) != 1 || !strings.Contains(said, listed[0]) {
				t.Errorf("check lists %q, want the record of the warning: %s", listed, said)
			}
			wantStranded(w, w.AsScoped("operator@shop"), listed...)
			wantStranded(w, w.AsScoped("operator@payroll"))
			w.OK(w.ApplyAs(w.Root, c.before, world.Pruning(), "guard-removed"))
			wantStranded(w, w.Root)

			// An operator who means it creates the record anew.
			w.OK(w.ApplyAs(w.Root, c.after, world.Pruning()))
			wantStranded(w, w.Root, listed...)
			w.OK(w.ApplyAs(w.Root, "scopes: {name: mail, secrets: mail/}", world.Pruning(), "guard-removed"))
			w.OK(w.ApplyAs(w.Root, c.after, &world.ApplyOptions{}))
			wantStranded(w, w.Root)
		})
	}
}

// A single call takes another way than apply, and a call about a managed record is not judged otherwise.
func TestUpdateThatStrandsIsListed(t *testing.T) {
	for _, owner := range []string{"", "git"} {
		w := world.NewScopeWorld(t)
		admin := adminv1.NewAdminClient(w.Root)
		e := w.CreateEntry(t, &adminv1.Entry{
			SpiffeId: world.SecretsTD + "/ns/shop/a", Selectors: []string{"k8s:ns:shop", "k8s:sa:a"}, ManagedBy: owner,
		})
		e.Selectors = []string{"k8s:ns:other", "k8s:sa:a"}
		e, err := admin.UpdateEntry(t.Context(), e)
		w.OK(e, err)
		wantStranded(w, w.Root, "entry "+e.Id)
		e.SpiffeId = world.SecretsTD + "/other"
		w.OK(admin.UpdateEntry(t.Context(), e))
		wantStranded(w, w.Root, "entry "+e.Id)
		w.OK(admin.DeleteEntry(t.Context(), &adminv1.NameRequest{Name: e.Id}))
		wantStranded(w, w.Root)
	}
}

func TestEntryStrandedOntoATeamsWorkloadsIsWithdrawn(t *testing.T) {
	w := world.NewScopeWorld(t)
	root, shop := adminv1.NewAdminClient(w.Root), adminv1.NewAdminClient(w.AsScoped("operator@shop"))
	selectors := []string{"k8s:cluster:bare", "k8s:ns:shop", "k8s:sa:a"}
	moved := w.CreateEntry(t, &adminv1.Entry{
		SpiffeId: world.SecretsTD + "/ns/payroll/a", Selectors: []string{"k8s:ns:payroll", "k8s:sa:a"},
	})
	moved.SpiffeId, moved.Selectors = world.SecretsTD+"/outside/moved", selectors
	w.OK(root.UpdateEntry(t.Context(), moved))
	wantStranded(w, w.Root, "entry "+moved.Id)
	w.OK(shop.DeleteEntry(t.Context(), &adminv1.NameRequest{Name: moved.Id}))

	made := w.CreateEntry(t, &adminv1.Entry{SpiffeId: world.SecretsTD + "/outside/made", Selectors: selectors})
	_, err := shop.DeleteEntry(t.Context(), &adminv1.NameRequest{Name: made.Id})
	w.WantDenied(err, "outside")
}

func TestScopeAndRecordChangeTogether(t *testing.T) {
	const rule = "intentions: {id: r, from: '@/a', action: allow, to: '@/%s'}\n"
	w, e := newBillingWorld(t)
	w.OK(w.ApplyAs(w.Root, fmt.Sprintf(rule, "billing/api"), &world.ApplyOptions{}))
	said, err := w.ApplyAs(w.Root, fmt.Sprintf(rule, "outside")+narrowShop, &world.ApplyOptions{})
	if err != nil || !strings.Contains(said, "any more: intention r") {
		t.Errorf("apply says %s, %v; want the intention named as stranded", said, err)
	}
	wantStranded(w, w.Root, "entry "+e.Id, "intention r")
}

func TestDefaultIDThatStrandsWarns(t *testing.T) {
	w := world.NewScopeWorld(t)
	cluster := fmt.Sprintf("kube_clusters: {name: edge, issuer: https://edge.example.org, jwks: %q, default_id: ",
		idptest.New(t).JWKS())
	w.OK(w.ApplyAs(w.Root, cluster+"none}", &world.ApplyOptions{}))
	e := w.CreateEntry(t, &adminv1.Entry{
		SpiffeId: world.SecretsTD + "/ns/shop/a", Selectors: []string{"k8s:cluster:edge", "k8s:ns:shop"},
	})
	for _, c := range []struct {
		defaultID string
		strands   bool
	}{{"/ns/{k8s:ns}/edge/{k8s:sa}", false}, {"/edge/{k8s:ns}", true}, {"/other/{k8s:ns}", false}} {
		said, err := w.ApplyAs(w.Root, cluster+"'"+c.defaultID+"'}", &world.ApplyOptions{})
		w.OK(said, err)
		if got := strings.Contains(said, "scope-strands") && strings.Contains(said, e.Id); got != c.strands {
			t.Errorf("%s: names the entry as stranded = %t, want %t: %s", c.defaultID, got, c.strands, said)
		}
	}
	wantStranded(w, w.Root, "entry "+e.Id)
}

func TestStrandedEntryIsWithdrawn(t *testing.T) {
	const (
		denial   = "secret_policies: {prefix: x/, id: '@/billing/*', can: read, deny: true}"
		denyRule = "intentions: {from: '@/billing/api', to: '@/x', action: deny}"
		allows   = "secret_policies: {prefix: x/, id: '@/ns/shop/*', can: read}"
		guard    = "secret_policies: {prefix: x/, id: '@/billing/api', can: read, guarded: true}"
	)
	narrow := func(e *adminv1.Entry) { e.Selectors = append(e.Selectors, "k8s:pod-name:a") }
	for name, c := range map[string]struct {
		team, beside string
		edit         func(*adminv1.Entry) // nil: delete it
		refusal      string
	}{
		"the old team deletes": {"shop", allows, nil, ""},
		"the new team deletes": {"payroll", "", nil, ""},
		"the old team narrows": {"shop", "", narrow, ""},
		"it renames": {"shop", "", func(e *adminv1.Entry) {
			e.SpiffeId = world.SecretsTD + "/ns/shop/a"
		}, ""},
		"it widens":              {"shop", "", func(e *adminv1.Entry) { e.Selectors = e.Selectors[:1] }, "outside"},
		"it takes another ID":    {"shop", "", func(e *adminv1.Entry) { e.SpiffeId += "2" }, "outside"},
		"it adds a name":         {"shop", "", func(e *adminv1.Entry) { e.DnsNames = []string{"a.b"} }, "outside"},
		"the new team narrows":   {"payroll", "", narrow, "outside"},
		"a denial would end":     {"shop", denial, nil, "gain access"},
		"also by narrowing":      {"shop", denial, narrow, "gain access"},
		"a deny rule would end":  {"shop", denyRule, nil, "gain access"},
		"the default reads more": {"payroll", allows, nil, "gain access"},
		"the ID is guarded":      {"payroll", guard, nil, "security"},
	} {
		t.Run(name, func(t *testing.T) {
			w, e := newBillingWorld(t)
			w.OK(w.ApplyAs(w.Root, narrowShop+widenPayroll+c.beside, &world.ApplyOptions{}))
			conn := w.AsScoped(identity.AdminOperator.In(c.team))
			wantStranded(w, conn, "entry "+e.Id)
			admin := adminv1.NewAdminClient(conn)
			e, err := admin.GetEntry(t.Context(), &adminv1.NameRequest{Name: e.Id})
			w.OK(e, err)
			if c.edit == nil {
				_, err = admin.DeleteEntry(t.Context(), &adminv1.NameRequest{Name: e.Id})
			} else {
				c.edit(e)
				_, err = admin.UpdateEntry(t.Context(), e)
			}
			if c.refusal == "" {
				w.OK(nil, err)
			} else {
				w.WantDenied(err, c.refusal)
			}
		})
	}
}

// The workload has no default ID and no other entry, so only the team can give it the next ID.
func TestTeamCannotReplaceDeniedID(t *testing.T) {
	w, _ := newBillingWorld(t)
	e := w.CreateEntry(t, &adminv1.Entry{
		SpiffeId:  world.SecretsTD + "/billing/job",
		Selectors: []string{"k8s:cluster:bare", "k8s:ns:shop", "k8s:sa:job"},
	})
	const denial = "intentions: {id: r, from: '@/billing/job', to: '@/x', action: deny}"
	w.OK(w.ApplyAs(w.Root, narrowShop+denial, &world.ApplyOptions{}))
	admin := adminv1.NewAdminClient(w.AsScoped("operator@shop"))
	e.SpiffeId = world.SecretsTD + "/ns/shop/job"
	_, err := admin.UpdateEntry(t.Context(), e)
	w.WantDenied(err, "gain access")
	_, err = admin.DeleteEntry(t.Context(), &adminv1.NameRequest{Name: e.Id})
	w.WantDenied(err, "gain access")

	w.OK(w.ApplyAs(w.Root, strings.Replace(denial, "deny", "allow", 1), &world.ApplyOptions{}, "deny-lifted"))
	w.OK(admin.UpdateEntry(t.Context(), e))
}

func TestTeamCannotReplaceBlockedID(t *testing.T) {
	w, e := newBillingWorld(t)
	w.OK(w.ApplyAs(w.Root, narrowShop+widenPayroll, &world.ApplyOptions{}))
	admin := adminv1.NewAdminClient(w.AsScoped("operator@payroll"))
	w.OK(nil, w.Revoke(w.Root, world.Blocking("/billing/other", time.Hour)))
	w.OK(nil, w.Revoke(w.Root, world.Blocking("/billing/api", time.Hour)))
	_, err := admin.DeleteEntry(t.Context(), &adminv1.NameRequest{Name: e.Id})
	w.WantDenied(err, "is blocked")

	w.OK(nil, w.Revoke(w.Root, world.Blocking("/billing/api", 0)))
	w.OK(admin.DeleteEntry(t.Context(), &adminv1.NameRequest{Name: e.Id}))
}

func TestEditThatStrandsWarns(t *testing.T) {
	w := world.NewScopeWorld(t)
	for _, file := range []string{
		"entries: {spiffe_id: '@/ns/shop/a', selectors: k8s:ns:shop, dns_names: %s.example.org}",
		"intentions: {id: r, from: '@/a', to: '@/ns/%s', action: allow}",
	} {
		names := []string{"a.shop", "b.shop", "outside", "further"}
		if strings.HasPrefix(file, "intentions") {
			names = []string{"shop/a", "payroll/a", "outside", "further"}
		}
		for _, name := range names {
			said, err := w.ApplyAs(w.Root, fmt.Sprintf(file, name), &world.ApplyOptions{})
			w.OK(said, err)
			if got, want := strings.Contains(said, "stay in effect"), name == "outside"; got != want {
				t.Errorf("%s: warns of stranding = %t, want %t: %s", name, got, want, said)
			}
		}
	}
}

func TestPlatformEntryIsNotStranded(t *testing.T) {
	w := world.NewScopeWorld(t)
	e := w.CreateEntry(t, &adminv1.Entry{SpiffeId: world.SecretsTD + "/monitoring", Selectors: []string{"k8s:ns:shop"}})
	wantStranded(w, w.Root)
	_, err := adminv1.NewAdminClient(w.AsScoped("operator@shop")).DeleteEntry(t.Context(),
		&adminv1.NameRequest{Name: e.Id})
	w.WantDenied(err, "outside")
}

func TestPruneCoversOneScope(t *testing.T) {
	w := world.NewScopeWorld(t)
	w.Bind("shop", "operator@shop")
	w.Bind("payroll", "operator@payroll")
	both := w.DialAdmin(t, w.MustLogIn(world.Claims{"groups": []string{"shop", "payroll"}}))
	const ours = "intentions: {id: ours, from: '@/a', to: '@/ns/shop/a', action: allow}"
	const theirs = "intentions: {id: theirs, from: '@/a', to: '@/ns/payroll/a', action: allow}"
	w.OK(w.ApplyAs(both, theirs, world.Pruning()))
	for _, c := range []struct {
		conn               *grpc.ClientConn
		file, owner, fault string
	}{
		{both, ours, "git", "--scope"}, {both, ours, "git@shop", ""}, {w.Root, ours, "git@shop", ""},
		{both, ours, "git@payroll", "outside"}, {both, ours, "git@mail", "limited to"},
		{w.Root, ours, "git@mail", "scope list"}, {both, ours, "git@", "empty"}, {both, ours, "@shop", "need --owner"},
	} {
		said, err := w.ApplyAs(c.conn, c.file, &world.ApplyOptions{Owner: c.owner, Prune: true})
		if (err == nil) != (c.fault == "") || !strings.Contains(fmt.Sprint(said, err), c.fault) {
			t.Errorf("%s: %s, %v; want the fault %q", c.owner, said, err, c.fault)
		}
		if _, ok := w.State.Intention("theirs"); !ok {
			t.Fatalf("%s has pruned the other team's rule", c.owner)
		}
	}
}

func TestClusterWidePruneWarnsOfOtherScopes(t *testing.T) {
	const (
		ours    = "- {id: ours, from: '@/a', to: '@/ns/shop/a', action: allow}\n"
		oursToo = "- {id: ours2, from: '@/b', to: '@/ns/shop/a', action: allow}\n"
		theirs  = "- {id: theirs, from: '@/a', to: '@/ns/payroll/a', action: allow}\n"
		nobodys = "- {id: nobodys, from: '@/a', to: '@/b', action: allow}\n"
	)
	accepting := strings.Replace(ours, "}", ", accept: prune-crosses-scopes}", 1)
	w := world.NewScopeWorld(t)
	for name, c := range map[string]struct {
		files, dropped, owner string
		refused               bool
	}{
		"one team's files":     {ours, theirs, "git", true},
		"with --scope":         {ours, theirs + oursToo, "git@shop", false},
		"accepted":             {accepting, theirs, "git", false},
		"the team's own":       {ours, oursToo, "git", false},
		"a record in no scope": {ours, nobodys, "git", false},
		"a whole installation": {ours + nobodys, theirs, "git", false},
		"two teams' files":     {ours + theirs, oursToo, "git", false},
	} {
		w.OK(w.ApplyAs(w.Root, "intentions:\n"+c.files+c.dropped, world.Pruning()))
		said, err := w.ApplyAs(w.Root, "intentions:\n"+c.files,
			&world.ApplyOptions{Owner: c.owner, Prune: true, Strict: true})
		if (err != nil) != c.refused || strings.Contains(said, "add --scope shop") != c.refused {
			t.Errorf("%s: got %s, %v; want a refusal with the warning: %t", name, said, err, c.refused)
		}
	}
}

func TestTeamGetsItsEntriesBackAfterASecondCluster(t *testing.T) {
	entry := func(selectors string) string {
		return "entries: {spiffe_id: '@/ns/shop/web', selectors: [k8s:ns:shop, " + selectors + "]}"
	}
	wide, narrow := entry("k8s:sa:web"), entry("k8s:sa:web, k8s:cluster:"+world.Cluster)
	remedy := "`countersign scope update shop --selector k8s:ns:shop --selector k8s:cluster:" + world.Cluster + "`"
	w := world.NewScopeWorld(t)
	shop := w.AsScoped("operator@shop")
	wantRefusal := func(file, text string) {
		t.Helper()
		if said, err := w.ApplyAs(shop, file, world.Pruning()); err == nil || !strings.Contains(said, text) {
			t.Errorf("got %s, %v; want a refusal with %q", said, err, text)
		}
	}
	w.OK(w.ApplyAs(shop, wide, world.Pruning()))
	w.OK(w.ApplyAs(shop, "intentions: {from: '@/ns/shop/sa/web', to: '@/ns/shop/db', action: allow}",
		&world.ApplyOptions{}))
	said, err := w.ApplyAs(w.Root, fmt.Sprintf("kube_clusters: {name: edge, issuer: https://edge.example.org, "+
		"jwks: %q, default_id: '/edge/{k8s:ns}/{k8s:sa}'}", idptest.New(t).JWKS()), &world.ApplyOptions{},
		"selectors-widened")
	if err != nil || !strings.Contains(said, remedy) {
		t.Fatalf("adding the cluster says %s, %v; want the remedy %s", said, err, remedy)
	}
	wantRefusal(narrow, remedy)
	wantRefusal(entry("k8s:sa:other"), remedy)

	s := world.TeamScope("shop")
	s.Selectors = append(s.Selectors, "k8s:cluster:"+world.Cluster)
	w.OK(w.Scopes.UpdateScope(t.Context(), s))
	wantRefusal(entry("k8s:sa:web, k8s:cluster:edge"), "outside")
	const rule = "intentions: {id: r, to: '@/x', action: allow, from: "
	w.OK(w.ApplyAs(w.Root, rule+"'@/edge/*'}", &world.ApplyOptions{}))
	wantRefusal(narrow, "has more access")
	w.OK(w.ApplyAs(w.Root, rule+"'@/y'}", &world.ApplyOptions{}))

	w.OK(w.ApplyAs(shop, narrow, world.Pruning()))
	wantStranded(w, w.Root)
}

func TestScopedAuditHasDeletions(t *testing.T) {
	w := world.NewRevocationWorld(t)
	w.OK(w.ApplyAs(w.Root, "entries:\n- {spiffe_id: '@/ns/{k8s:ns}/a', selectors: k8s:ns:shop}\n"+
		"- {spiffe_id: '@/ns/{k8s:ns}/a', selectors: k8s:ns:payroll}\n"+
		"intentions:\n- {from: '@/a', to: '@/ns/*', action: allow}\n- {from: '@/ns/*', to: '@/b', action: allow}\n"+
		"secret_policies:\n- {prefix: /, id: '@/a', can: read}\n- {prefix: payroll/, id: '@/ns/*', can: read}\n"+
		"role_bindings: {name: a, provider: company, group: a, role: reader, scope: shop}", world.Pruning()))
	w.OK(w.ApplyAs(w.Root, "scopes: {name: mail, secrets: mail/}", world.Pruning()))
	res, err := adminv1.NewInsightClient(w.AsScoped("reader@shop")).ListEvents(t.Context(),
		&adminv1.ListEventsRequest{Outcome: "ok"})
	w.OK(res, err)
	seen := map[string]int{}
	for _, e := range res.Events {
		if !slices.Contains(e.Subjects, "shop/") { // the world begins with that policy
			seen[e.Action]++
		}
	}
	for _, action := range strings.Fields(`create_entry delete_entry create_intention delete_intention
		set_secret_policy delete_secret_policy put_role_binding delete_role_binding`) {
		if n := seen["admin."+action]; n != 1 {
			t.Errorf("the team sees %s %d times, want once", action, n)
		}
	}
}

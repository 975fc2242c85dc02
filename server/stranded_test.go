package server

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
)

const (
	billingEntry = "entries: {spiffe_id: '@/billing/api', selectors: [k8s:ns:shop, k8s:sa:bill]}\n"
	narrowShop   = "scopes:\n- {name: shop, ids: '@/ns/shop/*', selectors: k8s:ns:shop}\n"
	widenPayroll = "- {name: payroll, ids: ['@/ns/payroll/*', '@/billing/*'], selectors: k8s:ns:payroll}\n"
)

func (w *scopeWorld) applyAs(conn *grpc.ClientConn, file string, o *applyOptions,
	accept ...string) (answer string, _ error) {
	res, err := applyWorld{w.secretsWorld, conn}.send(file, o, false, accept...)
	return fmt.Sprint(res), err
}

// newBillingWorld gives shop the IDs below /billing, and an entry for one.
func newBillingWorld(t *testing.T) (w *scopeWorld, entry *adminv1.Entry) {
	w = newScopeWorld(t)
	w.ok(w.local.DeleteSecretPolicy(t.Context(), secretPolicy("shop/ /uid/* read")))
	s := teamScope("shop")
	s.Ids = append(s.Ids, secretsTD+"/billing/*")
	w.ok(w.scopes.UpdateScope(t.Context(), s))
	return w, w.createEntry(t, &adminv1.Entry{
		SpiffeId: secretsTD + "/billing/api", Selectors: []string{"k8s:ns:shop", "k8s:sa:bill"}, ManagedBy: "git",
	})
}

func (w *scopeWorld) stranded(conn *grpc.ClientConn) (got []string) {
	w.t.Helper()
	res, err := adminv1.NewCheckupClient(conn).Examine(w.t.Context(), &adminv1.ExamineRequest{})
	w.ok(res, err)
	for _, f := range res.Findings {
		if f.Check == "scopes" {
			got = append(got, f.Where)
		}
	}
	slices.Sort(got)
	return got
}

func (w *scopeWorld) wantStranded(conn *grpc.ClientConn, want ...string) {
	w.t.Helper()
	if got := w.stranded(conn); !slices.Equal(got, want) {
		w.t.Errorf("stranded = %q, want %q", got, want)
	}
}

func TestStrandedRecordsAreNamedUntilGone(t *testing.T) {
	w, e := newBillingWorld(t)
	shop, payroll := w.asScoped("operator@shop"), w.asScoped("operator@payroll")
	w.ok(w.applyAs(shop, "intentions: {id: r, from: '@/a', to: '@/billing/api', action: allow}\n"+
		"secret_policies: {prefix: shop/, id: '@/a', can: read}\n"+
		"acme_accounts: {name: a, spiffe_id: '@/ns/shop/a', dns_names: a.shop.example.org}", &applyOptions{}))
	w.wantStranded(w.root)
	all := []string{"ACME account a", "entry " + e.Id, "intention r", "secret policy shop/ " + secretsTD + "/a"}
	said, err := w.applyAs(w.root, narrowShop, &applyOptions{Strict: true})
	servertest.WantCode(t, err, codes.FailedPrecondition)
	updated, err := w.scopes.UpdateScope(t.Context(),
		&adminv1.Scope{Name: "shop", Ids: teamScope("shop").Ids, Selectors: teamScope("shop").Selectors})
	w.ok(updated, err)
	for _, name := range append(all, "stay in effect") {
		if !strings.Contains(said, name) || !strings.Contains(fmt.Sprint(updated.Warnings), name) {
			t.Errorf("apply says %s, and the update %q; want %q in both", said, updated.Warnings, name)
		}
	}
	w.wantStranded(w.root, all...)
	w.wantStranded(shop, all...)
	w.wantStranded(payroll)

	w.ok(w.applyAs(shop, billingEntry, pruning()))
	w.ok(w.scopes.UpdateScope(t.Context(), teamScope("shop")))
	w.wantStranded(w.root, "entry "+e.Id, "intention r")
	w.ok(w.applyAs(shop, "entries: {spiffe_id: '@/ns/shop/web', selectors: k8s:ns:shop}", pruning()))
	w.wantStranded(w.root, "intention r")

	deleted, err := w.scopes.DeleteScope(t.Context(), &adminv1.ScopeRequest{Name: "shop"})
	if !strings.Contains(fmt.Sprint(deleted), "/ns/shop/web") {
		t.Errorf("deleting the scope: %v, %v; want its entry named", deleted, err)
	}
}

func TestDeletedScopeLeavesItsRecordsNamed(t *testing.T) {
	w, e := newBillingWorld(t)
	for _, name := range []string{"shop", "payroll"} {
		w.ok(w.scopes.DeleteScope(t.Context(), &adminv1.ScopeRequest{Name: name}))
		w.wantStranded(w.root, "entry "+e.Id)
	}
	w.ok(w.scopes.CreateScope(t.Context(), teamScope("shop"))) // without /billing
	w.wantStranded(w.root, "entry "+e.Id)
	w.ok(w.scopes.DeleteScope(t.Context(), &adminv1.ScopeRequest{Name: "shop"}))
	w.wantStranded(w.root, "entry "+e.Id)
	w.ok(adminv1.NewAdminClient(w.root).DeleteEntry(t.Context(), &adminv1.NameRequest{Name: e.Id}))
	w.wantStranded(w.root)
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
			w := newScopeWorld(t)
			said, err := w.applyAs(w.root, c.before, pruning())
			if err != nil || strings.Contains(said, "scope-strands") {
				t.Fatalf("the creation says %s, %v; want no warning of stranding", said, err)
			}
			said, err = w.applyAs(w.root, c.after, pruning())
			if err != nil || !strings.Contains(said, "scope-strands") {
				t.Errorf("the edit says %s, %v; want scope-strands", said, err)
			}
			listed := w.stranded(w.root)
			if len(listed) != 1 || !strings.Contains(said, listed[0]) {
				t.Errorf("check lists %q, want the record of the warning: %s", listed, said)
			}
			w.wantStranded(w.asScoped("operator@shop"), listed...)
			w.wantStranded(w.asScoped("operator@payroll"))
			w.ok(w.applyAs(w.root, c.before, pruning(), "guard-removed"))
			w.wantStranded(w.root)

			// An operator who means it creates the record anew.
			w.ok(w.applyAs(w.root, c.after, pruning()))
			w.wantStranded(w.root, listed...)
			w.ok(w.applyAs(w.root, "scopes: {name: mail, secrets: mail/}", pruning(), "guard-removed"))
			w.ok(w.applyAs(w.root, c.after, &applyOptions{}))
			w.wantStranded(w.root)
		})
	}
}

// A single call takes another way than apply, and a call about a managed record is not judged otherwise.
func TestUpdateThatStrandsIsListed(t *testing.T) {
	for _, owner := range []string{"", "git"} {
		w := newScopeWorld(t)
		admin := adminv1.NewAdminClient(w.root)
		e := w.createEntry(t, &adminv1.Entry{
			SpiffeId: secretsTD + "/ns/shop/a", Selectors: []string{"k8s:ns:shop", "k8s:sa:a"}, ManagedBy: owner,
		})
		e.Selectors = []string{"k8s:ns:other", "k8s:sa:a"}
		e, err := admin.UpdateEntry(t.Context(), e)
		w.ok(e, err)
		w.wantStranded(w.root, "entry "+e.Id)
		e.SpiffeId = secretsTD + "/other"
		w.ok(admin.UpdateEntry(t.Context(), e))
		w.wantStranded(w.root, "entry "+e.Id)
		w.ok(admin.DeleteEntry(t.Context(), &adminv1.NameRequest{Name: e.Id}))
		w.wantStranded(w.root)
	}
}

func TestEntryStrandedOntoATeamsWorkloadsIsWithdrawn(t *testing.T) {
	w := newScopeWorld(t)
	root, shop := adminv1.NewAdminClient(w.root), adminv1.NewAdminClient(w.asScoped("operator@shop"))
	selectors := []string{"k8s:cluster:bare", "k8s:ns:shop", "k8s:sa:a"}
	moved := w.createEntry(t, &adminv1.Entry{
		SpiffeId: secretsTD + "/ns/payroll/a", Selectors: []string{"k8s:ns:payroll", "k8s:sa:a"},
	})
	moved.SpiffeId, moved.Selectors = secretsTD+"/outside/moved", selectors
	w.ok(root.UpdateEntry(t.Context(), moved))
	w.wantStranded(w.root, "entry "+moved.Id)
	w.ok(shop.DeleteEntry(t.Context(), &adminv1.NameRequest{Name: moved.Id}))

	made := w.createEntry(t, &adminv1.Entry{SpiffeId: secretsTD + "/outside/made", Selectors: selectors})
	_, err := shop.DeleteEntry(t.Context(), &adminv1.NameRequest{Name: made.Id})
	w.wantDenied(err, "outside")
}

func TestScopeAndRecordChangeTogether(t *testing.T) {
	const rule = "intentions: {id: r, from: '@/a', action: allow, to: '@/%s'}\n"
	w, e := newBillingWorld(t)
	w.ok(w.applyAs(w.root, fmt.Sprintf(rule, "billing/api"), &applyOptions{}))
	said, err := w.applyAs(w.root, fmt.Sprintf(rule, "outside")+narrowShop, &applyOptions{})
	if err != nil || !strings.Contains(said, "any more: intention r") {
		t.Errorf("apply says %s, %v; want the intention named as stranded", said, err)
	}
	w.wantStranded(w.root, "entry "+e.Id, "intention r")
}

func TestDefaultIDThatStrandsWarns(t *testing.T) {
	w := newScopeWorld(t)
	cluster := fmt.Sprintf("kube_clusters: {name: edge, issuer: https://edge.example.org, jwks: %q, default_id: ",
		idptest.New(t).JWKS())
	w.ok(w.applyAs(w.root, cluster+"none}", &applyOptions{}))
	e := w.createEntry(t, &adminv1.Entry{
		SpiffeId: secretsTD + "/ns/shop/a", Selectors: []string{"k8s:cluster:edge", "k8s:ns:shop"},
	})
	for _, c := range []struct {
		defaultID string
		strands   bool
	}{{"/ns/{k8s:ns}/edge/{k8s:sa}", false}, {"/edge/{k8s:ns}", true}, {"/other/{k8s:ns}", false}} {
		said, err := w.applyAs(w.root, cluster+"'"+c.defaultID+"'}", &applyOptions{})
		w.ok(said, err)
		if got := strings.Contains(said, "scope-strands") && strings.Contains(said, e.Id); got != c.strands {
			t.Errorf("%s: names the entry as stranded = %t, want %t: %s", c.defaultID, got, c.strands, said)
		}
	}
	w.wantStranded(w.root, "entry "+e.Id)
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
		"the old team deletes":   {"shop", allows, nil, ""},
		"the new team deletes":   {"payroll", "", nil, ""},
		"the old team narrows":   {"shop", "", narrow, ""},
		"it renames":             {"shop", "", func(e *adminv1.Entry) { e.SpiffeId = secretsTD + "/ns/shop/a" }, ""},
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
			w.ok(w.applyAs(w.root, narrowShop+widenPayroll+c.beside, &applyOptions{}))
			conn := w.asScoped(identity.AdminOperator.In(c.team))
			w.wantStranded(conn, "entry "+e.Id)
			admin := adminv1.NewAdminClient(conn)
			e, err := admin.GetEntry(t.Context(), &adminv1.NameRequest{Name: e.Id})
			w.ok(e, err)
			if c.edit == nil {
				_, err = admin.DeleteEntry(t.Context(), &adminv1.NameRequest{Name: e.Id})
			} else {
				c.edit(e)
				_, err = admin.UpdateEntry(t.Context(), e)
			}
			if c.refusal == "" {
				w.ok(nil, err)
			} else {
				w.wantDenied(err, c.refusal)
			}
		})
	}
}

// The workload has no default ID and no other entry, so only the team can give it the next ID.
func TestTeamCannotReplaceDeniedID(t *testing.T) {
	w, _ := newBillingWorld(t)
	e := w.createEntry(t, &adminv1.Entry{
		SpiffeId: secretsTD + "/billing/job", Selectors: []string{"k8s:cluster:bare", "k8s:ns:shop", "k8s:sa:job"},
	})
	const denial = "intentions: {id: r, from: '@/billing/job', to: '@/x', action: deny}"
	w.ok(w.applyAs(w.root, narrowShop+denial, &applyOptions{}))
	admin := adminv1.NewAdminClient(w.asScoped("operator@shop"))
	e.SpiffeId = secretsTD + "/ns/shop/job"
	_, err := admin.UpdateEntry(t.Context(), e)
	w.wantDenied(err, "gain access")
	_, err = admin.DeleteEntry(t.Context(), &adminv1.NameRequest{Name: e.Id})
	w.wantDenied(err, "gain access")

	w.ok(w.applyAs(w.root, strings.Replace(denial, "deny", "allow", 1), &applyOptions{}))
	w.ok(admin.UpdateEntry(t.Context(), e))
}

func TestTeamCannotReplaceBlockedID(t *testing.T) {
	w, e := newBillingWorld(t)
	w.ok(w.applyAs(w.root, narrowShop+widenPayroll, &applyOptions{}))
	admin := adminv1.NewAdminClient(w.asScoped("operator@payroll"))
	w.ok(nil, w.revoke(w.root, blocking("/billing/other", time.Hour)))
	w.ok(nil, w.revoke(w.root, blocking("/billing/api", time.Hour)))
	_, err := admin.DeleteEntry(t.Context(), &adminv1.NameRequest{Name: e.Id})
	w.wantDenied(err, "is blocked")

	w.ok(nil, w.revoke(w.root, blocking("/billing/api", 0)))
	w.ok(admin.DeleteEntry(t.Context(), &adminv1.NameRequest{Name: e.Id}))
}

func TestEditThatStrandsWarns(t *testing.T) {
	w := newScopeWorld(t)
	for _, file := range []string{
		"entries: {spiffe_id: '@/ns/shop/a', selectors: k8s:ns:shop, dns_names: %s.example.org}",
		"intentions: {id: r, from: '@/a', to: '@/ns/%s', action: allow}",
	} {
		names := []string{"a.shop", "b.shop", "outside", "further"}
		if strings.HasPrefix(file, "intentions") {
			names = []string{"shop/a", "payroll/a", "outside", "further"}
		}
		for _, name := range names {
			said, err := w.applyAs(w.root, fmt.Sprintf(file, name), &applyOptions{})
			w.ok(said, err)
			if got, want := strings.Contains(said, "stay in effect"), name == "outside"; got != want {
				t.Errorf("%s: warns of stranding = %t, want %t: %s", name, got, want, said)
			}
		}
	}
}

func TestPlatformEntryIsNotStranded(t *testing.T) {
	w := newScopeWorld(t)
	e := w.createEntry(t, &adminv1.Entry{SpiffeId: secretsTD + "/monitoring", Selectors: []string{"k8s:ns:shop"}})
	w.wantStranded(w.root)
	_, err := adminv1.NewAdminClient(w.asScoped("operator@shop")).DeleteEntry(t.Context(),
		&adminv1.NameRequest{Name: e.Id})
	w.wantDenied(err, "outside")
}

func TestPruneCoversOneScope(t *testing.T) {
	w := newScopeWorld(t)
	w.bind("shop", "operator@shop")
	w.bind("payroll", "operator@payroll")
	both := w.dialAdmin(t, w.mustLogIn(claims{"groups": []string{"shop", "payroll"}}))
	const ours = "intentions: {id: ours, from: '@/a', to: '@/ns/shop/a', action: allow}"
	const theirs = "intentions: {id: theirs, from: '@/a', to: '@/ns/payroll/a', action: allow}"
	w.ok(w.applyAs(both, theirs, pruning()))
	for _, c := range []struct {
		conn               *grpc.ClientConn
		file, owner, fault string
	}{
		{both, ours, "git", "--scope"}, {both, ours, "git@shop", ""}, {w.root, ours, "git@shop", ""},
		{both, ours, "git@payroll", "outside"}, {both, ours, "git@mail", "limited to"},
		{w.root, ours, "git@mail", "scope list"}, {both, ours, "git@", "empty"}, {both, ours, "@shop", "need --owner"},
	} {
		said, err := w.applyAs(c.conn, c.file, &applyOptions{Owner: c.owner, Prune: true})
		if (err == nil) != (c.fault == "") || !strings.Contains(fmt.Sprint(said, err), c.fault) {
			t.Errorf("%s: %s, %v; want the fault %q", c.owner, said, err, c.fault)
		}
		if _, ok := w.state.Intention("theirs"); !ok {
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
	w := newScopeWorld(t)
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
		w.ok(w.applyAs(w.root, "intentions:\n"+c.files+c.dropped, pruning()))
		said, err := w.applyAs(w.root, "intentions:\n"+c.files,
			&applyOptions{Owner: c.owner, Prune: true, Strict: true})
		if (err != nil) != c.refused || strings.Contains(said, "add --scope shop") != c.refused {
			t.Errorf("%s: got %s, %v; want a refusal with the warning: %t", name, said, err, c.refused)
		}
	}
}

func TestTeamGetsItsEntriesBackAfterASecondCluster(t *testing.T) {
	entry := func(selectors string) string {
		return "entries: {spiffe_id: '@/ns/shop/web', selectors: [k8s:ns:shop, " + selectors + "]}"
	}
	wide, narrow := entry("k8s:sa:web"), entry("k8s:sa:web, k8s:cluster:"+cluster)
	remedy := "`countersign scope update shop --selector k8s:ns:shop --selector k8s:cluster:" + cluster + "`"
	w := newScopeWorld(t)
	shop := w.asScoped("operator@shop")
	wantRefusal := func(file, text string) {
		t.Helper()
		if said, err := w.applyAs(shop, file, pruning()); err == nil || !strings.Contains(said, text) {
			t.Errorf("got %s, %v; want a refusal with %q", said, err, text)
		}
	}
	w.ok(w.applyAs(shop, wide, pruning()))
	w.ok(w.applyAs(shop, "intentions: {from: '@/ns/shop/sa/web', to: '@/ns/shop/db', action: allow}", &applyOptions{}))
	said, err := w.applyAs(w.root, fmt.Sprintf("kube_clusters: {name: edge, issuer: https://edge.example.org, "+
		"jwks: %q, default_id: '/edge/{k8s:ns}/{k8s:sa}'}", idptest.New(t).JWKS()), &applyOptions{},
		"selectors-widened")
	if err != nil || !strings.Contains(said, remedy) {
		t.Fatalf("adding the cluster says %s, %v; want the remedy %s", said, err, remedy)
	}
	wantRefusal(narrow, remedy)
	wantRefusal(entry("k8s:sa:other"), remedy)

	s := teamScope("shop")
	s.Selectors = append(s.Selectors, "k8s:cluster:"+cluster)
	w.ok(w.scopes.UpdateScope(t.Context(), s))
	wantRefusal(entry("k8s:sa:web, k8s:cluster:edge"), "outside")
	const rule = "intentions: {id: r, to: '@/x', action: allow, from: "
	w.ok(w.applyAs(w.root, rule+"'@/edge/*'}", &applyOptions{}))
	wantRefusal(narrow, "has more access")
	w.ok(w.applyAs(w.root, rule+"'@/y'}", &applyOptions{}))

	w.ok(w.applyAs(shop, narrow, pruning()))
	w.wantStranded(w.root)
}

func TestScopedAuditHasDeletions(t *testing.T) {
	w := newRevocationWorld(t)
	w.ok(w.applyAs(w.root, "entries:\n- {spiffe_id: '@/ns/{k8s:ns}/a', selectors: k8s:ns:shop}\n"+
		"- {spiffe_id: '@/ns/{k8s:ns}/a', selectors: k8s:ns:payroll}\n"+
		"intentions:\n- {from: '@/a', to: '@/ns/*', action: allow}\n- {from: '@/ns/*', to: '@/b', action: allow}\n"+
		"secret_policies:\n- {prefix: /, id: '@/a', can: read}\n- {prefix: payroll/, id: '@/ns/*', can: read}\n"+
		"role_bindings: {name: a, provider: company, group: a, role: reader, scope: shop}", pruning()))
	w.ok(w.applyAs(w.root, "scopes: {name: mail, secrets: mail/}", pruning()))
	res, err := adminv1.NewInsightClient(w.asScoped("reader@shop")).ListEvents(t.Context(),
		&adminv1.ListEventsRequest{Outcome: "ok"})
	w.ok(res, err)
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

package admin_test

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/mesh/rulefile"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// dice makes random changes, most of which are near the edge of scope shop.
type dice struct {
	*world.ScopeWorld
	*rand.Rand
	bias int // in how many of five cases it takes the first choice, which is within the scope
}

func (d dice) pick(choices ...string) string {
	if d.IntN(5) < d.bias {
		return choices[0]
	}
	return choices[d.IntN(len(choices))]
}

func (d dice) pattern() string {
	return world.SecretsTD + d.pick("/ns/shop/sa/a", "/ns/shop/*", "/ns/shop", "/ns/*", "/*", "/ns/payroll/sa/a",
		"/edge/*")
}

func (d dice) dnsName() string {
	return d.pick("a.shop.example.org", "*.shop.example.org", "*.example.org", "a.payroll.example.org")
}

func (d dice) entry() *adminv1.Entry {
	return &adminv1.Entry{
		Selectors: strings.Fields(d.pick("k8s:ns:shop", "k8s:ns:payroll", "") + " " +
			d.pick("k8s:cluster:"+world.Cluster, "k8s:cluster:edge", "") + " " + d.pick("", "k8s:sa:a",
			"k8s:sa:payroll")),
		SpiffeId: world.SecretsTD + d.pick(fmt.Sprint("/ns/shop/", d.IntN(4)), "/ns/{k8s:ns}/x", "/ns/{k8s:sa}/x",
			"/ns/shop{k8s:sa}/x", "/ns/payroll/sa/a", "/{k8s:cluster}/{k8s:ns}"),
		DnsNames:    strings.Fields(d.pick("", d.dnsName(), "a.{k8s:ns}.example.org", "a.{k8s:sa}.example.org")),
		CommonName:  d.pick("", "", "a.shop.example.org", "postgres"),
		KeepDefault: d.pick("", identity.DefaultFirst, identity.DefaultLast), ManagedBy: d.pick("", "git"),
	}
}

// change makes one change of a random kind, by a single call or by apply.
func (d dice) change(conn *grpc.ClientConn) (what string, err error) {
	all := rulefile.WarningNames() // accepting a side effect must not widen a scope
	ctx := world.Accepting(d.T.Context(), all...)
	entries := d.State.EntriesByAge()[1:] // the first makes the scoped admin
	admin, secrets := adminv1.NewAdminClient(conn), adminv1.NewSecretsClient(conn)
	rules, accounts := adminv1.NewIntentionsClient(conn), adminv1.NewACMEClient(conn)
	e, name, stored := d.entry(), fmt.Sprint("n", d.IntN(6)), "none"
	if len(entries) > 0 {
		stored = entries[d.IntN(len(entries))].ID
	}
	rule := &meshv1.Intention{Id: name, From: d.pattern(), To: d.pattern(), Action: d.pick("allow", "deny")}
	policy := &adminv1.SecretPolicy{
		Prefix: d.pick("shop/", "shop/a", "shop", "payroll/", "/", "transit/", "database/shop"), Id: d.pattern(),
		Can: []string{"read"}, Deny: d.IntN(3) == 0,
	}
	account := &adminv1.ACMEAccount{
		Name: name, SpiffeId: world.SecretsTD + d.pick("/ns/shop/a", "/ns/payroll/a"), DnsNames: []string{d.dnsName()},
	}
	file := fmt.Sprintf("entries: {spiffe_id: %q, selectors: [%s]}\n", e.SpiffeId, strings.Join(e.Selectors, ", ")) +
		fmt.Sprintf("intentions: {id: %s, from: %q, to: %q, action: deny}", name, rule.From, rule.To)
	switch what = []string{
		"create entry", "create entry", "update entry", "delete entry", "create rule", "update rule", "delete rule",
		"set policy", "delete policy", "create account", "update account", "rekey account", "delete account", "apply",
	}[d.IntN(14)]; what {
	case "create entry":
		_, err = admin.CreateEntry(ctx, e)
	case "update entry":
		e.Id = stored
		_, err = admin.UpdateEntry(ctx, e)
	case "delete entry":
		_, err = admin.DeleteEntry(ctx, &adminv1.NameRequest{Name: stored})
	case "create rule":
		_, err = rules.CreateIntention(ctx, &adminv1.PutIntentionRequest{Intention: rule})
	case "update rule":
		_, err = rules.UpdateIntention(ctx, &adminv1.PutIntentionRequest{Intention: rule})
	case "delete rule":
		_, err = rules.DeleteIntention(ctx, &adminv1.IntentionRequest{Id: name})
	case "set policy":
		_, err = secrets.SetSecretPolicy(ctx, policy)
	case "delete policy":
		_, err = secrets.DeleteSecretPolicy(ctx, policy)
	case "create account":
		_, err = accounts.CreateACMEAccount(ctx, &adminv1.CreateACMEAccountRequest{Account: account})
	case "update account":
		_, err = accounts.UpdateACMEAccount(ctx, account)
	case "rekey account":
		_, err = accounts.RekeyACMEAccount(ctx, &adminv1.RekeyACMEAccountRequest{Name: name})
	case "delete account":
		_, err = accounts.DeleteACMEAccount(ctx, &adminv1.DeleteACMEAccountRequest{Name: name})
	case "apply":
		_, err = d.ApplyingOver(conn).Send(file, world.Pruning(), false, all...)
	}
	return what, err
}

// outsideShop returns all that a scoped admin must leave as it is. It asks what workloads would get, and shares no code
// with package scope.
func outsideShop(w *world.ScopeWorld) map[string]string {
	facts := map[string]string{}
	own := func(name string) bool {
		return strings.HasPrefix(name, world.SecretsTD+"/ns/shop/") || strings.HasSuffix(name, ".shop.example.org")
	}
	for i := range 8 {
		ns := []string{"shop", "payroll"}[i&1]
		sel, _ := identity.ParseSelectors([]string{
			"k8s:ns:" + ns, "k8s:cluster:" + []string{world.Cluster, "edge"}[i>>1&1],
			"k8s:sa:" + []string{"a", "payroll"}[i>>2],
		})
		names, _ := w.Services.Issuance.Rehearse(sel)
		for _, e := range w.State.Match(sel) {
			for _, text := range append(strings.Fields(e.CommonName), e.DNSNames...) {
				t, _ := identity.ParseTemplate(text)
				name, _ := t.Expand(sel)
				names = append(names, name)
			}
		}
		if ns == "shop" { // the team decides about its own workloads, but gives and takes no name of another
			names = slices.DeleteFunc(names, own)
		}
		facts[fmt.Sprint("names of ", sel)] = fmt.Sprint(names)
	}
	ids := strings.Fields(strings.ReplaceAll("@/ns/shop/sa/a @/ns/shop @/ns/payroll/sa/a @/edge/a", "@",
		world.SecretsTD))
	rules, _ := w.State.Intentions("", 0)
	for _, from := range ids {
		for _, to := range slices.DeleteFunc(slices.Clone(ids), own) {
			d := intention.NewSet(rules).Decide(intention.Query{From: from, To: to}, time.Now())
			facts[from+" calls "+to] = fmt.Sprint(d.Verdict, d.RuleID())
		}
		for _, name := range []string{"shop", "payroll/a", "transit/payroll", "database/shop"} {
			d := w.State.DecideSecret([]string{from}, name, secret.Read)
			facts[from+" reads "+name] = fmt.Sprint(d.Allowed, d.Policy)
		}
	}
	for _, a := range w.State.ACMEAccounts() {
		if !own(a.SPIFFEID) || !own(a.DNSNames[0]) {
			facts["account "+a.Name] = fmt.Sprint(a)
		}
	}
	return facts
}

// onlyLost reports whether a printed list of names has lost an ID of payroll, and gained nothing.
func onlyLost(before, after string) bool {
	return strings.Count(after, "/ns/payroll/") < strings.Count(before, "/ns/payroll/") && gainedNothing(before, after)
}

func gainedNothing(before, after string) bool {
	had, has := strings.Fields(strings.Trim(before, "[]")), strings.Fields(strings.Trim(after, "[]"))
	return !slices.ContainsFunc(has, func(name string) bool { return !slices.Contains(had, name) })
}

// strandedEntries returns the revisions of the entries that an edit has taken out of a scope.
func strandedEntries(w *world.ScopeWorld) map[string]uint64 {
	notes, err := w.State.Stranded()
	w.OK(nil, err)
	revisions := map[string]uint64{}
	for _, e := range w.State.EntriesByAge() {
		if _, noted := notes["entry "+e.ID]; noted {
			revisions[e.ID] = e.Revision
		}
	}
	return revisions
}

// onlyDefaultGained reports whether a pod's printed names have lost an ID of shop and no other ID, and have gained at
// most a default ID.
func onlyDefaultGained(before, after string) bool {
	had, has := strings.Fields(strings.Trim(before, "[]")), strings.Fields(strings.Trim(after, "[]"))
	isDefault := regexp.MustCompile(`/(ns/payroll/sa|edge/payroll)/\w+$`).MatchString
	gained := func(name string) bool { return !slices.Contains(had, name) && !isDefault(name) }
	lost := func(name string) bool {
		return strings.HasPrefix(name, world.SecretsTD) && !strings.Contains(name, "/ns/shop/") &&
			!slices.Contains(has, name)
	}
	return strings.Count(after, "/ns/shop/") < strings.Count(before, "/ns/shop/") &&
		!slices.ContainsFunc(has, gained) && !slices.ContainsFunc(had, lost)
}

// The invariant of scopes. An admin without a scope changes the surroundings meanwhile.
func TestScopedChangesHaveNoEffectOutside(t *testing.T) {
	w := world.NewScopeWorld(t)
	w.RegisterCluster(t, func(k *identity.KubeCluster) {
		k.Name, k.Issuer, k.DefaultID = "edge", "https://edge.example.org", "/edge/{k8s:ns}/{k8s:sa}"
	})
	for _, e := range w.State.EntriesByAge() {
		w.OK(nil, w.State.DeleteEntry(t.Context(), e.ID))
	}
	d, made, refused := dice{w, rand.New(rand.NewPCG(1, 2)), 3}, map[string]int{}, map[string]int{}
	conn := w.AsScoped("operator@shop")
	for step := range 600 {
		if d.IntN(2) == 0 {
			dice{w, d.Rand, 1}.change(w.Root)
		}
		before, stranded := outsideShop(w), strandedEntries(w)
		what, err := d.change(conn)
		if err == nil {
			made[what]++
		} else if status.Code(err) == codes.PermissionDenied {
			refused[what]++
		}
		after, withdrew := outsideShop(w), !maps.Equal(stranded, strandedEntries(w))
		for fact, was := range before { // the team may take its own IDs from anybody
			if what == "delete entry" && strings.HasPrefix(fact, "names of") && onlyDefaultGained(was, after[fact]) {
				before[fact] = after[fact]
			}
			// It may also take the other team's from its own workloads.
			if what != "create entry" && strings.Contains(fact, "k8s:ns:shop") && onlyLost(was, after[fact]) {
				before[fact] = after[fact]
			}
			// And whatever a stranded entry of its own gives them.
			if withdrew && strings.Contains(fact, "k8s:ns:shop") && gainedNothing(was, after[fact]) {
				before[fact] = after[fact]
			}
		}
		if !maps.Equal(before, after) {
			maps.DeleteFunc(after, func(k, v string) bool { return before[k] == v })
			maps.DeleteFunc(before, func(k, _ string) bool { return after[k] == "" })
			t.Fatalf("step %d, %s (%v), has changed %v to %v", step, what, err, before, after)
		}
	}
	if len(made) != 13 || len(refused) != 13 {
		t.Errorf("not every kind of change was both made and refused: %v, %v", made, refused)
	}
}

// The scope by which a change was judged must still stand when the store applies it.
func TestScopedWriteEndsWithItsScope(t *testing.T) {
	w := world.NewScopeWorld(t)
	shop := adminv1.NewAdminClient(w.AsScoped("operator@shop"))
	deleteShopAtNextWrite(w)
	_, err := shop.CreateEntry(t.Context(),
		&adminv1.Entry{Selectors: []string{"k8s:ns:shop"}, SpiffeId: world.SecretsTD + "/ns/shop/web"})
	servertest.WantCode(t, err, codes.FailedPrecondition, "shop at the same time")
}

// Only the first step of an apply requires the scope, and that ends all of them.
func TestScopedApplyEndsWithItsScope(t *testing.T) {
	w := world.NewScopeWorld(t)
	shop := w.ApplyingOver(w.AsScoped("operator@shop"))
	deleteShopAtNextWrite(w)
	res, err := shop.Send("entries:\n- {spiffe_id: '@/ns/shop/a', selectors: k8s:ns:shop}\n"+
		"- {spiffe_id: '@/ns/shop/b', selectors: k8s:ns:shop}", &world.ApplyOptions{}, false)
	if made := w.State.Match([]identity.Selector{"k8s:ns:shop"}); err == nil || len(made) > 0 {
		t.Errorf("it made %v: %v, %v", made, res, err)
	}
}

func deleteShopAtNextWrite(w *world.ScopeWorld) {
	w.State.Log.Inject(func() (lost, late error) {
		w.State.ApplyBatch([]raft.Entry{{
			Index: w.State.Revision() + 1, Term: 1,
			Data: []byte("\x01" + `{"type":"delete_scope","data":{"key":"shop"}}`),
		}})
		return nil, nil
	})
}

// Another team's findings must not fill the list, and its IDs are no hints.
func TestScopedWarningsAreAboutTheScope(t *testing.T) {
	w := world.NewScopeWorld(t)
	for i := range 10 {
		w.CreateEntry(t, &adminv1.Entry{
			Selectors: []string{"k8s:ns:payroll", "k8s:cluster:x"},
			SpiffeId:  fmt.Sprint(world.SecretsTD, "/ns/payroll/app", i),
		})
	}
	w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:payroll"}, SpiffeId: world.SecretsTD + "/wages/server"})
	w.OK(w.State.CreateEntry(t.Context(), time.Now(), identity.Entry{
		ID: "last", Selectors: []identity.Selector{"k8s:cluster:x", "k8s:ns:shop"},
		SPIFFEID: world.SecretsTD + "/ns/shop/a",
	}))
	shop := w.AsScoped("operator@shop")
	found, err := adminv1.NewCheckupClient(shop).Examine(t.Context(), &adminv1.ExamineRequest{})
	w.OK(found, err)
	if len(found.Findings) != 1 || found.Findings[0].Where != "entry last" {
		t.Errorf("check finds %v", found)
	}
	for _, conn := range []*grpc.ClientConn{w.Root, shop} {
		res, err := adminv1.NewIntentionsClient(conn).PreviewIntention(t.Context(), &adminv1.PutIntentionRequest{
			Intention: &meshv1.Intention{
				From: world.SecretsTD + "/wages/servre", To: world.SecretsTD + "/ns/shop/a", Action: "deny",
			},
		})
		w.OK(res, err)
		if strings.Contains(res.String(), "/wages/server") != (conn == w.Root) {
			t.Errorf("the warnings are %q", res.Warnings)
		}
	}
}

// These are the calls of countersign controller.
func TestControllerScopedToItsCluster(t *testing.T) {
	w := world.NewScopeWorld(t)
	w.RegisterCluster(t, func(k *identity.KubeCluster) {
		k.Name, k.Issuer, k.DefaultID = "edge", "https://edge.example.org", "/edge/{k8s:ns}/{k8s:sa}"
	})
	w.OK(w.Scopes.CreateScope(t.Context(), &adminv1.Scope{
		Name: "edge", Ids: []string{world.SecretsTD + "/edge/*"}, Selectors: []string{"k8s:cluster:edge"},
	}))
	conn := w.AsScoped("operator@edge")
	admin := adminv1.NewAdminClient(conn)
	list, err := admin.ListKubeClusters(t.Context(), &adminv1.ListRequest{})
	w.OK(list, err)
	for _, k := range list.KubeClusters {
		if len(list.KubeClusters) != 2 || k.DefaultId == "" || (k.Issuer != "") != (k.Name == "edge") {
			t.Errorf("it sees %v", list)
		}
	}
	create := func(in, path, owner string) error {
		return servertest.ErrOf(admin.CreateEntry(t.Context(), &adminv1.Entry{
			Selectors: []string{"k8s:cluster:" + in}, SpiffeId: world.SecretsTD + path,
			ManagedBy: "workloadidentity/" + owner + "/web",
		}))
	}
	w.OK(nil, create("edge", "/edge/apps/{k8s:ns}", "edge"))
	w.WantDenied(create("edge", "/ns/{k8s:ns}/sa/{k8s:sa}", "edge"), "not within the scope's IDs")
	w.WantDenied(create(world.Cluster, "/edge/web", "edge"), "workloads outside")
	w.WantDenied(create("edge", "/edge/web", world.Cluster), "owner")
	for to, code := range map[string]codes.Code{"/edge/shop/*": codes.OK, "/ns/shop/*": codes.PermissionDenied} {
		_, err := adminv1.NewIntentionsClient(conn).CreateIntention(t.Context(), &adminv1.PutIntentionRequest{
			Intention: &meshv1.Intention{
				From: world.SecretsTD + "/ns/shop/*", To: world.SecretsTD + to, Action: "allow",
				ManagedBy: "intention/edge/shop/a",
			},
		})
		servertest.WantCode(t, err, code)
	}
}

func TestScopedApply(t *testing.T) {
	w := world.NewScopeWorld(t)
	const theirs = "- {spiffe_id: '@/ns/payroll/a', selectors: k8s:ns:payroll}\n"
	const ours = "- {spiffe_id: '@/ns/shop/a', selectors: k8s:ns:shop}\n"
	const rule = "intentions: {id: taken, from: '@/ns/payroll/a', to: '@/ns/payroll/b', action: deny}"
	root, shop := w.ApplyingOver(w.Root), w.ApplyingOver(w.AsScoped("operator@shop"))
	w.OK(root.Send("entries:\n"+theirs+ours+rule, world.Pruning(), false))

	// Both teams call their owner git. A person who may also read everything prunes no more.
	w.Bind("staff", "reader")
	w.Bind("shop", "operator@shop")
	person := w.ApplyingOver(w.DialAdmin(t,
		w.MustLogIn(world.Claims{"groups": []string{"staff", "shop"}})))
	reader := w.ApplyingOver(w.AsScoped("reader@shop"))
	const next = "entries: {spiffe_id: '@/ns/shop/b', selectors: k8s:ns:shop}"
	for _, who := range []world.ApplyWorld{reader, shop, person} {
		res, err := who.Send(next, world.Pruning(), who != person)
		w.OK(res, err)
		if len(res.Changes) != 2 || strings.Contains(res.String(), "payroll") {
			t.Errorf("the changes are %v", res)
		}
	}
	w.WantDenied(servertest.ErrOf(reader.Send(next, world.Pruning(), false)), "needs the role operator")
	diff, err := reader.Send(next, world.Pruning(), true)
	w.OK(diff, err)
	for _, c := range diff.Changes {
		if !c.GetOnlyLacksRole() {
			t.Errorf("a reader's diff in its scope has %v, want a change that lacks only the role", c)
		}
	}

	if res, err := reader.Send("entries:\n"+theirs, &world.ApplyOptions{}, true); err != nil ||
		!strings.Contains(res.Changes[0].Refusal, "limited to scope shop") || res.Changes[0].GetOnlyLacksRole() {
		t.Errorf("a reader's diff of another team's entry: %v, %v", res, err)
	}

	revision := w.State.Revision()
	for _, file := range []string{
		"entries:\n" + ours + strings.ReplaceAll(theirs, "/a'", "/c'"),
		"scopes: {name: shop, ids: '@/ns/*', selectors: k8s:ns:shop}",
		"role_bindings: {name: a, provider: company, group: a, role: operator, scope: shop}",
		"entries: {spiffe_id: '@/ns/shop/c', selectors: k8s:ns:shop, managed_by: workloadidentity/main/c}",
		"intentions: {id: taken, from: '@/ns/shop/a', to: '@/ns/shop/b', action: allow}",
	} {
		res, err := shop.Send(file, &world.ApplyOptions{IgnoreOwners: true}, false)
		if err == nil || status.Code(err) == codes.Unavailable || w.State.Revision() != revision ||
			strings.Contains(fmt.Sprint(res, err), "payroll/b") {
			t.Errorf("%s: %v, %v", file, res, err)
		}
	}

	// One apply can create a scope and limit an existing role to it.
	w.OK(root.Send("scopes: {name: mail, secrets: mail/}\n"+
		"role_bindings: {name: staff, provider: company, group: staff, role: operator, scope: mail}",
		&world.ApplyOptions{}, false))
	w.WantRole(w.DialAdmin(t, w.MustLogIn(world.Claims{"groups": []string{"staff"}})), "operator@mail")
}

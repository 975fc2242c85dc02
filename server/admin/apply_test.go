package admin_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/mesh/rulefile"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// refuses requires one fault for each of the texts, and that nothing changes.
func refuses(w world.ApplyWorld, text string, o *world.ApplyOptions, code codes.Code, faults ...string) {
	w.T.Helper()
	before := w.Export()
	res, err := w.Send(text, o, false)
	servertest.WantCode(w.T, err, code)
	if !slices.EqualFunc(res.Faults, faults, strings.Contains) || w.Export() != before {
		w.T.Fatalf("faults %q, want %q; the state is\n%s", res.Faults, faults, w.Export())
	}
}

func randomFile(r *rand.Rand, jwks []byte) string {
	pick := func(words ...string) string { return words[r.IntN(len(words))] }
	id := func() string { return pick("@/a", "@/b", "@/c/d") }
	pattern := func() string { return pick(id(), "@/*", "@/c/*") }
	file := "entries: []\n"
	seen := map[string]bool{}
	for range r.IntN(25) + 1 {
		var key, rest string
		switch r.IntN(7) {
		case 0, 1:
			key = "entries: {spiffe_id: " + id() + ", selectors: " +
				pick("k8s:ns:x", "k8s:sa:y", "[k8s:sa:y, k8s:ns:x]")
			rest = pick("", ", x509_ttl: 10m", ", dns_names: [b.org, a.org]", ", expires_at: 2099-01-01T02:00:00+02:00")
		case 2, 3:
			key = fmt.Sprintf("intentions: {from: %s, to: %s, action: %s%s", pattern(), pattern(),
				pick("allow", "deny"), pick("", ", ports: [443, 80, 80]", ", ports: 443", ", http: [/b, get /a/*]"))
			rest = pick("", ", note: why")
		case 4:
			key = "secret_policies: {prefix: " + pick("s/", "s/t") + ", id: " + pattern()
			rest = pick(", can: [list, read]", ", can: write", ", deny: true")
		case 5:
			key = "identity_providers: {name: ci, issuer: https://ci.example.org"
			rest = fmt.Sprintf(", jwks: %q%s", jwks, pick("", ", preset: nomad", ", require: [b=1, a=2], outlive: 0s"))
		case 6:
			key = "kube_clusters: {name: edge, issuer: https://edge.example.org"
			rest = fmt.Sprintf(", jwks: %q, default_id: %s", jwks, pick("none", "'/edge/{k8s:ns}'"))
		}
		if !seen[key] {
			seen[key], file = true, file+"---\n"+key+rest+"}\n"
		}
	}
	return file
}

// decisions asks the state what members ask it.
func decisions(w world.ApplyWorld) (out []string) {
	for _, sel := range [][]identity.Selector{{"k8s:ns:x"}, {"k8s:sa:y"}, {"k8s:ns:x", "k8s:sa:y"}} {
		for _, e := range w.State.Match(sel) { // the first is the default identity
			out = append(out, fmt.Sprint(sel, e.SPIFFEID, e.X509TTL, e.DNSNames, e.ExpiresAt))
		}
	}
	ids := []string{world.SecretsTD + "/a", world.SecretsTD + "/b", world.SecretsTD + "/c/d"}
	for _, id := range ids {
		for _, c := range []secret.Capability{secret.Read, secret.Write} {
			out = append(out, fmt.Sprint(id, c, w.State.DecideSecret([]string{id}, "s/t", c).Allowed))
		}
		for _, from := range ids {
			out = append(out, fmt.Sprint(from, id, calls(w, from, id)))
		}
	}
	return out
}

// calls returns the decisions of a proxy that has the destination's rules.
func calls(w world.ApplyWorld, from, to string) (allowed []bool) {
	set := intention.NewSet(w.State.IntentionsTo(to))
	for _, port := range []uint16{80, 443} {
		verdict := set.Decide(intention.Query{From: from, To: to, Port: port}, time.Now()).Verdict
		allowed = append(allowed, verdict != intention.Denied)
	}
	return allowed
}

func TestApplyProperties(t *testing.T) {
	w, jwks := world.NewApplyWorld(t), idptest.New(t).JWKS()
	for seed := range uint64(40) {
		file := randomFile(rand.New(rand.NewPCG(seed, 1)), jwks)
		// a random file has side effects, but its repetition none
		w.Apply(file, world.Pruning(), rulefile.WarningNames()...)
		writes, export := w.State.Log.Proposed("transaction"), w.Export()
		if w.Apply(file, world.Pruning())+w.Apply(export, &world.ApplyOptions{}) != "" ||
			w.State.Log.Proposed("transaction") != writes || w.Export() != export {
			t.Fatalf("seed %d: applying again changes something:\n%s", seed, file)
		}
		if seed%8 != 7 {
			continue
		}
		t.Run(fmt.Sprint("export after seed ", seed), func(t *testing.T) {
			empty := world.NewApplyWorld(t)
			empty.Apply(export, &world.ApplyOptions{}, "any-cluster")
			if got, want := decisions(empty), decisions(w); !slices.Equal(got, want) {
				t.Errorf("decisions %q, want %q", got, want)
			}
		})
	}
}

// Each allow is safe only beside the deny of its own file, so no order of single changes leads from one to the other.
func TestApplyIsAtomicAndSerializable(t *testing.T) {
	w := world.NewApplyWorld(t)
	files := []string{
		"[{from: '@/*', to: '@/db', action: allow}, {from: '@/bad', to: '@/db', action: deny}]",
		"[{from: '@/*', to: '@/db', action: allow, ports: 1}, {from: '@/bad', to: '@/db', action: allow}, " +
			"{from: '@/good', to: '@/db', action: allow}, {from: '@/bad', to: '@/*', action: deny}]",
	}
	w.Apply(files[0], world.Pruning())
	check := func() {
		if n := len(w.State.IntentionsTo(world.SecretsTD + "/db")); (n != 2 && n != 4) ||
			slices.Contains(calls(w, world.SecretsTD+"/bad", world.SecretsTD+"/db"), true) ||
			slices.Contains(calls(w, world.SecretsTD+"/good", world.SecretsTD+"/db"), false) {
			t.Errorf("a state between the files, with %d rules", n)
		}
	}
	ctx, stop := context.WithCancel(t.Context())
	var watcher, appliers sync.WaitGroup
	watcher.Go(func() { _ = w.State.Watch(ctx, func([]identity.Change) { check() }) })
	for _, file := range files {
		appliers.Go(func() {
			for range 20 {
				if _, err := w.Send(file, world.Pruning(), false); err != nil {
					t.Error(err)
				}
				check()
			}
		})
	}
	appliers.Wait()
	stop()
	watcher.Wait()
}

func TestApplyIsSafeToRepeat(t *testing.T) {
	w := world.NewApplyWorld(t)
	const file = "entries: {spiffe_id: '@/a', selectors: k8s:ns:a}\nintentions: {from: '@/a', to: '@/b', action: allow}"
	w.State.Log.Fail(errors.New("no leader"))
	refuses(w, file, world.Pruning(), codes.Unavailable)
	w.State.Log.Inject(func() (lost, late error) { return nil, errors.New("the answer is lost") })
	servertest.WantCode(t, servertest.ErrOf(w.Send(file, world.Pruning(), false)), codes.Unavailable)
	w.State.Log.Inject(nil)
	w.WantChanges("", file, world.Pruning())

	// Somebody deletes a record between the plan and its commit. The member plans again.
	var once sync.Once
	w.Audit.Set(func() {
		w.Audit.Before = func(e audit.Event) {
			if e.Action == "admin.update_entry" {
				once.Do(func() { _ = w.State.DeleteEntry(t.Context(), e.Subjects[0]) })
			}
		}
	})
	res, err := w.Send(strings.Replace(file, "k8s:ns:a", "k8s:ns:a, hint: x", 1), world.Pruning(), false)
	if err != nil || len(res.Changes) != 1 || res.Changes[0].Change != "create" {
		t.Fatalf("got %v, %v; want one creation", res, err)
	}
}

func TestApplyNeedsTheRolesOfSingleCalls(t *testing.T) {
	w := world.NewApplyWorld(t)
	trust := fmt.Sprintf(`entries:
- {spiffe_id: '@/boss', selectors: [k8s:cluster:main, k8s:ns:boss], admin_role: security}
- {spiffe_id: '@/vault', selectors: k8s:ns:vault}
secret_policies: {prefix: pay/, id: '@/vault', can: read, guarded: true}
identity_providers: {name: ci, issuer: https://ci.example.org, jwks: %q}
kube_clusters: {name: edge, issuer: https://edge.example.org, jwks: %[1]q, default_id: none}
`, idptest.New(t).JWKS())
	op, needsSecurity := w.ApplyingOver(w.AsConn(t, identity.AdminOperator)),
		"needs the role security"
	refuses(op, trust, world.Pruning(), codes.PermissionDenied, "f:6:16: ", "f:5:21: ", "f:2:3: ", "f:4:18: ")
	if len(w.Audit.Find("admin.add_provider", audit.Refused)) != 1 {
		t.Errorf("the refusal is not on record: %s", w.Audit.Text())
	}
	w.Apply(trust, world.Pruning())
	const plain = "entries: {spiffe_id: '@/a', selectors: k8s:ns:a}"
	op.WantChanges("create", trust+"---\n"+plain, world.Pruning())
	refuses(op, plain, world.Pruning(), codes.PermissionDenied, slices.Repeat([]string{needsSecurity}, 5)...)
	for _, file := range []string{
		"entries: {spiffe_id: '@/boss', selectors: k8s:ns:mine}",
		"entries: {spiffe_id: '@/{k8s:sa}', selectors: k8s:ns:mine}",
		"role_bindings: {name: me, provider: ci, group: g, role: security}",
		"acme_accounts: {name: mine, spiffe_id: '@/vault', dns_names: a.example.org}",
		"secret_policies: {prefix: pay/key, id: '@/a', can: read}",
		"federations: {trust_domain: other.org, url: 'https://other.example.org', profile: https_web}",
		"entries: {spiffe_id: '@/vault', selectors: k8s:ns:vault}", // only its owner would change
	} {
		refuses(op, file, &world.ApplyOptions{Owner: "mine", TakeFrom: "git"}, codes.PermissionDenied, needsSecurity)
	}
	w.Apply(plain, world.Pruning())
	if len(w.State.AdminEntries(world.SecretsTD+"/boss")) > 0 {
		t.Error("an admin who was removed from the files stays")
	}
}

func TestApplyChecksRecordsAgainstEachOther(t *testing.T) {
	w := world.NewApplyWorld(t)
	const guard, loose = "secret_policies: {prefix: pay/, id: '@/pay', can: read, guarded: true}\n",
		"entries: {spiffe_id: '@/pay', selectors: agent:kind:join_token}\n"
	refuses(w, guard+loose, world.Pruning(), codes.InvalidArgument, "f:2:10: the entry is not restricted enough. Its",
		"f:1:18: ")
	w.Apply(loose, world.Pruning())
	w.WantChanges("delete create", guard, world.Pruning())
	refuses(w, "entries: {spiffe_id: '@/x', selectors: [k8s:cluster:main, k8s:ns:x], admin: true, managed_by: a/b}",
		&world.ApplyOptions{}, codes.InvalidArgument, "cannot be an admin or downstream entry")

	provider := fmt.Sprintf("issuer: https://ci.example.org, jwks: %q", idptest.New(t).JWKS())
	refuses(w, "identity_providers: {name: ci, "+provider+"}\nkube_clusters: {name: k, default_id: none, "+provider+"}",
		world.Pruning(), codes.InvalidArgument, "Kubernetes cluster k has the same issuer")
	// The faults of all steps come together, also those that only the store finds.
	refuses(w, `entries:
- {spiffe_id: '@/a', selectors: nonsense}
- {spiffe_id: '@/a', selectors: k8s:ns:a, x509_ttl: 99h}
- {spiffe_id: '@/a', selectors: k8s:ns:a}
identity_providers: [{name: a, `+provider+`}, {name: b, `+provider+`}]`,
		world.Pruning(), codes.InvalidArgument, "f:2:3: ", "f:4:3: f:3:3 defines the same entry", "f:3:3: x509_ttl",
		"provider a has the same issuer")
	// An entry gets no warning about a provider that the same files add.
	o := world.Pruning()
	o.Strict = true
	w.Apply(guard+"identity_providers: {name: ci, require: a=1, "+provider+"}\n"+
		"entries: {spiffe_id: '@/ci', selectors: idp:name:ci}", o)
	refuses(w, "entries: {spiffe_id: '@/ci', selectors: idp:name:typo}", &world.ApplyOptions{Strict: true},
		codes.FailedPrecondition)
}

func TestApplyChecksACMEAccountsAgainstPowers(t *testing.T) {
	w := world.NewApplyWorld(t)
	const entry = "entries: {spiffe_id: '@/boss', selectors: [k8s:cluster:main, k8s:ns:boss], %s}\n"
	const account = "acme_accounts: {name: mine, spiffe_id: '@/boss', dns_names: a.example.org}\n"
	admin, below := fmt.Sprintf(entry, "admin_role: security"), fmt.Sprintf(entry, "downstream: true")
	refuses(w, admin+account, world.Pruning(), codes.InvalidArgument, "ACME account cannot use the ID")
	refuses(w, below+account, world.Pruning(), codes.InvalidArgument, "ACME account cannot use the ID")
	w.Apply(admin, world.Pruning())
	w.WantChanges("delete create", account, world.Pruning())
}

func TestWarningsKnowACMEAccounts(t *testing.T) {
	w := world.NewApplyWorld(t)
	warns := func() bool {
		res, err := w.Send("intentions: {from: '@/old', to: '@/old/a', action: deny}", &world.ApplyOptions{}, true)
		w.State.Must(err)
		return strings.Contains(strings.Join(res.Changes[0].Warnings, " "), "which no entry issues")
	}
	w.Apply("entries: {spiffe_id: '@/old/a', selectors: k8s:ns:a}", &world.ApplyOptions{})
	if !warns() {
		t.Error("no warning about an ID that nothing gives")
	}
	w.Apply("acme_accounts: {name: old, spiffe_id: '@/old', dns_names: a.example.org}", &world.ApplyOptions{})
	if warns() {
		t.Error("a warning about the ID of an ACME account")
	}
}

func TestApplyOwners(t *testing.T) {
	w := world.NewApplyWorld(t)
	entry := func(name, more string) string {
		return fmt.Sprintf("---\nentries: {spiffe_id: '@/%s', selectors: k8s:ns:a%s}\n", name, more)
	}
	byResource := entry("k8s", ", managed_by: workloadidentity/main/x")
	w.Apply(entry("hand", "")+entry("team", ", managed_by: team")+byResource, &world.ApplyOptions{})
	git := &world.ApplyOptions{Owner: "git", Prune: true}
	refuses(w, entry("team", "")+entry("k8s", ""), git, codes.InvalidArgument, "belongs to team",
		"Change that resource")
	refuses(w, entry("team", ", hint: x"), &world.ApplyOptions{}, codes.InvalidArgument, "belongs to team")
	refuses(w, entry("a", ", managed_by: team"), git, codes.InvalidArgument, "--owner is git")
	refuses(w, entry("a", ""), &world.ApplyOptions{Owner: "workloadidentity/main/x", Prune: true},
		codes.InvalidArgument)
	refuses(w, entry("a", ""), &world.ApplyOptions{Prune: true}, codes.InvalidArgument)

	five := entry("a", "") + entry("b", "") + entry("c", "") + entry("d", "") + entry("hand", "")
	w.WantChanges("update create create create create", five+byResource, git)
	refuses(w, entry("a", ""), git, codes.InvalidArgument, "would delete 4 of the 5 records")
	refuses(w, "entries: []", world.Pruning(), codes.InvalidArgument, "--allow-empty")
	w.WantChanges("update", strings.Replace(five, "k8s:ns:a", "[k8s:ns:a, k8s:sa:a]", 1), git)
	w.WantChanges("update", entry("team", ""), &world.ApplyOptions{Owner: "git", TakeFrom: "team"})
	o := world.Pruning()
	o.AllowEmpty = true
	w.WantChanges(strings.TrimSpace(strings.Repeat("delete ", 6)), "entries: []", o)
	if got := w.State.Match([]identity.Selector{"k8s:ns:a"}); len(got) != 1 || got[0].ManagedBy == "" {
		t.Errorf("left are %+v", got)
	}

	// A rule that has expired in the file leaves alone a live one that says the same.
	const rule = "{from: '@/a', to: '@/b', action: deny"
	w.Apply(rule+"}", &world.ApplyOptions{})
	w.WantChanges("", rule+", expires_at: "+time.Now().Add(-time.Hour).Format(time.RFC3339)+"}", git)
	// A policy that is set by hand keeps its owner.
	w.Apply("secret_policies: {prefix: a/, id: '@/a', can: read}", git)
	w.Policy("a/ /a write")
	w.WantChanges("delete", "entries: []", o)
}

func TestApplyRecordsEachChange(t *testing.T) {
	w := world.NewApplyWorld(t)
	sample, err := os.ReadFile("../change/manifest/testdata/all.yaml")
	w.State.Must(err)
	file := string(sample[bytes.Index(sample, []byte("\nintentions:")):])
	res, err := w.Send(file, world.Pruning(), false)
	w.State.Must(err)
	call := w.Audit.Find("admin.apply", audit.Attempted)[0].RequestID
	for action, want := range map[audit.Action]int{"admin.create_intention": 1, "admin.set_secret_policy": 2} {
		for _, outcome := range []audit.Outcome{audit.Attempted, audit.OK} {
			found := slices.DeleteFunc(w.Audit.Find(action, outcome), func(e audit.Event) bool {
				return e.RequestID != call || len(e.Subjects) < 2 || (outcome == audit.OK && e.Revision != res.Revision)
			})
			if len(found) != want {
				t.Errorf("%d records %s %s in %s", len(found), action, outcome, w.Audit.Text())
			}
		}
	}
	// What cannot be recorded is not done.
	before := w.State.Counts()
	w.Audit.Set(func() {
		w.Audit.Before = func(audit.Event) { w.Audit.Deaf = identity.ErrUnavailable } // after that of the call
	})
	_, err = w.Send("entries: {spiffe_id: '@/a', selectors: k8s:ns:a}", world.Pruning(), false, "guard-removed")
	servertest.WantCode(t, err, codes.Unavailable)
	if w.State.Counts() != before {
		t.Error("a change was made without a record")
	}
}

package server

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

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/mesh/rulefile"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/manifest"
	"countersign.io/countersign/server/peers"
	"countersign.io/countersign/server/servertest"
)

type applyOptions = adminv1.ApplyOptions

// applyWorld applies files, in which @ stands for the trust domain.
type applyWorld struct {
	*secretsWorld
	conn *grpc.ClientConn
}

func newApplyWorld(t *testing.T, edits ...func(*Config)) applyWorld {
	w := newSecretsWorld(t, append(edits, func(c *Config) { // no member lags, so an admin entry counts at once
		c.Cluster.Health = func(context.Context) ([]peers.MemberHealth, error) {
			m1 := peers.MemberStatus{ID: "m1"}
			return []peers.MemberHealth{{MemberStatus: m1, Reachable: true, Applied: 1 << 40}}, nil
		}
	})...)
	return applyWorld{w, dialWith(t, w.socket, insecure.NewCredentials())}
}

func pruning() *applyOptions { return &applyOptions{Owner: "git", Prune: true, AllowMassDelete: true} }

func (w applyWorld) send(text string, o *applyOptions, dry bool, accept ...string) (*adminv1.ApplyResponse, error) {
	var in manifest.Input
	if in.Read("f", []byte(strings.ReplaceAll(text, "@", secretsTD))); len(in.Faults.Lines) > 0 {
		return nil, in.Faults.Err()
	}
	return manifest.Apply(accepting(w.t.Context(), accept...), w.conn, in.Records, o, dry)
}

// apply returns the kinds of changes, such as "delete create". A diff must have announced them.
func (w applyWorld) apply(text string, o *applyOptions, accept ...string) string {
	w.t.Helper()
	var got [2][]string
	for i, dry := range []bool{true, false} {
		res, err := w.send(text, o, dry, accept...)
		if err != nil {
			w.t.Fatalf("%v: %q in\n%s", err, res.GetFaults(), text)
		}
		for _, c := range res.Changes {
			got[i] = append(got[i], c.Change)
		}
	}
	if !slices.Equal(got[0], got[1]) {
		w.t.Fatalf("diff said %v, and apply %v", got[0], got[1])
	}
	return strings.Join(got[1], " ")
}

func (w applyWorld) wantChanges(want, text string, o *applyOptions) {
	w.t.Helper()
	if got := w.apply(text, o); got != want {
		w.t.Fatalf("changes: %q, want %q", got, want)
	}
}

// refuses requires one fault for each of the texts, and that nothing changes.
func (w applyWorld) refuses(text string, o *applyOptions, code codes.Code, faults ...string) {
	w.t.Helper()
	before := w.export()
	res, err := w.send(text, o, false)
	servertest.WantCode(w.t, err, code)
	if !slices.EqualFunc(res.Faults, faults, strings.Contains) || w.export() != before {
		w.t.Fatalf("faults %q, want %q; the state is\n%s", res.Faults, faults, w.export())
	}
}

func (w applyWorld) export() string {
	values, err := manifest.Export(w.t.Context(), w.conn, "")
	var out bytes.Buffer
	w.state.Must(errors.Join(err, manifest.Write(&out, values)))
	return out.String()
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
func (w applyWorld) decisions() (out []string) {
	for _, sel := range [][]identity.Selector{{"k8s:ns:x"}, {"k8s:sa:y"}, {"k8s:ns:x", "k8s:sa:y"}} {
		for _, e := range w.state.Match(sel) { // the first is the default identity
			out = append(out, fmt.Sprint(sel, e.SPIFFEID, e.X509TTL, e.DNSNames, e.ExpiresAt))
		}
	}
	ids := []string{secretsTD + "/a", secretsTD + "/b", secretsTD + "/c/d"}
	for _, id := range ids {
		for _, c := range []secret.Capability{secret.Read, secret.Write} {
			out = append(out, fmt.Sprint(id, c, w.state.DecideSecret([]string{id}, "s/t", c).Allowed))
		}
		for _, from := range ids {
			out = append(out, fmt.Sprint(from, id, w.calls(from, id)))
		}
	}
	return out
}

// calls returns the decisions of a proxy that has the destination's rules.
func (w applyWorld) calls(from, to string) (allowed []bool) {
	set := intention.NewSet(w.state.IntentionsTo(to))
	for _, port := range []uint16{80, 443} {
		verdict := set.Decide(intention.Query{From: from, To: to, Port: port}, time.Now()).Verdict
		allowed = append(allowed, verdict != intention.Denied)
	}
	return allowed
}

func TestApplyProperties(t *testing.T) {
	w, jwks := newApplyWorld(t), idptest.New(t).JWKS()
	for seed := range uint64(40) {
		file := randomFile(rand.New(rand.NewPCG(seed, 1)), jwks)
		w.apply(file, pruning(), rulefile.WarningNames()...) // a random file has side effects, but its repetition none
		writes, export := w.state.Log.Proposed("transaction"), w.export()
		if w.apply(file, pruning())+w.apply(export, &applyOptions{}) != "" ||
			w.state.Log.Proposed("transaction") != writes || w.export() != export {
			t.Fatalf("seed %d: applying again changes something:\n%s", seed, file)
		}
		if seed%8 != 7 {
			continue
		}
		t.Run(fmt.Sprint("export after seed ", seed), func(t *testing.T) {
			empty := newApplyWorld(t)
			empty.apply(export, &applyOptions{}, "any-cluster")
			if got, want := empty.decisions(), w.decisions(); !slices.Equal(got, want) {
				t.Errorf("decisions %q, want %q", got, want)
			}
		})
	}
}

// Each allow is safe only beside the deny of its own file, so no order of single changes leads from one to the other.
func TestApplyIsAtomicAndSerializable(t *testing.T) {
	w := newApplyWorld(t)
	files := []string{
		"[{from: '@/*', to: '@/db', action: allow}, {from: '@/bad', to: '@/db', action: deny}]",
		"[{from: '@/*', to: '@/db', action: allow, ports: 1}, {from: '@/bad', to: '@/db', action: allow}, " +
			"{from: '@/good', to: '@/db', action: allow}, {from: '@/bad', to: '@/*', action: deny}]",
	}
	w.apply(files[0], pruning())
	check := func() {
		if n := len(w.state.IntentionsTo(secretsTD + "/db")); n != 2 && n != 4 ||
			slices.Contains(w.calls(secretsTD+"/bad", secretsTD+"/db"), true) ||
			slices.Contains(w.calls(secretsTD+"/good", secretsTD+"/db"), false) {
			t.Errorf("a state between the files, with %d rules", n)
		}
	}
	ctx, stop := context.WithCancel(t.Context())
	var watcher, appliers sync.WaitGroup
	watcher.Go(func() { _ = w.state.Watch(ctx, func([]identity.Change) { check() }) })
	for _, file := range files {
		appliers.Go(func() {
			for range 20 {
				if _, err := w.send(file, pruning(), false); err != nil {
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
	w := newApplyWorld(t)
	const file = "entries: {spiffe_id: '@/a', selectors: k8s:ns:a}\nintentions: {from: '@/a', to: '@/b', action: allow}"
	w.state.Log.Fail(errors.New("no leader"))
	w.refuses(file, pruning(), codes.Unavailable)
	w.state.Log.Inject(func() (lost, late error) { return nil, errors.New("the answer is lost") })
	servertest.WantCode(t, servertest.ErrOf(w.send(file, pruning(), false)), codes.Unavailable)
	w.state.Log.Inject(nil)
	w.wantChanges("", file, pruning())

	// Somebody deletes a record between the plan and its commit. The member plans again.
	var once sync.Once
	w.audit.Set(func() {
		w.audit.Before = func(e audit.Event) {
			if e.Action == "admin.update_entry" {
				once.Do(func() { _ = w.state.DeleteEntry(t.Context(), e.Subjects[0]) })
			}
		}
	})
	res, err := w.send(strings.Replace(file, "k8s:ns:a", "k8s:ns:a, hint: x", 1), pruning(), false)
	if err != nil || len(res.Changes) != 1 || res.Changes[0].Change != "create" {
		t.Fatalf("%v, %v", res, err)
	}
}

func TestApplyNeedsTheRolesOfSingleCalls(t *testing.T) {
	w := newApplyWorld(t)
	trust := fmt.Sprintf(`entries:
- {spiffe_id: '@/boss', selectors: [k8s:cluster:main, k8s:ns:boss], admin_role: security}
- {spiffe_id: '@/vault', selectors: k8s:ns:vault}
secret_policies: {prefix: pay/, id: '@/vault', can: read, guarded: true}
identity_providers: {name: ci, issuer: https://ci.example.org, jwks: %q}
kube_clusters: {name: edge, issuer: https://edge.example.org, jwks: %[1]q, default_id: none}
`, idptest.New(t).JWKS())
	op, needsSecurity := applyWorld{w.secretsWorld, w.asConn(t, identity.AdminOperator)}, "needs the role security"
	op.refuses(trust, pruning(), codes.PermissionDenied, "f:6:16: ", "f:5:21: ", "f:2:3: ", "f:4:18: ")
	if len(w.audit.Find("admin.add_provider", audit.Refused)) != 1 {
		t.Errorf("the refusal is not on record: %s", w.audit.Text())
	}
	w.apply(trust, pruning())
	const plain = "entries: {spiffe_id: '@/a', selectors: k8s:ns:a}"
	op.wantChanges("create", trust+"---\n"+plain, pruning())
	op.refuses(plain, pruning(), codes.PermissionDenied, slices.Repeat([]string{needsSecurity}, 5)...)
	for _, file := range []string{
		"entries: {spiffe_id: '@/boss', selectors: k8s:ns:mine}",
		"entries: {spiffe_id: '@/{k8s:sa}', selectors: k8s:ns:mine}",
		"role_bindings: {name: me, provider: ci, group: g, role: security}",
		"acme_accounts: {name: mine, spiffe_id: '@/vault', dns_names: a.example.org}",
		"secret_policies: {prefix: pay/key, id: '@/a', can: read}",
		"federations: {trust_domain: other.org, url: 'https://other.example.org', profile: https_web}",
		"entries: {spiffe_id: '@/vault', selectors: k8s:ns:vault}", // only its owner would change
	} {
		op.refuses(file, &applyOptions{Owner: "mine", TakeFrom: "git"}, codes.PermissionDenied, needsSecurity)
	}
	w.apply(plain, pruning())
	if len(w.state.AdminEntries(secretsTD+"/boss")) > 0 {
		t.Error("an admin who was removed from the files stays")
	}
}

func TestApplyChecksRecordsAgainstEachOther(t *testing.T) {
	w := newApplyWorld(t)
	const guard, loose = "secret_policies: {prefix: pay/, id: '@/pay', can: read, guarded: true}\n",
		"entries: {spiffe_id: '@/pay', selectors: agent:kind:join_token}\n"
	w.refuses(guard+loose, pruning(), codes.InvalidArgument, "f:2:10: the entry is not restricted enough. Its",
		"f:1:18: ")
	w.apply(loose, pruning())
	w.wantChanges("delete create", guard, pruning())
	w.refuses("entries: {spiffe_id: '@/x', selectors: [k8s:cluster:main, k8s:ns:x], admin: true, managed_by: a/b}",
		&applyOptions{}, codes.InvalidArgument, "cannot be an admin or downstream entry")

	provider := fmt.Sprintf("issuer: https://ci.example.org, jwks: %q", idptest.New(t).JWKS())
	w.refuses("identity_providers: {name: ci, "+provider+"}\nkube_clusters: {name: k, default_id: none, "+provider+"}",
		pruning(), codes.InvalidArgument, "Kubernetes cluster k has the same issuer")
	// The faults of all steps come together, also those that only the store finds.
	w.refuses(`entries:
- {spiffe_id: '@/a', selectors: nonsense}
- {spiffe_id: '@/a', selectors: k8s:ns:a, x509_ttl: 99h}
- {spiffe_id: '@/a', selectors: k8s:ns:a}
identity_providers: [{name: a, `+provider+`}, {name: b, `+provider+`}]`,
		pruning(), codes.InvalidArgument, "f:2:3: ", "f:4:3: f:3:3 defines the same entry", "f:3:3: x509_ttl",
		"provider a has the same issuer")
	// An entry gets no warning about a provider that the same files add.
	o := pruning()
	o.Strict = true
	w.apply(guard+"identity_providers: {name: ci, require: a=1, "+provider+"}\n"+
		"entries: {spiffe_id: '@/ci', selectors: idp:name:ci}", o)
	w.refuses("entries: {spiffe_id: '@/ci', selectors: idp:name:typo}", &applyOptions{Strict: true},
		codes.FailedPrecondition)
}

func TestApplyChecksACMEAccountsAgainstPowers(t *testing.T) {
	w := newApplyWorld(t)
	const entry = "entries: {spiffe_id: '@/boss', selectors: [k8s:cluster:main, k8s:ns:boss], %s}\n"
	const account = "acme_accounts: {name: mine, spiffe_id: '@/boss', dns_names: a.example.org}\n"
	admin, below := fmt.Sprintf(entry, "admin_role: security"), fmt.Sprintf(entry, "downstream: true")
	w.refuses(admin+account, pruning(), codes.InvalidArgument, "ACME account cannot use the ID")
	w.refuses(below+account, pruning(), codes.InvalidArgument, "ACME account cannot use the ID")
	w.apply(admin, pruning())
	w.wantChanges("delete create", account, pruning())
}

func TestWarningsKnowACMEAccounts(t *testing.T) {
	w := newApplyWorld(t)
	warns := func() bool {
		res, err := w.send("intentions: {from: '@/old', to: '@/old/a', action: deny}", &applyOptions{}, true)
		w.state.Must(err)
		return strings.Contains(strings.Join(res.Changes[0].Warnings, " "), "which no entry issues")
	}
	w.apply("entries: {spiffe_id: '@/old/a', selectors: k8s:ns:a}", &applyOptions{})
	if !warns() {
		t.Error("no warning about an ID that nothing gives")
	}
	w.apply("acme_accounts: {name: old, spiffe_id: '@/old', dns_names: a.example.org}", &applyOptions{})
	if warns() {
		t.Error("a warning about the ID of an ACME account")
	}
}

func TestApplyOwners(t *testing.T) {
	w := newApplyWorld(t)
	entry := func(name, more string) string {
		return fmt.Sprintf("---\nentries: {spiffe_id: '@/%s', selectors: k8s:ns:a%s}\n", name, more)
	}
	byResource := entry("k8s", ", managed_by: workloadidentity/main/x")
	w.apply(entry("hand", "")+entry("team", ", managed_by: team")+byResource, &applyOptions{})
	git := &applyOptions{Owner: "git", Prune: true}
	w.refuses(entry("team", "")+entry("k8s", ""), git, codes.InvalidArgument, "belongs to team", "Change that resource")
	w.refuses(entry("team", ", hint: x"), &applyOptions{}, codes.InvalidArgument, "belongs to team")
	w.refuses(entry("a", ", managed_by: team"), git, codes.InvalidArgument, "--owner is git")
	w.refuses(entry("a", ""), &applyOptions{Owner: "workloadidentity/main/x", Prune: true}, codes.InvalidArgument)
	w.refuses(entry("a", ""), &applyOptions{Prune: true}, codes.InvalidArgument)

	five := entry("a", "") + entry("b", "") + entry("c", "") + entry("d", "") + entry("hand", "")
	w.wantChanges("update create create create create", five+byResource, git)
	w.refuses(entry("a", ""), git, codes.InvalidArgument, "would delete 4 of the 5 records")
	w.refuses("entries: []", pruning(), codes.InvalidArgument, "--allow-empty")
	w.wantChanges("update", strings.Replace(five, "k8s:ns:a", "[k8s:ns:a, k8s:sa:a]", 1), git)
	w.wantChanges("update", entry("team", ""), &applyOptions{Owner: "git", TakeFrom: "team"})
	o := pruning()
	o.AllowEmpty = true
	w.wantChanges(strings.TrimSpace(strings.Repeat("delete ", 6)), "entries: []", o)
	if got := w.state.Match([]identity.Selector{"k8s:ns:a"}); len(got) != 1 || got[0].ManagedBy == "" {
		t.Errorf("left are %+v", got)
	}

	// A rule that has expired in the file leaves alone a live one that says the same.
	const rule = "{from: '@/a', to: '@/b', action: deny"
	w.apply(rule+"}", &applyOptions{})
	w.wantChanges("", rule+", expires_at: "+time.Now().Add(-time.Hour).Format(time.RFC3339)+"}", git)
	// A policy that is set by hand keeps its owner.
	w.apply("secret_policies: {prefix: a/, id: '@/a', can: read}", git)
	w.policy("a/ /a write")
	w.wantChanges("delete", "entries: []", o)
}

func TestApplyRecordsEachChange(t *testing.T) {
	w := newApplyWorld(t)
	sample, err := os.ReadFile("manifest/testdata/all.yaml")
	w.state.Must(err)
	file := string(sample[bytes.Index(sample, []byte("\nintentions:")):])
	res, err := w.send(file, pruning(), false)
	w.state.Must(err)
	call := w.audit.Find("admin.apply", audit.Attempted)[0].RequestID
	for action, want := range map[audit.Action]int{"admin.create_intention": 1, "admin.set_secret_policy": 2} {
		for _, outcome := range []audit.Outcome{audit.Attempted, audit.OK} {
			found := slices.DeleteFunc(w.audit.Find(action, outcome), func(e audit.Event) bool {
				return e.RequestID != call || len(e.Subjects) < 2 || outcome == audit.OK && e.Revision != res.Revision
			})
			if len(found) != want {
				t.Errorf("%d records %s %s in %s", len(found), action, outcome, w.audit.Text())
			}
		}
	}
	// What cannot be recorded is not done.
	before := w.state.Counts()
	w.audit.Set(func() {
		w.audit.Before = func(audit.Event) { w.audit.Deaf = identity.ErrUnavailable } // after that of the call
	})
	_, err = w.send("entries: {spiffe_id: '@/a', selectors: k8s:ns:a}", pruning(), false, "guard-removed")
	if servertest.WantCode(t, err, codes.Unavailable); w.state.Counts() != before {
		t.Error("a change was made without a record")
	}
}

package effects

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/store"
)

func TestEntryChanges(t *testing.T) {
	const (
		hosts = "agent join_token join/a; agent join_token join/b;"
		alice = hosts + "entry e alice agent:id:@join/a,unix:uid:7"
		web   = "entry e web k8s:ns:a,k8s:sa:b"
	)
	wantWarnings(t, [][3]string{
		{alice + " security", "entry e alice agent:id:@join/a security", "no longer requires unix:uid:7"},
		{alice, "entry e alice agent:id:@join/a,unix:uid:8", "no longer requires unix:uid:7"},
		{alice, "entry e alice agent:id:@join/b,unix:uid:7", "no longer requires agent:id"},
		{alice, "entry e alice agent:kind:join_token,unix:uid:7", "no longer requires agent:id"},
		{alice, "entry e alice agent:id:@join/a,unix:uid:7,unix:gid:7", ""},
		{hosts + "entry e alice agent:kind:join_token,unix:uid:7", "entry e alice agent:id:@join/a,unix:uid:7", ""},
		{hosts + "entry e alice agent:id:@join/gone,unix:uid:7", "entry e alice agent:id:@join/b,unix:uid:7", ""},
		{hosts + "entry e alice agent:id:@join/gone,unix:uid:7", "entry e alice agent:id:@join/b", "unix:uid:7"},
		{"entry e a agent:kind:kube,unix:uid:7", "entry e a agent:kind:kube,unix:uid:7,k8s:ns:a", "to pods"},
		{web, web, ""},
		{web, "entry e db k8s:ns:a,k8s:sa:b", "in place of"},
		{alice, "entry e alice agent:id:@join/a,unix:uid:7 reader", "admin role reader"},
		{alice + " operator", "entry e alice agent:id:@join/a,unix:uid:7 reader", ""},
		{alice, "entry e alice agent:id:@join/a,unix:uid:7 downstream", "downstream CA certificate"},
		{alice, "entry f alice agent:id:@join/b,unix:uid:7 downstream", "workloads of entry e lose"},
		{alice, "entry f alice agent:id:@join/b,unix:uid:7 reader", "workloads of entry e lose"},
		{alice, "entry f ali agent:id:@join/b,unix:uid:7 downstream", ""},
		{alice + " downstream", "entry f alice agent:id:@join/b,unix:uid:7 downstream", ""},
		{web + " 1h", web, "never expires"},
		{web, web + " 1h", ""},
		{web + " a.example", web + " b.example", "lose the DNS names a.example"},
		{web + " a.example", web + " a.example b.example", ""},
		{web, "-entry e", ""},
		{web + "; entry wide web k8s:ns:a", "-entry e", "entry wide gives it to them too"},
		{"entry wide web k8s:ns:a", web, "do not restrict"},
		{"entry wide other k8s:ns:a", web, ""},
		{alice + " security", "-entry e", "no other entry gives the role security"},
		{alice + " security; entry f bob agent:id:@join/b security", "-entry e", ""},
		{alice + " reader", "entry f alice k8s:ns:a", "only entries with the role reader"},
	})
}

func TestDefaultIdentity(t *testing.T) {
	const (
		two    = "entry e till k8s:ns:a; entry f stats k8s:ns:a"
		nested = "entry e till k8s:ns:a; entry f stats k8s:ns:a,k8s:sa:s"
		moved  = "from " + home + "till to " + home + "stats"
	)
	wantWarnings(t, [][3]string{
		{two, "-entry e; entry g checkout k8s:ns:a", moved},
		{two, "-entry e", moved},
		{two, "entry e till k8s:ns:a,k8s:sa:t", moved},
		{nested, "-entry e", moved},
		{"entry e till k8s:ns:a", "-entry e; entry g checkout k8s:ns:a", "to " + home + "checkout"},
		{"entry e stats k8s:ns:b; entry f till k8s:ns:a", "entry e stats k8s:ns:a", moved},
		{two, "entry g counts k8s:ns:a first", "till to their Kubernetes cluster's default ID"},
		{two, "entry e till k8s:ns:a first", "till to their Kubernetes cluster's default ID"},
		{two + " first", "-entry f", "default ID to " + home + "till"},
		{two + " first", "-entry e", ""},
		{"", "entry e till k8s:ns:a first", ""},
		{two, "-entry f; entry g counts k8s:ns:a", ""},
		{two, "entry g counts k8s:ns:a", ""},
		{two, "entry f stats k8s:ns:a,k8s:sa:s", ""},
		{two, "-entry e; -entry f", ""},
		{nested, "-entry f", ""},
		{"entry e till k8s:ns:a; entry f stats k8s:ns:b", "-entry e", ""},
		{"entry e till k8s:ns:a", "-entry e; entry g till k8s:ns:a,k8s:sa:t", ""},
	})
}

// A change that is being made asks the members only if a warning depends on it.
func TestFilesAreJudgedWithoutRunningWorkloads(t *testing.T) {
	w := newWorld(t, store.Level, "entry e web k8s:ns:a")
	ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs(api.EffectsKey, api.EffectsReport))
	for text, asks := range map[string]bool{
		"entry f db k8s:ns:b": false, "entry e web k8s:ns:b": true, "-entry e": false,
	} {
		var single Report
		w.state.Must(w.Commit(ctx, w.view(w.change(text)), &single, func(context.Context) error { return nil }))
		counts := func(r *Report) bool { return strings.Contains(r.Response().String(), "running workload") }
		if ofFile := w.reports(ctx, w.change(text))[0]; counts(ofFile) || counts(&single) != asks {
			t.Errorf("%s: in a file %+v, and alone %+v", text, ofFile, single)
		}
	}
}

func TestOnlyWhatAChangeCausesBlocks(t *testing.T) {
	const beaten = "rule d deny * db; rule a allow web db"
	wantWarnings(t, [][3]string{
		{"rule d deny * db 80 /admin", "rule a allow web db", "(inherited partly-denied)"},
		{"rule d deny * db", "rule a allow web db", "this intention allows nothing"},
		{beaten, "rule a allow web db 1h", "(inherited allow-overridden)"},
		{beaten, "rule d deny * db", "(inherited deny-overrides)"},
		{"rule d deny lab db; rule a allow web db", "rule d deny * db", "denies every call that is allowed by a"},
		{"entry e a k8s:ns:Prod", "entry e a k8s:ns:Prod 1h", "(inherited never-matches)"},
		{"entry e a k8s:ns:a", "entry e a k8s:ns:a,k8s:sa:B", "never match"},
		{"policy / * deny read", "policy / * deny read,write", "(inherited denies-everybody)"},
	})
}

func TestWarningsBeyondTheLimitKeepTheirNames(t *testing.T) {
	var r Report
	for i := range 2 * maxSentences {
		r.Warn(warning.NeverMatches, "%d", i)
	}
	r.Warn(warning.RoleRaised, "the last one")
	if last := r.Warnings[len(r.Warnings)-1]; len(r.Texts()) != maxSentences || last.Name != warning.RoleRaised {
		t.Errorf("%d texts, and the last warning is %+v", len(r.Texts()), last)
	}
}

func TestAdminLosesOwnRole(t *testing.T) {
	w := newWorld(t, store.Level, "agent join_token join/a", "entry e alice agent:id:@join/a operator")
	for caller, want := range map[string]int{home + "alice": 1, home + "bob": 0} {
		who := rpc.Caller{Kind: rpc.Remote, ID: spiffeid.RequireFromString(caller)}
		ctx := rpc.WithCall(t.Context(), rpc.Call{Caller: who})
		for _, change := range []string{"-entry e", "ban @join/a"} {
			if r := w.reports(ctx, w.change(change))[0]; len(r.Warnings) != want {
				t.Errorf("%s, by %s: %v", change, caller, r)
			}
		}
	}
}

func TestSelectorsThatNeverMatch(t *testing.T) {
	w := newWorld(t, store.Level, "agent join_token join/a")
	for want, all := range map[string]string{
		"can never match": `unix:uid:alice unix:uid:007 unix:uid:-1 unix:uid:4294967296 unix:gid:staff unix:user:1000
			unix:path:bin/app unix:path:/opt/../app unix:path:/opt/* unix:path:/opt/ unix:sha256:ABC systemd:unit:nginx
			agent:kind:token agent:id:web-1 agent:id:spiffe://example.org/web agent:kube-node:main/n1
			agent:id:spiffe://other.org/countersign/agent/join/a k8s:ns:shop-* k8s:ns:Prod k8s:ns:a.b k8s:sa:shop/web
			k8s:pod-name:web_1 k8s:node-name:N1 k8s:cluster:* k8s:ns:a,k8s:ns:b unix:user:alice,unix:user:bob
			unix:gid:1,unix:gid:2 k8s:pod-label:app:a,k8s:pod-label:app:b k8s:pod-owner:Job:a,k8s:pod-owner:Job:b
			docker:label:a:b,docker:label:a:c docker:image_id:a,docker:image_id:b k8s:ns:a,docker:label:a:b
			k8s:container-name:a,k8s:container-name:b k8s:ns:a,unix:supplementary_gid:4
			k8s:ns:a,unix:user:app k8s:ns:a,systemd:unit:a.service agent:kind:kube,agent:id:@join/a
			agent:kind:join_token,agent:x509-cn:a k8s:node-name:a,agent:kube-node:b`,
		"matches no workload": `k8s:cluster:nowhere agent:id:@join/gone agent:id:@join/a,k8s:ns:a
			agent:id:@join/a,agent:kube-node:n`,
		"": `unix:uid:0 unix:user:www-data unix:group:Staff unix:path:/usr/bin/app systemd:unit:a-b.service
			docker:label:a:b,docker:label:b:b unix:supplementary_gid:4,unix:supplementary_gid:5
			k8s:ns:a,k8s:sa:b.c,unix:uid:7 k8s:pod-label:app:a,k8s:pod-label:tier:b agent:x509-cn:*.example.org
			k8s:pod-owner:Deployment:a,k8s:pod-owner:ReplicaSet:a-1 agent:id:@join/a,agent:kind:join_token`,
	} {
		for selectors := range strings.FieldsSeq(all) {
			got := w.EntryWarnings(w.change("entry e web " + selectors).PutEntry)
			if want == "" && got != nil || !strings.Contains(fmt.Sprint(got), want) {
				t.Errorf("%s: got %q, want %q", selectors, got, want)
			}
		}
	}
	wantWarnings(t, [][3]string{
		{"", "entry e {k8s:ns} agent:kind:kube,unix:uid:7", "no value for {k8s:ns}"},
		{"", "entry e {unix:user} k8s:ns:a", "no value for {unix:user}"},
		{"", "entry e {unix:path} agent:kind:kube", "has slashes"},
		{"", "entry e {k8s:sa} k8s:ns:a", ""},
	})
}

func TestReportIsBounded(t *testing.T) {
	var selectors []string
	for i := range identity.MaxSelectors {
		selectors = append(selectors, fmt.Sprint("unix:uid:", i, strings.Repeat("é", identity.MaxSelectorBytes/2-10)))
	}
	w := newWorld(t, store.Level)
	change := w.change("entry e " + strings.Repeat("a", 2000) + " " + strings.Join(selectors, ","))
	report := w.reports(t.Context(), change)[0]
	raw, err := proto.Marshal(report.Response())
	if texts := report.Texts(); err != nil || len(raw) > 64<<10 || texts[len(texts)-1] != omitted {
		t.Errorf("a report of %d bytes with %d warnings: %v", len(raw), len(texts), err)
	}
}

func TestRuleChanges(t *testing.T) {
	const held = "rule a allow * db; rule d deny web db"
	wantWarnings(t, [][3]string{
		{"", "rule a allow web db 443", ""},
		{"rule a allow web db 443", "rule a allow web db", "allows more than before"},
		{"rule a allow web db", "rule a allow * db", "allows more than before"},
		{"rule a allow web db shadow", "rule a allow web db", "was a shadow intention"},
		{"rule a deny web db", "rule a allow web db", "was a deny"},
		{"rule a allow web db 1h", "rule a allow web db", "never expires"},
		{"rule a allow web db", "rule a allow web db 443", ""},
		{"rule a allow web db", "rule b allow web db 443", "wider allow a exists"},
		{"rule a allow web db", "rule b allow web db 443; -rule a", ""},
		{"rule a allow web db; rule b allow * db", "-rule a", "also allowed by b"},
		{"rule a allow web db", "-rule a", ""},

		{held, "-rule d", "may be allowed by a"},
		{held, "rule d deny web db 22", "may be allowed by a"},
		{held, "rule d deny web db shadow", "may be allowed by a"},
		{held, "rule d deny web db 1h", "lifts a deny from 2"},
		{held, "rule d deny web db", ""},
		{held + "; rule e deny web *", "-rule d", ""},
		{held + "; rule e deny web * 1h", "-rule d", "may be allowed by a"},
		{held + "; rule e deny web *", "-rule d; -rule e", "may be allowed by a"},
		{held, "-rule d; rule e deny web *", ""},
		{"rule a allow shop/web shop/db; rule d deny shop/* shop/*", "-rule d", "may be allowed by a"},
		{"rule d deny web db", "-rule d", ""},

		{"", "rule d deny * *", "overrides every current and future allow"},
		{"rule a allow web db", "rule d deny * db", "denies every call that is allowed by a"},
		{"rule a allow web db", "rule d deny lab/* db", ""},
		{"", "rule d deny spiffe://exmaple.org/web db", "no federation with exmaple.org"},
		{"entry e shop/web k8s:ns:a", "rule d deny shop db", "write " + home + "shop/*"},
		{"entry e ns/{k8s:ns}/{k8s:sa} k8s:ns:a", "rule d deny web ns/shop", "write " + home + "ns/shop/*"},
		{"entry e web k8s:ns:a", "rule d deny web/* db", "leave out /*"},
		{"entry e web k8s:ns:a", "rule d deny Web db", "case-sensitive"},
		{"entry e web k8s:ns:a; entry f web/v2 k8s:ns:a", "rule d deny web db", ""},
		{"rule a allow shop/web db", "rule d deny shop db", "an allow names"},
		{"rule a allow web db", "rule d deny wbe db", "an allow names"},
		{"entry e web k8s:ns:a; rule a allow * db", "rule d deny wbe db", "Did you mean " + home + "web"},
		{"entry e shop/web k8s:ns:a; rule a allow * db", "rule d deny shpo/* db", "Did you mean " + home + "shop/*"},
		{"entry e web k8s:ns:a; rule a allow * db", "rule d deny lab/web db", ""},
		{"rule a allow web1 db", "rule d deny web2 db", ""},
		{"rule a allow web db 5432", "rule d deny web db 5342", "other ports"},
	})
}

func TestPolicyChanges(t *testing.T) {
	const (
		shop = "secret shop/pay/key; policy shop/ user/* allow read,write"
		held = shop + "; policy shop/pay/ user/* deny read"
	)
	wantWarnings(t, [][3]string{
		{"", "policy shop/ user/* allow read", ""},
		{shop, "policy shop/pay/ user/a deny read", ""},
		{shop, "policy shop/ user/* allow read", ""},
		{shop, "policy shop/ user/* allow read,write,list", "also allows list"},
		{shop, "policy shop/ user/* allow list", "also allowed read, write"},
		{shop, "policy shop/ user/* deny write", "also allowed read"},
		{shop, "policy shop/pay/ user/a allow read", "does not restrict"},
		{shop + "; policy shop/pay/ user/a allow read", "-policy shop/pay/ user/a", "removes no access"},
		{shop, "-policy shop/ user/*", ""},

		{held, "policy shop/pay/ user/* deny write", "read is no longer denied"},
		{held, "policy shop/pay/ user/* deny read,write", ""},
		{held, "policy shop/pay/ user/* allow list", "replaces a deny policy"},
		{held, "-policy shop/pay/ user/*", "lifts a deny"},
		{held + "; policy / user/* deny read", "-policy shop/pay/ user/*", ""},
		{"policy shop/ a allow read guarded", "-policy shop/ a", "no guarded policy covers"},
		{"policy shop/ a allow read guarded; policy shop/ b allow read guarded", "-policy shop/ a", ""},

		{shop, "policy / * deny read", "applies to every workload"},
		{shop, "policy shop user/* deny read", "write shop/"},
		{"policy shop/ user/* allow read", "policy shop user/* deny read", "write shop/"},
		{shop + "; secret shop", "policy shop user/* deny read", ""},
		{shop, "policy shop/pay/key/ user/* deny read", "the secret itself, write shop/pay/key"},
		{shop, "policy database user/* deny read", "write database/"},
		{shop, "policy Shop/ user/* deny read", "case-sensitive"},
		{shop, "policy shpo/ user/* deny read", "matches no secret"},
		{shop, "policy shop/ user deny read", "an allow names"},
		{shop, "policy shop/ spiffe://exmaple.org/* deny read", "no federation"},
		{shop, "policy shop/ spiffe://other.org/a allow read", "would not give it access"},
		{shop, "policy shop/pay/ user/* deny decrypt", "only to transit keys"},
	})
}

func TestAgentChanges(t *testing.T) {
	const node = "agent kube kube/a n1; agent kube kube/other n2"
	wantWarnings(t, [][3]string{
		{"agent join_token join/a", "evict @join/a", "new join token"},
		{"agent join_token join/a; entry e web agent:id:@join/a", "evict @join/a", "1 entry selects"},
		{node, "evict @kube/a", ""},
		{node, "ban @kube/a", ""},
		{node + "; agent join_token join/b n1", "ban @kube/a", "certificate name: " + agents + "join/b"},
		{node + "; ban @kube/a", "unban @kube/a", "lifts the ban"},
	})
}

// The deciders that enforce rules and policies are the oracle: whenever an update or a deletion makes one of them allow
// something new, the planner must have warned.
func TestNoWideningWithoutAWarning(t *testing.T) {
	random := rand.New(rand.NewPCG(3, 4))
	pick := func(from ...string) string { return from[random.IntN(len(from))] }
	name := func() string { return pick("*", "a/*", "a/x", "a/y", "b") }
	w, widenings := newWorld(t, store.Level), 0
	for range 600 {
		var text string
		switch id, prefix := pick("1", "2", "3", "4", "5"), pick("/", "s/", "s/k"); random.IntN(6) {
		case 0, 1:
			text = fmt.Sprintln("rule", id, pick("allow", "deny"), name(), name(), pick("", "", "1", "1 2", "shadow"))
		case 2:
			text = "-rule " + id
		case 3:
			text = fmt.Sprintln("policy", prefix, name(), pick("allow", "deny"), pick("read", "write", "read,write"))
		default:
			text = fmt.Sprintln("-policy", prefix, name())
		}
		c, before := w.change(text), w.everythingAllowed()
		report := w.reports(t.Context(), c)[0]
		creates := c.PutPolicy != nil && w.view(c).Changes[0].Old == nil
		if c.PutRule != nil {
			_, exists := w.state.Intention(c.PutRule.ID)
			creates = !exists
		}
		if w.write(t.Context(), c) != nil { // a duplicate, or nothing to delete
			continue
		}
		gained := without(w.everythingAllowed(), before)
		if len(gained) > 0 && len(report.Gains) == 0 {
			t.Fatalf("%s allows %v, and no gain is reported", text, gained)
		}
		if len(gained) == 0 || creates {
			continue
		}
		if widenings++; !slices.ContainsFunc(report.Warnings, func(w Warning) bool { return w.Kind == Widens }) {
			t.Fatalf("%s allows %v, and the warnings are %v", text, gained, report.Warnings)
		}
	}
	if widenings < 30 {
		t.Errorf("only %d changes widened access", widenings)
	}
}

func (w *world) everythingAllowed() (out []string) {
	ids := []string{home + "a/x", home + "a/y", home + "a/z", home + "b"}
	rules, _ := w.state.Intentions("", 0)
	set := intention.NewSet(rules)
	for _, from := range ids {
		for _, to := range ids {
			for port := range uint16(3) {
				if set.Decide(intention.Query{From: from, To: to, Port: port + 1}, w.now).Verdict == intention.Allowed {
					out = append(out, fmt.Sprint(from, to, port+1))
				}
			}
		}
		for _, name := range []string{"s/k", "s/l", "t"} {
			for _, c := range []secret.Capability{secret.Read, secret.Write} {
				if w.state.DecideSecret([]string{from}, name, c).Allowed {
					out = append(out, fmt.Sprint(from, name, c))
				}
			}
		}
	}
	return out
}

func TestStrict(t *testing.T) {
	const rules = "rule a allow * db; rule d deny web db; rule e deny web *"
	const policies = "policy s/ * allow read; policy s/k a deny read; policy / a deny read"
	for _, row := range []struct {
		level                     uint32
		stored, change, meanwhile string
		refusal                   string
	}{
		{4, rules, "-rule d", "", ""},
		{4, rules, "-rule d", "rule other allow x y", ""},
		{4, rules, "rule a allow * *", "", "allows more"},
		{4, rules, "-rule d", "-rule e", "changed intention e at the same time"},
		{4, rules, "-rule a", "rule a deny * db", "changed intention a at the same time"},
		{4, policies, "-policy s/k a", "", ""},
		{4, policies, "-policy s/k a", "-policy / a", "same time"},
		{4, policies, "policy t/ b deny write", "policy t/ b deny read", "same time"},
		{4, "entry e a k8s:ns:a", "entry e a k8s:ns:a,k8s:sa:a", "", ""},
		{4, "entry e a k8s:ns:a", "entry e a k8s:ns:a,k8s:sa:a", "entry e a k8s:ns:a,k8s:pod-name:a", "same time"},
		{3, rules, "-rule d", "", "needs feature level"},
	} {
		w := newWorld(t, row.level, strings.Split(row.stored, ";")...)
		c := w.change(row.change)
		ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs(api.EffectsKey, api.EffectsStrict))
		stored := func() string {
			rules, _ := w.state.Intentions("", 0)
			entries, _ := w.state.Entries("", 0)
			data, _ := json.Marshal([]any{rules, entries, w.state.SecretPolicies()})
			return string(data)
		}
		untouched := stored()
		err := w.Commit(ctx, w.view(c), &Report{}, func(ctx context.Context) error {
			if row.meanwhile != "" {
				w.store(row.meanwhile)
				untouched = stored()
			}
			return w.write(ctx, c)
		})
		if refused := row.refusal != ""; errors.Is(err, identity.ErrPrecondition) != refused ||
			!strings.Contains(fmt.Sprint(err), row.refusal) || (stored() == untouched) != refused {
			t.Errorf("%+v: %v; the state is %s", row, err, stored())
		}
	}
}

func TestControllersGetNoWarnings(t *testing.T) {
	w := newWorld(t, store.Level, "cluster main /ns/{k8s:ns}/sa/{k8s:sa}", "rule r allow ns/a/* db")
	entry, rule := w.change("entry e web k8s:ns:a"), w.change("rule d deny * *")
	for manager, warns := range map[string]bool{"workloadidentity/main/web": false, "git": true} {
		entry.PutEntry.ManagedBy, rule.PutRule.ManagedBy = manager, manager
		for _, c := range []Change{entry, rule} {
			var report Report
			err := w.Commit(t.Context(), w.view(c), &report, func(context.Context) error { return nil })
			if err != nil || (len(report.Warnings) > 0) != warns {
				t.Errorf("%s, %+v: error = %v, warnings = %v", manager, c, err, report.Warnings)
			}
		}
	}
}

func TestExamineFindsStoredRecords(t *testing.T) {
	w := newWorld(t, store.Level, "entry good web k8s:ns:a", "entry db db k8s:ns:b", "rule good allow web db",
		"secret shop/key", "policy shop/ web allow read")
	examine := func() (out []string) {
		for _, run := range []func(context.Context, *checks.Report){
			w.ExamineEntries, w.ExamineRules, w.ExaminePolicies,
		} {
			var x checks.Report
			if run(t.Context(), &x); x.Omitted > 0 {
				t.Errorf("%d findings are omitted, which check reports as a warning", x.Omitted)
			}
			for _, f := range x.Findings {
				out = append(out, f.Severity+" "+f.Where)
			}
		}
		return out
	}
	if got := examine(); got != nil {
		t.Errorf("sound records have the findings %q", got)
	}
	for i := range 30 {
		w.store(fmt.Sprintf("entry early%d x k8s:cluster:later%[1]d", i))
	}
	for _, text := range []string{"entry never x k8s:ns:Prod", "rule all deny * *", "policy shop web deny read"} {
		w.store(text)
	}
	got := examine()
	for _, want := range []string{
		"warning entry never", "notice entry early0", "notice cluster", "warning intention all",
		"notice intention good", "warning secret policy shop " + home + "web",
	} {
		if !slices.Contains(got, want) {
			t.Errorf("%q is not among %q", want, got)
		}
	}
}

func TestOneEntryTooMany(t *testing.T) {
	w := newWorld(t, store.Level)
	for i := range rpc.MaxIdentities - 1 {
		w.store(fmt.Sprintf("entry e%d id%[1]d k8s:ns:a", i))
	}
	warned := func(texts ...string) bool {
		var changes []Change
		for _, text := range texts {
			changes = append(changes, w.change(text))
		}
		reports := w.reports(t.Context(), changes...)
		return strings.Contains(fmt.Sprint(reports[0].Texts()), "more than 64 identities")
	}
	found := func() bool {
		var x checks.Report
		w.ExamineEntries(t.Context(), &x)
		return len(x.Findings) > 0
	}
	const last, next = "entry last last k8s:ns:a", "entry next next k8s:ns:a,k8s:sa:b"
	if warned(last) || !warned(last, "entry next next k8s:ns:a") {
		t.Error("want a warning for two more entries at once, and none for one")
	}
	w.store(last)
	if !warned(next) || warned(last) || warned(next, "-entry last") || warned("entry x x k8s:ns:b") || found() {
		t.Error("at the limit, want a warning for one more entry of these workloads, and no other")
	}
	if w.store(next); !found() {
		t.Error("check does not report the entry")
	}
}

func TestEntryThatLosesIsNamed(t *testing.T) {
	crowd := func(selectors string) *world {
		w := newWorld(t, store.Level)
		w.store("entry a oldest k8s:ns:b")
		for i := range rpc.MaxIdentities - 1 {
			w.store(fmt.Sprintf("entry e%02d id%[1]d %s", i, selectors))
		}
		w.store("entry newest loser k8s:ns:a")
		return w
	}
	findings := func(w *world) (all []string) {
		var x checks.Report
		w.ExamineEntries(t.Context(), &x)
		for _, f := range x.Findings {
			all = append(all, f.Where+": "+f.What)
		}
		return all
	}
	w := crowd("k8s:ns:a")
	if got := fmt.Sprint(w.reports(t.Context(), w.change("entry a oldest k8s:ns:a"))[0].Texts()); !strings.Contains(got,
		"entry newest ("+home+"loser) is ignored for them") {
		t.Errorf("an old entry joins the crowd: %s", got)
	}
	w.store("entry z last k8s:ns:a")
	if got := findings(w); len(got) != 1 || !strings.HasPrefix(got[0], "entry z: ") {
		t.Errorf("want one finding, for entry z: %q", got)
	}
	// The entry that loses has more workloads, and the others of them are below the limit.
	w = crowd("k8s:ns:a,k8s:sa:b")
	w.store("entry z last k8s:ns:a")
	if got := findings(w); len(got) != 1 || !strings.Contains(got[0], "entry z ("+home+"last) is ignored for them") {
		t.Errorf("want one finding, which names entry z: %q", got)
	}
}

package auditwords

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

var update = flag.Bool("update", false, "rewrite calls.txt and the table of actions in docs/reference/audit-log.md")

func TestActionsPage(t *testing.T) {
	const path, header = "../../../docs/reference/audit-log.md",
		"| action | event | further content |\n| --- | --- | --- |\n"
	table := header
	for _, g := range groups {
		var names []string
		for _, a := range g.actions {
			if names = append(names, "`"+string(a.name)+"`"); strings.HasSuffix(string(a.name), ".") {
				names[len(names)-1] = "`" + string(a.name) + "*`"
			}
		}
		table += fmt.Sprintf("| %s | %s | %s |\n", strings.Join(names, ", "), g.event, g.content)
	}
	raw, err := os.ReadFile(path)
	before, rest, found := strings.Cut(string(raw), header)
	if _, rest, _ = strings.Cut(rest, "\n\n"); err != nil || !found {
		t.Fatalf("%s has no table of actions: %v", path, err)
	}
	if want := before + table + "\n" + rest; *update {
		if err := os.WriteFile(path, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if want != string(raw) {
		t.Errorf("%s is out of date: run go test ./cmd/internal/auditwords -update", path)
	}
}

func TestActionsOfCalls(t *testing.T) {
	var all, changes []string
	for file := range protoregistry.GlobalFiles.RangeFiles {
		for i := range file.Services().Len() {
			for _, row := range rowsOf(file.Services().Get(i)) {
				all = append(all, string(row.Action))
				if row.Mode == rpc.AuditChange {
					changes = append(changes, string(row.Action))
				}
			}
		}
	}
	checkList(t, "calls.txt", actionsOfCalls, all)
	checkList(t, "changes.txt", actionsThatChange, changes)
	for _, action := range changes {
		if !strings.HasPrefix(action, "admin.") {
			t.Errorf("ChangeActions does not select %s", action)
		}
	}
}

func checkList(t *testing.T, file, embedded string, actions []string) {
	t.Helper()
	slices.Sort(actions)
	want := strings.Join(slices.Compact(actions), "\n") + "\n"
	if *update {
		if err := os.WriteFile(file, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if want != embedded {
		t.Errorf("%s is out of date: run go test ./cmd/internal/auditwords -run TestActionsOfCalls -update", file)
	}
}

func rowsOf(service protoreflect.ServiceDescriptor) (rows []rpc.Row) {
	for i := range service.Methods().Len() {
		row := rpc.RowOf("/" + string(service.FullName()) + "/" + string(service.Methods().Get(i).Name()))
		if row.Action != "" {
			rows = append(rows, row)
		}
	}
	return rows
}

// An action that is not known would get a false warning, and be missing from the page.
func TestEveryActionIsKnown(t *testing.T) {
	known := newCatalogue()
	named, n := regexp.MustCompile(`\bAction(?: +=|:) +"([a-z_.0-9]+)"`), 0
	patterns := []string{"audit/*", "server/*", "server/*/*", "server/*/*/*", "server/*/*/*/*", "server/*/*/*/*/*"}
	for _, pattern := range patterns {
		files, _ := filepath.Glob("../../../" + pattern + ".go")
		for _, file := range files {
			raw, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			for _, m := range named.FindAllStringSubmatch(string(raw), -1) {
				if n++; !strings.HasSuffix(file, "_test.go") && strings.Contains(m[1], ".") &&
					!slices.Contains(known, m[1]) {
					t.Errorf("%s: add %s to groups in actions.go", file, m[1])
				}
			}
		}
	}
	if n < 100 {
		t.Errorf("found only %d actions", n)
	}
	for _, name := range known {
		if verb, _, _ := strings.Cut(phraseOf(audit.Action(name)), " "); verb != "" && pastTense[verb] == "" {
			t.Errorf("%s: add %q to pastTense", name, verb)
		}
	}
}

func TestSentences(t *testing.T) {
	const td = "spiffe://a.test/"
	const web, api, node = td + "shop/web", td + "shop/api", td + "countersign/agent/token/X7"
	names := Names{"a.test", map[string]string{node: "web-1"}}
	agent, operator := audit.Who{Kind: "agent", ID: node}, audit.Who{Kind: "operator", UID: "0"}
	guest := audit.Who{Kind: "guest", Address: "10.0.0.1:1"}
	alice := audit.Who{Kind: "admin", ID: td + "countersign/person/corp/alice/0a", Role: "operator"}
	event := func(who audit.Who, action audit.Action, outcome audit.Outcome, on ...string) audit.Event {
		return audit.Event{Who: who, Action: action, Outcome: outcome, Subjects: on}
	}
	call := func(f identity.Flow, n uint64) audit.Event {
		e := audit.ConnectEvent(identity.Traffic{Flow: f, Count: n})
		e.Who = agent
		return e
	}
	for want, e := range map[string]audit.Event{
		"shop/web called shop/api 31 times (port 80), reported by node web-1": call(
			identity.Flow{Kind: identity.TrafficConnection, From: web, To: api, Port: 80}, 31),
		"shop/web connected to shop/api once (port 80), reported by node web-1": call(
			identity.Flow{Kind: identity.TrafficConnection, From: web, To: api, Port: 80, Parsed: true}, 1),
		"spiffe://b.test/x was not allowed to call shop/api once (GET /a, port 80), reported by node web-1": call(
			identity.Flow{
				Kind: identity.TrafficRequest, From: "spiffe://b.test/x", To: api, Port: 80, Method: "GET", Path: "/a",
				Denied: true,
			}, 1),
		"shop/web got an X.509-SVID through node web-1":  event(agent, audit.IssueX509, audit.OK, web),
		"node web-1 could not get a JWT-SVID for " + web: event(agent, audit.IssueJWT, audit.Refused, web),
		"shop/web read secret pw through node web-1":     event(agent, audit.ReadSecret, audit.OK, "pw", web),
		"shop/web could not read secret " + api + " through node web-1": event(agent, audit.ReadSecret,
			audit.Refused, api, web),
		`a caller at 10.0.0.1:1 could not read secret "a\nb  ok"`: event(guest, audit.ReadSecret,
			audit.Refused, "a\nb  ok"),
		"node web-1 joined the cluster":                 event(guest, audit.AttestNode, audit.OK, node),
		"node web-1 renewed its SVID":                   event(agent, audit.RenewAgent, audit.OK, node),
		"person corp/alice/0a logged in":                event(guest, audit.IssuePerson, audit.OK, alice.ID),
		"a local admin (uid 0) banned agent node web-1": event(operator, "admin.ban_agent", audit.OK, node),
		"a local admin (uid 0) read the cluster status": event(operator, "admin.cluster_status", audit.OK),
		"person corp/alice/0a (operator) started to create entry " + web: event(alice, "admin.create_entry",
			audit.Attempted, web),
		"a local admin (uid 0) listed the versions of secret pw": event(operator, "admin.show_secret", audit.OK, "pw"),
		"a local admin (uid 0) described transit key k": event(operator, "admin.get_transit_key", audit.OK,
			"k"),
		"a local admin (uid 0) started to apply files": event(operator, "admin.apply", audit.Attempted, "files"),
		"a local admin (uid 0) wrote secret files":     event(operator, "admin.put_secret", audit.OK, "files"),
		// These have no phrase.
		"a local admin (uid 0) created widget w":              event(operator, "admin.create_widget", audit.OK, "w"),
		"a local admin (uid 0) made the call admin.zap for w": event(operator, "admin.zap", audit.OK, "w"),
		"node web-1 failed to make the call agent.zap":        event(agent, "agent.zap", audit.Failed),
	} {
		if got := names.Sentence(&e); got != want {
			t.Errorf("got  %s\nwant %s", got, want)
		}
	}
	got := OfEvent(&adminv1.Event{
		Action: "secret.reread", Outcome: "ok", Who: node, WhoKind: "agent", Subjects: []string{"pw", web}, Count: 3,
		TrustDomain: "a.test",
	})
	if want := "shop/web reread secret pw 3 times through agent token/X7"; got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

func TestResolveTakesPeoplesWords(t *testing.T) {
	for typed, want := range map[string]string{
		"secret": "secret.", "Secrets": "admin.put_secret", "secret.": "secret.", "issue.*": "issue.",
		"ban": "admin.ban_agent", "banned": "admin.ban_agent", "entry create": "admin.create_entry",
		"create-entry": "admin.create_entry", "admin.preview*": "admin.preview_entry", "connections": "connect",
		"connect.": "connect", "login": "issue.person", "admin": "admin.", "policies": "admin.set_secret_policy",
		"write secret": "admin.put_secret", "secrets changed": "admin.put_secret",
		"revoked": "admin.create_revocation", "revocations": "acme.revoke",
		"secret.read": "secret.reread", "read secret": "secret.reread", "reads": "admin.read_for_sync",
		"secret.write": "admin.put_secret", "secret.*": "admin.put_secret", "issue.x509": "mint.x509",
	} {
		f, warnings := Filter{Actions: []string{typed}}.Resolve(time.Now())
		if !slices.Contains(f.Actions, want) || len(warnings) > 0 {
			t.Errorf("%q: want %s, got %q, %q", typed, want, f.Actions, warnings)
		}
	}
	known := newCatalogue()
	for _, a := range known { // an action finds only what it means, and a word fits into a query
		want := slices.Sorted(slices.Values(append([]string{a}, alsoMeans[audit.Action(a)]...)))
		if f, _ := (Filter{Actions: []string{a}}).Resolve(time.Now()); !slices.Equal(f.Actions, want) {
			t.Errorf("%s became %q, want %q", a, f.Actions, want)
		}
		for _, word := range wordsOf(a) {
			if n := len(known.actionsFor(word)); n > 64 {
				t.Errorf("%s selects %d actions", word, n)
			}
		}
	}
	f, warnings := Filter{Outcome: "Denied", On: "0A:1B:2C:3D:4E:5F:60:71", Who: " web "}.Resolve(time.Now())
	if f.Outcome != "refused" || f.On != "a1b2c3d4e5f6071" || f.Who != "web" || len(warnings) > 0 {
		t.Errorf("%+v, %q", f, warnings)
	}
}

func TestResolveWarns(t *testing.T) {
	now := time.Now()
	for want, f := range map[string]Filter{
		"secret.read":       {Actions: []string{"connect", "secret.raed"}},
		"one of acme":       {Actions: []string{"secrt."}},
		"unknown outcome":   {Outcome: "refuzed"},
		"ok or refused":     {Actions: []string{"connect"}, Outcome: "failed"},
		"wildcards are not": {On: "shop/*"},
		"no SPIFFE ID":      {Who: "spiffe://Example.org/web"},
		"not after":         {Since: now.Add(-time.Hour), Until: now.Add(-2 * time.Hour)},
		"in the future":     {Since: now.Add(time.Hour)},
	} {
		if _, got := f.Resolve(now); len(got) != 1 || !strings.Contains(got[0], want) {
			t.Errorf("%+v: want a warning with %q, got %q", f, want, got)
		}
	}
}

func TestNamesAsSentencesPrintThem(t *testing.T) {
	for typed, want := range map[string]string{
		"node web-1": "web-1", "node": "node", "agent join/X7": "agent/join/X7", "person a@b.test": "a@b.test",
		"uid 0": "uid 0", "a local admin (uid 0)": "uid 0", "the operator (uid 0)": "uid 0", "my key": "my key",
	} {
		if got := nameFor(typed); got != want {
			t.Errorf("%q became %q", typed, got)
		}
	}
}

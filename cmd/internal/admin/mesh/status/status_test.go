package status

import (
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
)

var update = flag.Bool("update", false, "rewrite testdata/page.txt")

type flow = identity.Flow

func id(namespace, name string) string { return "spiffe://example.org/ns/" + namespace + "/sa/" + name }

// world is a namespace shop that is ready for strict, beside a namespace data.
type world struct {
	Input
	shop, data *adminv1.MeshNamespace
	web, api   *adminv1.MeshWorkload
}

func workload(namespace, name string) *adminv1.MeshWorkload {
	return &adminv1.MeshWorkload{Name: name, Ids: []string{id(namespace, name)}, Pods: 2}
}

func newWorld() *world {
	w := &world{web: workload("shop", "web"), api: workload("shop", "api")}
	w.shop = &adminv1.MeshNamespace{
		Cluster: "prod", Name: "shop", Label: mesh.Permissive, Workloads: []*adminv1.MeshWorkload{w.web, w.api},
		Services: []*adminv1.MeshService{{Name: "api", Workloads: []string{"api"}, Pods: 2, Meshed: 2}},
		Egress:   &adminv1.MeshEgress{}, JobsSince: api.TimeToWire(time.Unix(1, 0)),
	}
	w.data = &adminv1.MeshNamespace{
		Cluster: "prod", Name: "data", Label: mesh.Strict, Workloads: []*adminv1.MeshWorkload{workload("data", "db")},
		Services: []*adminv1.MeshService{{Name: "pg", Workloads: []string{"db"}, Pods: 2, Meshed: 2}},
	}
	w.Input = Input{
		Shown: []*adminv1.MeshNamespace{w.shop}, All: []*adminv1.MeshNamespace{w.shop, w.data},
		Since: 24 * time.Hour, Now: time.Unix(1e9, 0),
	}
	w.saw(3*time.Hour, flow{From: id("shop", "web"), To: id("shop", "api"), Rule: "web-api"})
	return w
}

func (w *world) saw(ago time.Duration, f flow) {
	if f.Kind == "" {
		f.Kind = identity.TrafficConnection
	}
	if f.Port == 0 {
		f.Port = 80
	}
	w.Traffic = append(w.Traffic, identity.Traffic{Flow: f, Count: 3, First: w.Now.Add(-ago), Last: w.Now.Add(-ago)})
}

func (w *world) plain(peer string) { w.saw(time.Hour, flow{Peer: peer, To: id("shop", "api")}) }

func (w *world) outside(peer string) {
	w.saw(time.Hour, flow{Kind: identity.TrafficOutside, To: id("shop", "web"), Peer: peer, ShadowDenied: true})
}

func (w *world) page(t *testing.T) string {
	var text strings.Builder
	table := tabwriter.NewWriter(&text, 0, 4, 2, ' ', 0)
	for _, row := range Build(w.Input).Rows() {
		fmt.Fprintln(table, strings.Join(row, "	"))
	}
	if err := table.Flush(); err != nil {
		t.Fatal(err)
	}
	return text.String()
}

func TestPage(t *testing.T) {
	w := newWorld()
	w.Shown = w.All
	w.api.SkipInbound, w.web.Outside = []uint32{9090}, []string{"mq.legacy"}
	w.web.Unmeshed = []*adminv1.MeshWorkload_Unmeshed{
		{Reason: "it is older than the label: restart it", Count: 1, Pods: []string{"web-1"}},
	}
	w.data.Services[0].Exported = true
	w.shop.Services = append(w.shop.Services, &adminv1.MeshService{Name: "new"},
		&adminv1.MeshService{Name: "east", ImportedFrom: "api.shop at east.example.org:443", Fault: "no IDs"})
	w.saw(time.Minute, flow{Kind: identity.TrafficRequest, From: id("shop", "web"), To: id("shop", "api"), Path: "/"})
	w.saw(time.Minute, flow{From: id("shop", "api"), To: id("data", "db"), Port: 5432, Rule: "api-db"})
	w.saw(time.Second, flow{
		From: id("shop", "web"), To: id("data", "db"), Port: 5432, Denied: true, Reason: intention.ReasonNoRule,
	})
	w.saw(time.Second, flow{
		From: id("lab", "x"), To: id("data", "db"), Denied: true, Rule: "no-lab", Reason: intention.ReasonDenied,
	})
	w.unjoined("legacy")
	w.plain("192.0.2.1")
	w.outside("smtp.legacy")
	w.outside("2001:db8::1")
	w.saw(time.Hour, flow{Kind: identity.TrafficOutside, To: id("shop", "web"), Peer: "mq.legacy", Port: 4222})
	w.Gaps = []string{"member ca-2: what its agents reported is missing"}
	got := w.page(t)
	if *update {
		if err := os.WriteFile("testdata/page.txt", []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if want, err := os.ReadFile("testdata/page.txt"); err != nil || got != string(want) {
		t.Errorf("%v: run this test with -update if the page should be:\n%s", err, got)
	}
}

func TestVerdicts(t *testing.T) {
	const strict = "kubectl label namespace shop countersign.io/mesh=strict --overwrite"
	twin := func(w *world) {
		w.shop.Workloads = append(w.shop.Workloads, &adminv1.MeshWorkload{Name: "job", Ids: w.web.Ids, Pods: 1})
	}
	hook := func(workload string) []*adminv1.MeshCallback {
		return []*adminv1.MeshCallback{{Purpose: "a webhook", Service: "api", Workload: workload, Port: 9443}}
	}
	logOf := func(age time.Duration) func(*world) {
		return func(w *world) { w.Gaps = []string{"member ca-2: " + api.LogStartGap(w.Now.Add(-age))} }
	}
	for name, row := range map[string]struct {
		change        func(*world)
		verdict, text string
	}{
		"all is well":       {func(*world) {}, Ready, strict},
		"no label":          {func(w *world) { w.shop.Label = "" }, Off, "mesh=permissive"},
		"mistyped label":    {func(w *world) { w.shop.Label = "permisive" }, mesh.Strict, "counts as strict"},
		"no records":        {func(w *world) { w.Traffic = nil }, Unknown, "within two minutes"},
		"young records":     {func(w *world) { w.Now = w.Traffic[0].First.Add(time.Minute) }, Unknown, "just started"},
		"short window":      {func(w *world) { w.Since = time.Minute }, Unknown, "below 1h"},
		"silent member":     {func(w *world) { w.Gaps = []string{"member ca-2 is away"} }, Unknown, "ca-2 is away"},
		"young member":      {logOf(time.Hour), Ready, "records that begin 1 hour ago"},
		"member's log lost": {logOf(time.Second), Unknown, "just started"},
		"plain caller":      {func(w *world) { w.unjoined("old") }, Blocked, "label namespace old "},
		"folded callers":    {func(w *world) { w.plain(identity.Folded) }, Blocked, `permissive-ports: "80"`},
		"caller has joined": {(*world).joined, Ready, "has the proxy now"},
		"its pool is plain": {(*world).joined, Ready, "data/db may still hold plain"},
		"system caller":     {func(w *world) { w.plain("kube-system/metrics") }, Blocked, "permissive-ports"},
		"caller goes around the mesh": {
			func(w *world) { w.plain("shop/web") }, Blocked, "instead of a node port",
		},
		"both were rolled at once": {
			func(w *world) { w.saw(175*time.Minute, flow{Peer: "shop/web", To: id("shop", "api")}) },
			Ready, "has the proxy now",
		},
		"caller's ID had a proxy in another workload": {
			func(w *world) { twin(w); w.plain("shop/job") }, Ready, "has the proxy now",
		},
		"caller skips the port": {
			func(w *world) { w.plain("shop/web"); w.web.SkipOutbound = []uint32{8080} }, Blocked, "remove the port",
		},
		"port is skipped": {
			func(w *world) { w.plain("192.0.2.1"); w.api.SkipInbound = []uint32{80} }, Ready, "skipped now",
		},
		"port is permissive": {
			func(w *world) { w.plain("old/cron"); w.api.Permissive = []uint32{80} }, Ready, "the port is permissive",
		},
		"one annotation for all ports": {func(w *world) {
			w.plain("192.0.2.1")
			w.api.Permissive, w.shop.Callbacks = []uint32{9}, hook("api")
		}, Blocked, `permissive-ports: "9,80,9443"`},
		"one of two with an ID serves the port": {func(w *world) {
			w.plain("192.0.2.1")
			w.web.Ids, w.web.Permissive, w.api.Ports = w.api.Ids, []uint32{9}, []uint32{80}
		}, Blocked, "template of shop/api:\n        countersign.io/permissive-ports: \"80\""},
		"and has it permissive": {func(w *world) {
			w.plain("192.0.2.1")
			w.web.Ids, w.api.Permissive = w.api.Ids, []uint32{80}
		}, Ready, "the port is permissive"},
		"two with an ID serve the port": {func(w *world) {
			w.plain("192.0.2.1")
			w.web.Ids, w.web.Ports, w.api.Permissive = w.api.Ids, []uint32{80}, []uint32{80}
		}, Blocked, "template of shop/web"},
		"a webhook that was never called": {
			func(w *world) { w.shop.Callbacks = hook("api") }, Blocked, "calls port 9443 of shop/api for a webhook",
		},
		"a webhook without pods": {func(w *world) { w.shop.Callbacks = hook("") }, Unknown, "the Service has no pods"},
		"a proxy without an identity": {func(w *world) {
			w.api.Unready = []*adminv1.MeshWorkload_Unmeshed{{Reason: "replace the pod", Count: 1}}
		}, Blocked, "2 of 2, 1 NOT WORKING"},
		"an annotation opens nothing": {func(w *world) {
			w.outside("db.old")
			w.web.Outside, w.web.Ineffective = []string{"example.com"}, map[string]string{"example.com": "no DNS"}
		}, Blocked, `outside: "db.old:80"`},
		"outside": {func(w *world) { w.outside("db.old") }, Blocked, `countersign.io/outside: "db.old:80"`},
		"outside, annotated since": {
			func(w *world) { w.outside("192.0.2.1"); w.web.Outside = []string{"192.0.2.0/24"} }, Ready, "allows it now",
		},
		"outside, allowed since": {func(w *world) {
			w.outside("db.old")
			w.saw(0, flow{Kind: identity.TrafficOutside, To: id("shop", "web"), Peer: "db.old", Rule: "r"})
		}, Ready, "later calls were allowed"},
		"outside has joined": {func(w *world) { w.outside("pg.data") }, Ready, "in the mesh now"},
		"outside, denied by a rule": {func(w *world) {
			w.outside("db.old")
			w.Traffic[1].ShadowRule, w.web.Outside = "no-old", []string{"*"}
		}, Blocked, "the intention that denies the call: no-old"},
		"outside, behind a shadow rule": {func(w *world) {
			w.outside("db.old")
			w.Traffic[1].ShadowRule, w.Traffic[1].ShadowDenied = "trial", false
		}, Unknown, "a shadow intention"},
		"many addresses": {func(w *world) {
			for i := range 100 {
				w.outside(fmt.Sprint("192.0.2.", i))
			}
		}, Blocked, `outside: "*:80"`},
		"one of two with an ID is annotated": {
			func(w *world) { twin(w); w.outside("db.old"); w.web.Outside = []string{"*"} },
			Blocked, "{job,web} calls",
		},
		"an ID in two namespaces": {
			func(w *world) { w.data.Workloads[0].Ids = w.web.Ids }, Ready, id("shop", "web") + "  shop/api",
		},
		"a Job has ended": {func(w *world) {
			w.outside("db.old")
			w.Traffic[1].To = id("shop", "nightly")
		}, Blocked, "sa/nightly calls outside"},
		"a Job of an unknown namespace has ended": {func(w *world) {
			w.outside("db.old")
			w.Traffic[1].To = "spiffe://example.org/nightly"
		}, Unknown, "example.org/nightly"},
		"another namespace is not ready": {
			func(w *world) { w.saw(0, flow{Peer: "old/cron", To: id("data", "db")}) }, Ready, strict,
		},
		"a denial elsewhere shows at its caller": {func(w *world) {
			w.saw(0, flow{From: id("shop", "web"), To: id("data", "db"), Denied: true, Reason: intention.ReasonNoRule})
		}, Ready, "--to " + id("data", "db") + " --port 80 --allow"},
	} {
		w := newWorld()
		w.rule(id("shop", "web"), id("shop", "api"), identity.Allow)
		row.change(w)
		verdict, page := Build(w.Input).Namespaces[0].Verdict, w.page(t)
		if verdict != row.verdict || !strings.Contains(page, row.text) ||
			strings.Contains(page, strict) != (verdict == Ready) {
			t.Errorf("%s: %s, want %s and %q:\n%s", name, verdict, row.verdict, row.text, page)
		}
	}
}

// Advice that gives a pod the proxy comes with the rules that its calls then need.
func TestRulesComeFirst(t *testing.T) {
	const create = "countersign intention create --from "
	wide := func(to string) string {
		return create + "spiffe://example.org --to '" + to + "' --allow --note 'narrow this before strict'"
	}
	narrow := func(from, to string) string { return create + from + " --to " + to + " --port 80 --allow" }
	const old = "spiffe://example.org/ns/old/*"
	unmeshed := []*adminv1.MeshWorkload_Unmeshed{{Reason: "restart it", Count: 1}}
	for name, c := range map[string]struct {
		change func(*world)
		want   []string
	}{
		"nothing joins": {func(w *world) { w.plain("192.0.2.1") }, nil},
		"a namespace joins": {func(w *world) {
			w.unjoined("old")
			w.saw(0, flow{Peer: "old/other", To: id("data", "db")})
		}, []string{
			narrow("'"+old+"'", id("data", "db")), narrow("'"+old+"'", id("shop", "api")), wide(id("old", "app")),
		}},
		"the caller's namespace is not listed": {func(w *world) { w.plain("old/cron") }, nil},
		"a workload joins": {
			func(w *world) { w.plain("shop/web"); w.web.Unmeshed = unmeshed },
			[]string{wide(id("shop", "web")), narrow(id("shop", "web"), id("shop", "api"))},
		},
		"no wide rule for a strict namespace": {
			func(w *world) { w.shop.Label, w.web.Unmeshed = mesh.Strict, unmeshed }, nil,
		},
		"nor for an ID that one shares": {
			func(w *world) { w.web.Unmeshed, w.data.Workloads[0].Ids = unmeshed, w.web.Ids }, nil,
		},
		"a skipped port joins": {
			func(w *world) { w.plain("shop/web"); w.web.SkipOutbound = []uint32{80} },
			[]string{narrow(id("shop", "web"), id("shop", "api"))},
		},
		"the mesh is off": {
			func(w *world) { w.shop.Label = "" }, []string{wide(id("shop", "api")), wide(id("shop", "web"))},
		},
	} {
		w := newWorld()
		c.change(w)
		if got := Build(w.Input).Namespaces[0].First; !slices.Equal(got, c.want) {
			t.Errorf("%s: %q, want %q", name, got, c.want)
		}
	}
}

func TestEmptyPageSaysHowToBegin(t *testing.T) {
	if page := new(world).page(t); !strings.Contains(page, "countersign.io/mesh=permissive") {
		t.Error(page)
	}
}

func TestTextsStayText(t *testing.T) {
	const bad = "x\x1b[2J\n$(true)"
	w := newWorld()
	w.shop.Name, w.shop.Cluster, w.web.Name, w.Gaps, w.web.Outside = bad, bad, bad, []string{bad}, []string{bad}
	w.api.Unmeshed = []*adminv1.MeshWorkload_Unmeshed{{Reason: bad, Count: 9, Pods: []string{bad}}}
	w.plain(bad + "/" + bad)
	w.outside(bad)
	w.outside("db.old")
	w.saw(0, flow{From: bad, To: id("shop", "api"), Denied: true, Reason: intention.ReasonNoRule})
	if page := w.page(t); strings.Contains(page, "\x1b") || strings.Contains(page, "\n$") {
		t.Error(page)
	}
	n := Build(w.Input).Namespaces[0]
	for _, o := range n.Obstacles {
		if strings.Contains(fmt.Sprint(o.Paste, n.First, n.Denied[0].Command, labelCommand(bad, mesh.Strict)), "$") {
			t.Errorf("%+v", o)
		}
	}
}

func TestAllowCommand(t *testing.T) {
	const from, to = "spiffe://example.org/a", "spiffe://example.org/b"
	const base = "countersign intention create --from " + from + " --to " + to + " --port 80 --allow"
	for request, want := range map[string]string{
		"": base, "GET /a": base + " --http 'GET /a'", "GET /a/*/b/**": base + " --http 'GET /a/*'",
		"GET /a'b": "", "GET *": "", "* /a": "", "GET": "", "GET /a b": "",
	} {
		if got := allowCommand(from, to, 80, request); got != want {
			t.Errorf("%q: %q", request, got)
		}
	}
	if got := allowCommand(identity.Folded, to, 80, "") + allowCommand("spiffe://example.org", to, 80, "") +
		allowCommand(from, to, 0, ""); got != "" {
		t.Errorf("wider than the call: %s", got)
	}
}

func TestOutdatedProxiesAreNoted(t *testing.T) {
	w := newWorld()
	w.web.Outdated = []*adminv1.MeshWorkload_Unmeshed{{Reason: "replace it", Count: 1, Pods: []string{"web-0"}}}
	n := Build(w.Input).Namespaces[0]
	const want = "shop/web has 1 pod whose proxy still accepts revoked SVIDs (web-0): replace it"
	if len(n.Notes) != 1 || n.Notes[0] != want || n.Verdict != Ready {
		t.Errorf("notes = %q, verdict = %s; want %q and %s", n.Notes, n.Verdict, want, Ready)
	}
}

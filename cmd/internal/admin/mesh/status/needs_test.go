package status

import (
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
)

func (w *world) rule(from, to string, action identity.Action) {
	w.Intentions = append(w.Intentions,
		&identity.Intention{From: identity.Pattern(from), To: identity.Pattern(to), Action: action})
}

// joined adds a plaintext call from the rollout, whose caller has an intention.
func (w *world) joined() {
	w.plain("data/db")
	w.rule(id("data", "db"), id("shop", "api"), identity.Allow)
}

// add adds a namespace with the workload app, which has the proxy if there is a label.
func (w *world) add(cluster, name, label, appID string) *adminv1.MeshNamespace {
	app := &adminv1.MeshWorkload{Name: "app", Ids: []string{appID}, Pods: 1}
	if label == "" {
		app.Unmeshed = []*adminv1.MeshWorkload_Unmeshed{{Count: 1}}
	}
	n := &adminv1.MeshNamespace{Cluster: cluster, Name: name, Label: label, Workloads: []*adminv1.MeshWorkload{app}}
	w.All = append(w.All, n)
	return n
}

// unjoined adds a namespace outside the mesh, and a plaintext call of a Job there that the member did not see run.
func (w *world) unjoined(name string) {
	w.add("prod", name, "", id(name, "app"))
	w.plain(name + "/cron")
}

func (w *world) show(n *adminv1.MeshNamespace) { w.Shown = []*adminv1.MeshNamespace{n} }

type pageCase struct {
	change              func(*world)
	verdict, has, lacks string
}

func checkPages(t *testing.T, cases map[string]pageCase) {
	t.Helper()
	for name, c := range cases {
		w := newWorld()
		c.change(w)
		verdict, page := Build(w.Input).Namespaces[0].Verdict, w.page(t)
		unwanted := c.lacks != "" && strings.Contains(page, c.lacks)
		if verdict != c.verdict || !strings.Contains(page, c.has) || unwanted {
			t.Errorf("%s: %s, want %s with %q and without %q:\n%s", name, verdict, c.verdict, c.has, c.lacks, page)
		}
	}
}

func TestPooledCallers(t *testing.T) {
	api, db := id("shop", "api"), id("data", "db")
	command := allowCommand(db, api, 80, "")
	checkPages(t, map[string]pageCase{
		"no intention": {func(w *world) { w.plain("data/db") }, Blocked, command, ""},
		"allowed":      {(*world).joined, Ready, "Restart these callers", "before you delete"},
		"denied":       {func(w *world) { w.plain("data/db"); w.rule(db, api, identity.Deny) }, Ready, "", command},
		"only shadow":  {func(w *world) { w.joined(); w.Intentions[0].Shadow = true }, Blocked, command, ""},
		"only the wide intention": {func(w *world) {
			w.plain("data/db")
			w.rule("spiffe://example.org/*", api, identity.Allow)
		}, Ready, "only suggests: data/db (to shop/api, port 80)", ""},
		"a permissive port": {
			func(w *world) { w.plain("data/db"); w.api.Permissive = []uint32{80} }, Blocked, command, "",
		},
		"a permissive port, and a caller that the member did not see run": {
			func(w *world) { w.plain("data/cron"); w.api.Permissive = []uint32{80} }, Unknown, "ID of data/cron", "",
		},
		"the same, but its whole namespace is allowed": {func(w *world) {
			w.plain("data/cron")
			w.api.Permissive = []uint32{80}
			w.rule("spiffe://example.org/ns/data/*", api, identity.Allow)
		}, Ready, "", "before you delete"},
		"the same, but only the wide intention allows it": {func(w *world) {
			w.plain("data/cron")
			w.api.Permissive = []uint32{80}
			w.rule("spiffe://example.org/*", api, identity.Allow)
		}, Ready, "only suggests: data/cron (to shop/api, port 80)", ""},
		"the caller skips the container's port, which may not be the Service's": {func(w *world) {
			w.plain("data/db")
			w.api.Permissive, w.data.Workloads[0].SkipOutbound = []uint32{80}, []uint32{80}
		}, Blocked, command, ""},
		"the caller's namespace": {
			func(w *world) { w.saw(time.Hour, flow{Peer: "shop/web", To: db}) }, Blocked, "shop/web called data/db", "",
		},
		"open for hours": {func(w *world) {
			w.saw(3*time.Hour, flow{Peer: "shop/web", To: api})
			w.saw(0, flow{Kind: identity.TrafficOpen, Peer: "shop/web", To: api})
			w.rule(id("shop", "web"), api, identity.Allow)
		}, Ready, "shop/web may still hold", ""},
	})
}

func TestJoiningCallers(t *testing.T) {
	api, app := id("shop", "api"), id("old", "app")
	command := allowCommand(app, api, 80, "")
	caller := func(w *world, label string) *adminv1.MeshNamespace {
		w.plain("old/app")
		return w.add("prod", "old", label, app)
	}
	job := func(w *world, label string) *adminv1.MeshNamespace {
		n := caller(w, label)
		n.Workloads, n.Finished = nil, n.Workloads
		return n
	}
	checkPages(t, map[string]pageCase{
		"a Job outside the mesh": {func(w *world) { job(w, "") }, Blocked, command, ""},
		"its namespace's page":   {func(w *world) { w.show(job(w, "")) }, Off, command, ""},
		"the member has not seen it": {func(w *world) {
			w.show(job(w, ""))
			w.Shown[0].Finished = nil
		}, Off, "--from 'spiffe://example.org/ns/old/*' --to " + api, ""},
		"it has not run since the label": {func(w *world) {
			n := job(w, "")
			n.Label, n.Finished[0].Joining = mesh.Permissive, 1
		}, Blocked, "wait for its next run", ""},
		"it has run with the proxy": {
			func(w *world) { job(w, mesh.Permissive); w.rule(app, api, identity.Allow) }, Ready, "", "Restart",
		},
		"the guide's wide intention exists": {func(w *world) {
			w.show(caller(w, ""))
			w.rule("spiffe://example.org/*", "spiffe://example.org/ns/old/*", identity.Allow)
		}, Off, command, "narrow this"},
		"our own namespace calls": {
			func(w *world) { caller(w, "").Exempt = true }, Blocked, `permissive-ports: "80"`, "kubectl label",
		},
		"our own namespace calls, but a scope hides it": {
			func(w *world) { w.plain("countersign/countersign") }, Blocked, "outside your scope", "kubectl label",
		},
		"our own namespace's page": {
			func(w *world) { w.show(caller(w, "")); w.Shown[0].Exempt = true }, Off, "Leave it off", "kubectl label",
		},
	})
}

func TestNamesakesInTwoClusters(t *testing.T) {
	const east = "spiffe://example.org/east/ns/"
	checkPages(t, map[string]pageCase{
		"the caller's namesake gets no intention": {func(w *world) {
			w.plain("old/app")
			w.add("prod", "old", "", id("old", "app"))
			w.show(w.add("east", "old", "", east+"old/sa/app"))
		}, Off, "context is the cluster east", id("shop", "api")},
		"a Job of the namesake": {func(w *world) {
			w.add("east", "shop", mesh.Permissive, east+"shop/sa/app")
			w.outside("db.old")
			w.Traffic[1].To = east + "shop/sa/nightly"
		}, Ready, "", "nightly"},
		"the same IDs, but the caller is over there": {func(w *world) {
			w.add("east", "shop", mesh.Permissive, id("shop", "api"))
			w.add("east", "old", "", id("old", "app"))
			w.plain("old/app")
		}, Ready, "", "old/app"},
		"the same IDs, and the caller is in both": {func(w *world) {
			w.add("east", "shop", mesh.Permissive, id("shop", "api"))
			w.add("east", "old", "", id("old", "app"))
			w.add("prod", "old", "", id("old", "app"))
			w.plain("old/app")
		}, Blocked, "old/app calls", ""},
		"a namesake outside the mesh has no calls": {
			func(w *world) { w.show(w.add("east", "shop", "", id("shop", "api"))) }, Off, "", "web-api",
		},
		"no wide intention opens a strict namesake": {func(w *world) {
			w.add("east", "old", mesh.Strict, id("old", "app"))
			w.unjoined("old")
		}, Blocked, "", "narrow this"},
	})
}

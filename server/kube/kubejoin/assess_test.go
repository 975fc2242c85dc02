package kubejoin

import (
	"strings"
	"testing"
	"time"
)

func (w *world) join(t *testing.T) {
	t.Helper()
	if err := w.Admit(t.Context(), &w.k, "ns/sa", []byte(firstToken)); err != nil {
		t.Fatal(err)
	}
}

func TestAClusterComesBackAfterAWeekend(t *testing.T) {
	for name, objects := range map[string]map[string]string{
		"joined by 0.4.0": nil, "by default": {"countersign-joined": `{"data": {"tokenSeconds": "1209600"}}`},
	} {
		w := newWorld(t)
		w.set(func() { w.life, w.objects = longestLife, objects })
		w.join(t)
		for _, step := range []struct {
			pause   time.Duration
			renewed bool
		}{{119 * time.Minute, false}, {time.Minute, true}, {13 * 24 * time.Hour, true}} {
			now := w.pass(step.pause)
			err := w.refresh(t.Context(), &w.KubeClusters()[0])
			if end := w.k.Credential.ExpiresAt; err != nil || end.Equal(now.Add(14*24*time.Hour)) != step.renewed {
				t.Errorf("%s: after %v the token lasts until %v: %v; want renewed = %v",
					name, step.pause, end, err, step.renewed)
			}
		}
	}
}

func TestAssess(t *testing.T) {
	const mesh = `"mesh": "true", "webhook": "true"`
	withEndpoint := func(ready string) func(*world) {
		return func(w *world) {
			w.install(`"tokenSeconds": "86400", ` + mesh)
			w.objects["endpointslices"] = `{"items": [{"endpoints": [{"conditions": {"ready": ` + ready + `}}]}]}`
		}
	}
	with := func(items string) func(*world) {
		return func(w *world) { w.install(`"tokenSeconds": "86400", ` + items) }
	}
	agentsLeft := func(ago time.Duration, partial bool) func(*world) {
		return func(w *world) { w.facts.Agents["edge"] = Agents{LastSeen: w.now.Add(-ago), Partial: partial} }
	}
	withoutNodes := func(pods string) func(*world) {
		return func(w *world) {
			withEndpoint("false")(w)
			agentsLeft(time.Hour, false)(w)
			w.objects["countersign-agent"], w.objects["pods"] = `{"status": {"observedGeneration": 1}}`, pods
		}
	}
	labelled := func(install func(*world)) func(*world) {
		return func(w *world) {
			install(w)
			w.objects["namespaces"] = `{"items": [{"metadata": {"name": "bank"}}]}`
		}
	}
	raised := func(since time.Duration) func(*world) {
		return func(w *world) {
			w.objects["countersign-joined"] = `{"data": {"tokenSeconds": "1209600"}, "metadata": {"managedFields": ` +
				`[{"time": "` + w.now.Add(since).Format(time.RFC3339) + `"}]}}`
		}
	}
	for _, tc := range []struct {
		edit func(*world)
		want string
	}{
		{withEndpoint("true"), ""},
		{withEndpoint("false"), "error: no pod serves the mesh webhook"},
		{labelled(withEndpoint("true")), ""},
		{labelled(with(`"mesh": "false"`)), "warning: the mesh is off, but namespaces have the label"},
		{with(mesh), "error: the members are not allowed to list the cluster's endpoints"},
		{
			func(w *world) { w.install(`"tokenSeconds": "1209600"`) },
			"notice: the API server shortened the lifetime of the members' token from 336h to 24h",
		},
		{raised(-time.Minute), "notice: the API server shortened"},
		{raised(time.Minute), ""},
		{withoutNodes(`{"items": []}`), "notice: the cluster runs no pods"},
		{withoutNodes(`{"items": [{}]}`), "error: no pod serves"},
		{withoutNodes(""), "error: no pod serves"},
		{func(w *world) { w.objects = nil }, "notice: the members cannot read the cluster's ConfigMap"},
		{
			func(w *world) { w.objects["countersign-joined"] = "<html>" },
			"warning: cannot check the cluster's CA pin and mesh",
		},
		{
			func(w *world) { clear(w.tokens) },
			"error: the cluster's API server rejects the members' token. The mesh fails",
		},
		{func(w *world) { w.hiccup = true }, ""},
		{func(w *world) { w.facts.Agents = nil }, "error: none of the cluster's agents has connected"},
		{func(w *world) { w.facts.Agents = nil; with(`"agents": "false"`)(w) }, ""},
		{agentsLeft(time.Second, false), "notice: none of the cluster's agents is connected at the moment"},
		{agentsLeft(time.Hour, false), "error: none of the cluster's agents has been connected since at least"},
		{agentsLeft(time.Hour, true), "notice: none of the cluster's agents is connected to the members that answered"},
		{
			func(w *world) { w.objects["countersign-agent"] = `{"status": {"desiredNumberScheduled": 3}}` },
			"notice: an agent is connected on only 1 of the cluster's 3 nodes",
		},
	} {
		w := newWorld(t)
		w.join(t)
		w.set(func() { tc.edit(w) })
		got := w.finding()
		if !strings.HasPrefix(got, tc.want) || (got == "") != (tc.want == "") || strings.Contains(got, "a-token-of") {
			t.Errorf("check says %q, want %q and no token", got, tc.want)
		}
	}
}

func TestAClusterOfSidecarsNeedsNoAgent(t *testing.T) {
	const noNodes, oneNode = `{"status": {"observedGeneration": 1}}`, `{"status": {"desiredNumberScheduled": 1}}`
	for _, tc := range []struct {
		object, is, sidecarIn string
		blocks                bool
	}{
		{"countersign-agent", noNodes, "edge", false},
		{"countersign-agent", noNodes, "other", true},
		{"countersign-agent", oneNode, "edge", true},
		{"countersign-joined", "<html>", "edge", false}, // it is unknown whether agents are installed
		{"countersign-joined", "<html>", "other", true},
	} {
		w := newWorld(t)
		w.join(t)
		w.facts.Agents, w.facts.Sidecars = nil, func() []string { return []string{tc.sidecarIn} }
		w.set(func() { w.objects["pods"], w.objects[tc.object] = `{"items": [{}]}`, tc.is })
		all := w.Assess(t.Context(), w.facts)["edge"]
		if len(all) == 0 || all[len(all)-1].Blocks != tc.blocks {
			t.Errorf("%+v: got %+v, want a last finding with Blocks = %v", tc, all, tc.blocks)
		}
	}
}

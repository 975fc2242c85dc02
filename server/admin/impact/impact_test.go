package impact

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/peers"
)

const (
	// machines has a running worker, which calls a database and has read its password.
	machines = "entry w worker unix:uid:7; entry d db unix:uid:8; process unix:gid:7,unix:uid:7; process unix:uid:8; " +
		"rule r allow worker db 5432; call worker db 5432; policy shop/ worker allow; read worker shop/key"
	allOfWorker = "identity worker; call worker db 5432; secret worker shop/key"

	// pods has a running pod with a default ID, which calls the same database.
	pods = "cluster /sa/{k8s:sa}; pod web; rule r allow sa/web db; call sa/web db 5432"
	// labelled has a pod that gets its ID by a label.
	labelled = "cluster /sa/{k8s:sa}; entry e web k8s:cluster:main,k8s:pod-label:app:web"
)

// brief writes each cut as "KIND ID [TARGET] [PORT]", with a question mark if it is uncertain.
func brief(u *adminv1.InUse) string {
	var all []string
	for _, c := range u.GetCuts() {
		text := strings.TrimSpace(strings.TrimSuffix(fmt.Sprint(c.Kind, " ", c.Id, " ", c.Target, " ", c.Port), " 0"))
		if c.Uncertain {
			text += "?"
		}
		all = append(all, strings.ReplaceAll(text, home, ""))
	}
	return strings.Join(all, "; ")
}

func TestCuts(t *testing.T) {
	for _, c := range []struct{ name, state, change, want string }{
		{"a typo in a selector", machines, "entry w worker unix:uid:77", allOfWorker},
		{"the correct selector", machines, "entry w worker unix:gid:7", ""},
		{"a deleted entry", machines, "-entry w", allOfWorker},
		{"a replaced entry", machines, "-entry w; entry n worker unix:gid:7", ""},
		{"another entry gives the ID", machines + "; entry n worker unix:gid:7", "-entry w", ""},
		{"a deleted destination", machines, "-entry d", "identity db; call worker db 5432"},
		{"a new ID", machines, "entry w job unix:uid:7", allOfWorker},
		{
			"a new ID with its allows", machines,
			"entry w job unix:uid:7; rule r allow job db 5432; -policy shop/ worker; policy shop/ job allow",
			"identity worker",
		},
		{
			"a destination's new ID", machines, "entry d pg unix:uid:8; rule r allow worker pg 5432",
			"identity db; call worker db 5432?",
		},
		{
			"only some holders lose the ID", machines + "; entry n worker unix:uid:9", "-entry w",
			"identity worker; call worker db 5432?; secret worker shop/key?",
		},
		{
			"a job that does not run now", machines + "; entry j job unix:uid:9; rule j allow job db; call job db 1",
			"-entry j", "call job db 1?",
		},
		{
			"a template", "entry t u/{unix:uid} unix:gid:7; process unix:gid:7,unix:uid:1", "-entry t", "identity u/1",
		},

		{"a deleted allow", machines, "-rule r", "call worker db 5432"},
		{"a wrong port", machines, "rule r allow worker db 5433", "call worker db 5432"},
		{"a further port", machines, "rule r allow worker db 5432 5433", ""},
		{"an allow that becomes a shadow", machines, "rule r allow worker db 5432 shadow", "call worker db 5432"},
		{"a wider allow stays", machines + "; rule all allow * db", "-rule r", ""},
		{"a wide deny", machines, "rule n deny * *", "call worker db 5432"},
		{"a deny of another port", machines, "rule n deny * * 22", ""},
		{"a call that is denied already", machines + "; rule n deny worker db", "-rule r", ""},
		{"connections that were not parsed", machines, "rule r allow worker db 5432 /a", "call worker db 5432?"},
		{"a path in use", "rule r allow a b; call a b 80 GET /old", "rule r allow a b /new", "call a b 80"},
		{"a path that stays", "rule r allow a b; call a b 80 GET /old", "rule r allow a b /old", ""},

		{"a deleted policy", machines, "-policy shop/ worker", "secret worker shop/key"},
		{"a narrower policy", machines, "-policy shop/ worker; policy shop/key worker allow", ""},
		{"a deny policy", machines, "policy / * deny", "secret worker shop/key"},
		{"a deny of another secret", machines, "policy shop/other * deny", ""},
		{"a guard for somebody else", machines, "policy shop/ db guarded", "secret worker shop/key"},
		{"a read that is denied already", machines + "; policy / * deny", "-policy shop/ worker", ""},
		{"a destroyed secret", machines, "-secret shop/key", "secret worker shop/key"},
		{"a secret that nobody reads", machines, "-secret shop/other", ""},

		{"an entry takes the default ID", pods, "entry n web k8s:sa:web", "identity sa/web; call sa/web db 5432"},
		{"an entry for other pods", pods, "entry n api k8s:sa:api", ""},
		{"an entry with the default ID", pods, "entry n sa/web k8s:sa:web", ""},
		{"a new default ID", pods, "cluster /pod/{k8s:sa}", "identity sa/web; call sa/web db 5432"},
		{"a deleted Kubernetes cluster", pods, "-cluster", "identity sa/web; call sa/web db 5432"},
		{
			"a wrong label", labelled + "; pod web k8s:pod-label:app:web",
			"entry e web k8s:cluster:main,k8s:pod-label:app:wbe", "identity web",
		},
		{
			"a label that the members do not watch", labelled + "; pod web k8s:pod-label:app:web",
			"entry e web k8s:cluster:main,k8s:pod-label:name:web", "identity web?",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := newWorld(t, c.state)
			u := w.Assess(t.Context(), w.view(c.change))
			if got := brief(u); got != c.want || u == nil {
				t.Errorf("cuts = %q, want %q in %v", got, c.want, u)
			}
		})
	}
}

func TestCallsToTheOutside(t *testing.T) {
	w := newWorld(t, "entry w web unix:uid:7")
	service := mesh.Service{Name: "pg", Namespace: "data"}.OutsideID(w.TD)
	w.add(strings.Fields("rule r allow web " + service))
	w.add(strings.Fields("outside web pg.data 5432 r"))

	want := "call web " + strings.TrimPrefix(service, home) + " 5432?" // the pod's mode and annotation are not recorded
	if got := brief(w.Assess(t.Context(), w.view("-rule r"))); got != want {
		t.Errorf("cuts = %q, want %q", got, want)
	}
}

func TestChangesThatTakeNothingAskNobody(t *testing.T) {
	w := newWorld(t, machines+"; rule n deny x y; policy other/ x deny")
	for _, change := range []string{
		"rule new allow a b", "rule new deny * * shadow", "-rule n", "rule r allow worker db 5432",
		"policy new/ worker allow", "-policy other/ x", "entry new other unix:uid:7", "entry w worker unix:uid:7",
	} {
		if u := w.Assess(t.Context(), w.view(change)); u != nil {
			t.Errorf("%s: the answer is %v, want none", change, u)
		}
	}
}

func TestSentences(t *testing.T) {
	w := newWorld(t, machines)
	w.Now = w.Now.Add(5 * time.Minute)
	var got []string
	for _, c := range w.Assess(t.Context(), w.view("-entry w")).Cuts {
		got = append(got, strings.ReplaceAll(c.Text, home, ""))
	}
	want := []string{
		"identity worker of 1 running workload, which would have no identity",
		"calls from worker to db on port 5432, because worker would be withdrawn (last used 5 minutes ago)",
		"secret shop/key for worker, because worker would be withdrawn (last used 5 minutes ago)",
	}
	if !slices.Equal(got, want) {
		t.Errorf("sentences = %q, want %q", got, want)
	}

	w.Now = w.Now.Add(24 * time.Hour)
	if got := brief(w.Assess(t.Context(), w.view("-entry w"))); got != "identity worker" {
		t.Errorf("cuts after a day = %q, want only the identity", got)
	}

	w.held = []*nodev1.HeldSecret{{Name: "shop/key", SpiffeId: home + "worker"}}
	if got := brief(w.Assess(t.Context(), w.view("-entry w"))); got != "identity worker; secret worker shop/key" {
		t.Errorf("cuts after a day = %q, want the identity, and the secret that the worker still holds", got)
	}
}

func TestGaps(t *testing.T) {
	w := newWorld(t, labelled+"; pod web uncached")
	if gaps := w.Assess(t.Context(), w.view("rule n deny * *")).Gaps; !slices.Equal(gaps, []string{neverSeen}) {
		t.Errorf("gaps = %q, want only the one that every answer has", gaps)
	}

	w.others = []peers.MemberStatus{{ID: "m2"}}
	u := w.Assess(t.Context(), w.view("-entry e"))
	want := []string{
		"1 running pod whose labels or owner could matter, and are not known to this member",
		"the workloads that use member m2 (no answer)", neverSeen,
	}
	if !slices.Equal(u.Gaps, want) || len(u.Cuts) > 0 {
		t.Errorf("answer = %v, want no cuts and the gaps %q", u, want)
	}
}

func TestScopes(t *testing.T) {
	const change = "entry w hidden unix:uid:7"
	for name, c := range map[string]struct {
		scope identity.Scope
		want  string
	}{
		"the caller":      {identity.Scope{IDs: []identity.Pattern{home + "worker"}}, allOfWorker},
		"the destination": {identity.Scope{IDs: []identity.Pattern{home + "db"}}, "call worker db 5432"},
		"the secret":      {identity.Scope{Secrets: []string{"shop/"}}, "secret worker shop/key"},
		"the workload":    {identity.Scope{Selectors: []identity.Selector{"unix:uid:7"}}, "identity worker"},
		"another team":    {identity.Scope{IDs: []identity.Pattern{home + "pay/*"}, Secrets: []string{"pay/"}}, ""},
	} {
		w := newWorld(t, machines)
		c.scope.Name = "team"
		u := w.Assess(scope.With(t.Context(), scope.Set{&c.scope}), w.view(change))
		if got := brief(u); got != c.want || u.Omitted > 0 {
			t.Errorf("a scope with %s: cuts = %q and %d more, want %q", name, got, u.Omitted, c.want)
		}
		if strings.Contains(u.String(), "hidden") || !slices.Contains(u.Gaps, "what is outside scope team") {
			t.Errorf("a scope with %s: answer = %v, want no ID of another scope, and a gap for those", name, u)
		}
	}
}

func TestManyCutsAreCounted(t *testing.T) {
	w := newWorld(t, machines+"; rule all allow * db")
	for i := range maxCuts + 5 {
		w.add(strings.Fields(fmt.Sprintf("call c%d db 1", i)))
	}

	u := w.Assess(t.Context(), w.view("rule n deny * *; policy / * deny"))
	if last := u.Cuts[len(u.Cuts)-1]; len(u.Cuts) != maxCuts+1 || u.Omitted != 6 || last.Kind != kindSecret {
		t.Errorf("%d cuts and %d more, ending with %v; want %d calls, the secret, and 6 more",
			len(u.Cuts), u.Omitted, last, maxCuts)
	}
}

func TestWorkFollowsTheChange(t *testing.T) {
	w := newWorld(t, machines)
	for i := range 200 {
		for _, format := range []string{
			"entry e%[1]d s%[1]d unix:uid:100%[1]d", "process unix:uid:100%[1]d", "call s%[1]d db 1", "read s%[1]d k",
		} {
			w.add(strings.Fields(fmt.Sprintf(format, i)))
		}
	}

	v := w.view("-entry w")
	if got := brief(w.Assess(t.Context(), v)); got != allOfWorker || w.rehearsed != 1 {
		t.Errorf("cuts = %q after %d entries were tried, want %q after 1", got, w.rehearsed, allOfWorker)
	}
	reached, sent := reachOf(v, w.Now), 0
	req := &memberv1.OwnUsesRequest{Calls: reached.calls, Secrets: reached.secrets}
	err := w.OwnUses(req, peers.LocalStream(t.Context(), func(part *usesPart) error {
		sent += len(part.Calls) + len(part.Secrets)
		return nil
	}))
	if err != nil || sent != 2 {
		t.Errorf("the member sent %d uses (%v), want the worker's 2", sent, err)
	}
}

func TestLargeQuestionsAndAnswersFitMessages(t *testing.T) {
	w := newWorld(t, machines)
	long := strings.Repeat("x", 2000)
	req := &memberv1.OwnUsesRequest{Calls: slices.Repeat([]*names{{By: long}}, 1000)}
	var parts []*usesPart
	keep := peers.LocalStream(t.Context(), func(part *usesPart) error {
		parts = append(parts, part)
		return nil
	})
	if err := w.OwnUses(fitted(req), keep); err != nil || len(parts[0].Calls) != 1 {
		t.Fatalf("a question that is too large gets %v (%v), want all calls", parts, err)
	}

	parts = nil
	w.running = slices.Repeat([][]identity.Selector{{identity.Selector(long)}}, maxAnswerBytes/len(long)+1)
	req = &memberv1.OwnUsesRequest{Workloads: []*memberv1.SelectorList{{}}}
	w.State.Must(w.OwnUses(req, keep))
	for i, part := range parts {
		size, isLast := proto.Size(part), i == len(parts)-1
		if size > 2*messageBytes || (len(part.Gaps) > 0) != isLast {
			t.Errorf("part %d has %d bytes and the gaps %q, want few bytes, and a gap in the last", i, size, part.Gaps)
		}
	}
}

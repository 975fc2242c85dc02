package status

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
)

// stepCase expects the verdicts of the first step, the second step and the namespace, and a text on the page.
type stepCase struct {
	change         func(*world)
	verdicts, text string
}

func checkSteps(t *testing.T, start func(*world), cases map[string]stepCase) {
	t.Helper()
	for name, c := range cases {
		w := newWorld()
		start(w)
		c.change(w)

		n, page := Build(w.Input).Namespaces[0], w.page(t)
		got := n.Steps.MutualTLS.Verdict + " " + n.Steps.Egress.Verdict + " " + n.Verdict
		if got != c.verdicts || !strings.Contains(page, c.text) {
			t.Errorf("%s: the verdicts are %q, want %q and the text %q:\n%s", name, got, c.verdicts, c.text, page)
		}
		for _, s := range []Step{n.Steps.MutualTLS, n.Steps.Egress} {
			if s.Command != "" && s.Verdict != Ready {
				t.Errorf("%s: a step that is %s has the command %q, want none", name, s.Verdict, s.Command)
			}
		}
	}
}

func (w *world) takeFirstStep() { w.shop.Label, w.shop.Egress.Label = mesh.Strict, mesh.Permissive }

// calledOut adds a call by web's ID to the outside.
func (w *world) calledOut(ago time.Duration, peer string, f flow) {
	f.Kind, f.To, f.Peer = identity.TrafficOutside, id("shop", "web"), peer
	w.saw(ago, f)
}

func onePod(reason string) []*adminv1.MeshWorkload_Unmeshed {
	return []*adminv1.MeshWorkload_Unmeshed{{Reason: reason, Count: 1, Pods: []string{"pod-0"}}}
}

func TestEachStepHasAVerdict(t *testing.T) {
	denied := func(w *world) { w.calledOut(time.Hour, "db.old", flow{ShadowDenied: true, ShadowRule: "no-old"}) }
	checkSteps(t, func(*world) {}, map[string]stepCase{
		"an outside call": {
			func(w *world) { w.outside("db.old") }, "ready blocked blocked",
			"namespace shop countersign.io/mesh=strict countersign.io/egress=permissive --overwrite",
		},
		"a plaintext caller": {func(w *world) { w.plain("192.0.2.1") }, "blocked ready blocked", ""},
		"a deny":             {denied, "blocked blocked blocked", "no-old"},
		"a deny that has gone": {func(w *world) {
			denied(w)
			w.calledOut(0, "db.old", flow{ShadowDenied: true})
		}, "ready blocked blocked", `outside: "db.old:80"`},
		"a shadow deny": {func(w *world) {
			denied(w)
			w.rule(id("shop", "web"), "spiffe://example.org/*", identity.Deny)
			w.Intentions[0].ID, w.Intentions[0].Shadow = "no-old", true
		}, "ready blocked blocked", ""},
		"after the first step": {(*world).takeFirstStep, "done ready strict", "namespace shop countersign.io/egress-"},
		"with a host name": {
			func(w *world) { w.takeFirstStep(); w.outside("a.example.com.") }, "done blocked strict", "own claims",
		},
		"more names than an annotation holds": {func(w *world) {
			for i := range 300 {
				w.outside(fmt.Sprint("host", i, ".example.com."))
			}
		}, "ready blocked blocked", "Use wildcards"},
		"a mistyped label": {
			func(w *world) { w.takeFirstStep(); w.shop.Egress.Label = "open" }, "done done strict", "the value open",
		},
		"another mesh": {func(w *world) { w.web.OtherMesh = onePod("Istio") }, "blocked ready blocked", "Istio's"},
		"a Job with both proxies": {
			func(w *world) { w.addJob().OtherMesh = onePod("Istio") }, "blocked ready blocked", "Istio's",
		},
		"a Job that last ran before the move": {func(w *world) {
			job := w.addJob()
			job.OtherMesh, job.Unmeshed, job.Joining = onePod("Istio"), onePod(""), 1
		}, "ready unknown unknown", ""},
		"a listed Service that is called by its endpoint": {func(w *world) {
			w.outside("192.0.2.1")
			w.web.Outside = []string{"db.old"}
			w.calledOut(0, "192.0.2.1", flow{})
		}, "ready ready ready", ""},
		"another mesh, before ours": {
			func(w *world) { w.shop.Label, w.web.OtherMesh = "", onePod("Istio") }, "off off off", "Istio's",
		},
	})
}

func TestPodsThatOptOut(t *testing.T) {
	start := func(w *world) {
		db := &adminv1.MeshWorkload{Name: "db", Ids: w.web.Ids, Pods: 1, Unmeshed: onePod("")}
		db.Unmeshed[0].OptedOut = true
		w.shop.Workloads = append(w.shop.Workloads, db)
	}
	checkSteps(t, start, map[string]stepCase{
		"it is a note":          {func(*world) {}, "ready ready ready", "shop/db has 1 pod that opts out"},
		"it calls in plaintext": {func(w *world) { w.plain("shop/db") }, "blocked ready blocked", "shop/db calls"},
		"it needs no annotation": {
			func(w *world) { w.outside("db.old"); w.web.Outside = []string{"db.old"} }, "ready ready ready", "",
		},
		"it shares a Service with proxies": {
			func(w *world) { w.shop.Services[0].Workloads = []string{"api", "db"} }, "blocked ready blocked",
			"its own Service",
		},
	})
}

// addJob adds a CronJob with web's ID, which ran last night.
func (w *world) addJob() *adminv1.MeshWorkload {
	at := api.TimeToWire(w.Now.Add(-10 * time.Hour))
	job := &adminv1.MeshWorkload{Name: "backup", Ids: w.web.Ids, Pods: 1, RolledOutAt: at, FinishedAt: at}
	w.shop.Finished = append(w.shop.Finished, job)
	return job
}

func TestJobsThatShareAnID(t *testing.T) {
	const ready, blocked = "ready ready ready", "ready blocked blocked"
	for name, c := range map[string]struct{ peer, outside, hosts string }{
		"an address":      {"192.0.2.1", "192.0.2.0/24", ""},
		"a Service":       {"db.old", "db.old", ""},
		"a name":          {"db.example.com.", "", "db.example.com:80"},
		"a name by range": {"db.example.com.", "192.0.2.0/24", ""},
	} {
		annotate := func(l *adminv1.MeshWorkload) {
			l.Outside, l.OutsideHosts = strings.Fields(c.outside), strings.Fields(c.hosts)
		}
		// The Deployment got its annotation 50 minutes ago, and its calls have been allowed since.
		start := func(w *world) {
			w.outside(c.peer)
			annotate(w.web)
			w.web.RolledOutAt = api.TimeToWire(w.Now.Add(-50 * time.Minute))
			w.calledOut(0, c.peer, flow{})
		}
		cases := map[string]stepCase{
			"no Job":           {func(*world) {}, ready, ""},
			"last night's Job": {func(w *world) { w.addJob() }, blocked, "pod template of shop/backup"},
			"an annotated Job": {func(w *world) { annotate(w.addJob()) }, ready, ""},
			"an intention":     {func(w *world) { w.addJob(); w.calledOut(0, c.peer, flow{Rule: "r"}) }, ready, ""},
			"a deleted Job":    {func(w *world) { w.addJob(); w.Since = 2 * time.Hour }, ready, "run of shop/backup"},
			"half a rollout":   {func(w *world) { w.web.EgressDiffers = true }, blocked, "old pods are gone"},
			"a new member":     {func(w *world) { w.shop.JobsSince = w.web.RolledOutAt }, ready, "Jobs may be missing"},
			"a Job with another range": {
				func(w *world) { w.addJob().Outside = []string{"10.0.0.0/8"} }, blocked, "until its next run",
			},
			"a Job without the proxy yet": {func(w *world) {
				job := w.addJob()
				job.Unmeshed, job.Joining = onePod(""), 1
			}, "ready unknown unknown", "not recorded"},
			"a Job that the member has missed": {
				func(w *world) { w.calledOut(30*time.Minute, c.peer, flow{ShadowDenied: true}) }, blocked,
				"another pod or Job",
			},
			"a missed Job, and a restart of the Deployment since": {
				func(w *world) { w.calledOut(5*time.Hour, c.peer, flow{}) }, blocked, "another pod or Job",
			},
			"a slow rollout": {func(w *world) { w.calledOut(90*time.Minute, c.peer, flow{}) }, ready, ""},
			"an annotation in place of an intention": {
				func(w *world) { w.calledOut(5*time.Hour, c.peer, flow{Rule: "r"}) }, ready, "",
			},
			"an annotation that was rolled back": {
				func(w *world) { w.web.Outside, w.web.OutsideHosts = nil, nil }, blocked, "pod template of shop/web",
			},
			"a rollback to other destinations": {func(w *world) {
				w.web.Outside, w.web.OutsideHosts = []string{"10.0.0.0/8:1"}, []string{"other.test:80"}
			}, blocked, "pod template of shop/web"},
			"a new member, after a denial": {func(w *world) {
				w.shop.Label, w.shop.JobsSince = mesh.Strict, w.web.RolledOutAt
				w.calledOut(time.Hour, c.peer, flow{Denied: true, Reason: mesh.ReasonNotListed})
			}, "done done strict", "Jobs may be missing"},
			"a denial that goes on": {func(w *world) {
				w.shop.Label = mesh.Strict
				w.calledOut(30*time.Minute, c.peer, flow{Denied: true, Reason: mesh.ReasonNotListed})
			}, "done done strict", "another pod or Job"},
		}
		t.Run(name, func(t *testing.T) { checkSteps(t, start, cases) })
	}
}

func TestARangeAllowsAPeerInTheCluster(t *testing.T) {
	const ready, blocked = "ready ready ready", "ready blocked blocked"
	for _, peer := range []string{"db.old", "old/db"} {
		start := func(w *world) {
			w.outside(peer)
			w.web.Outside, w.web.RolledOutAt = []string{"10.0.0.0/8"}, api.TimeToWire(w.Now.Add(-50*time.Minute))
			w.calledOut(10*time.Minute, peer, flow{})
		}
		checkSteps(t, start, map[string]stepCase{
			peer + " is called since":   {func(*world) {}, ready, ""},
			peer + " after a rollout":   {func(w *world) { w.web.RolledOutAt = api.TimeToWire(w.Now) }, blocked, ""},
			peer + " with another port": {func(w *world) { w.web.Outside = []string{"10.0.0.0/8:1"} }, blocked, ""},
			peer + " with a Job":        {func(w *world) { w.addJob() }, blocked, ""},
		})
	}
}

func TestEachWorkloadKeepsOnlyItsOwnItems(t *testing.T) {
	w := newWorld()
	w.takeFirstStep()
	w.outside("new.test.")
	w.web.OutsideHosts, w.addJob().OutsideHosts = []string{"web.test:1"}, []string{"job.test:1"}

	var got []string
	n := Build(w.Input).Namespaces[0]
	for _, o := range n.Steps.Egress.Obstacles {
		got = append(got, fmt.Sprint(o.Workload, " ", o.Paste))
	}
	want := []string{
		`shop/web countersign.io/outside-hosts: "new.test:80,web.test:1"`,
		`shop/backup countersign.io/outside-hosts: "new.test:80,job.test:1"`,
	}
	if !slices.Equal(got, want) {
		t.Errorf("the annotations are %q, want %q", got, want)
	}
	if len(n.Obstacles) > 0 {
		t.Errorf("the strict namespace's own obstacles are %v, want none, because it denies nothing", n.Obstacles)
	}
}

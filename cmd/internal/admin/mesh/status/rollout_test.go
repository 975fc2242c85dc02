package status

import (
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

func (w *world) rolledOut(ago time.Duration, workloads ...*adminv1.MeshWorkload) {
	for _, l := range workloads {
		l.RolledOutAt = api.TimeToWire(w.Now.Add(-ago))
	}
}

func TestPlaintextAfterTheRollouts(t *testing.T) {
	const ready, blocked, unknown = "ready ready ready", "blocked ready blocked", "unknown ready unknown"
	called := func(w *world, ago time.Duration, f flow) {
		f.Peer, f.To = "shop/web", id("shop", "api")
		w.saw(ago, f)
	}
	// The namespace joined less than ten minutes ago, and web called in plaintext during the rollout.
	start := func(w *world) {
		w.Traffic = nil
		w.rule(id("shop", "web"), id("shop", "api"), identity.Allow)
		w.rolledOut(5*time.Minute, w.web, w.api)
		called(w, 6*time.Minute, flow{})
	}
	again := func(w *world) { called(w, 3*time.Minute, flow{}) }
	restarted := func(w *world) { called(w, time.Minute, flow{}); w.rolledOut(0, w.web) }

	checkSteps(t, start, map[string]stepCase{
		"the calls have ended":     {func(*world) {}, ready, hasProxyNow},
		"a connection stays open":  {func(w *world) { called(w, 0, flow{Kind: identity.TrafficOpen}) }, ready, ""},
		"the calls go on":          {again, blocked, "load balancer"},
		"the caller was later":     {func(w *world) { again(w); w.rolledOut(time.Minute, w.web) }, ready, ""},
		"the server was later":     {func(w *world) { again(w); w.rolledOut(time.Minute, w.api) }, ready, ""},
		"an old member":            {func(w *world) { again(w); w.api.RolledOutAt = nil }, ready, ""},
		"a permissive port":        {func(w *world) { again(w); w.api.Permissive = []uint32{80} }, ready, "port is"},
		"a restart":                {restarted, unknown, "again in two minutes"},
		"a restart, and open port": {func(w *world) { restarted(w); w.api.SkipInbound = []uint32{80} }, ready, ""},
		"another workload of the Service was later": {func(w *world) {
			again(w)
			canary := workload("shop", "canary")
			w.rolledOut(time.Minute, canary)
			w.shop.Workloads = append(w.shop.Workloads, canary)
			w.shop.Services[0].Workloads = []string{"api", "canary"}
		}, ready, hasProxyNow},
		"the denials go on": {
			func(w *world) { w.takeFirstStep(); called(w, 0, flow{Denied: true}) }, "done ready strict",
			"load balancer",
		},
	})
}

func TestAPoolThatConnectsDuringTheRollout(t *testing.T) {
	const ready, unknown = "ready ready ready", "unknown ready unknown"
	start := func(w *world) {
		w.Traffic = nil
		w.rule(id("shop", "web"), id("shop", "api"), identity.Allow)
		w.rolledOut(5*time.Minute, w.web, w.api)
		w.saw(6*time.Minute, flow{Peer: "shop/web", To: id("shop", "api")})
	}
	dials := func(peer string, ago time.Duration) func(*world) {
		return func(w *world) { w.calledOut(ago, peer, flow{Port: 443}) }
	}
	balancer := dials("192.0.2.1", 6*time.Minute)
	mutual := func(port uint16) func(*world) {
		return func(w *world) {
			balancer(w)
			w.saw(time.Minute, flow{From: id("shop", "web"), To: id("shop", "api"), Port: port})
		}
	}

	checkSteps(t, start, map[string]stepCase{
		"by address":                 {balancer, unknown, "shop/web (to shop/api, port 80)"},
		"by host name":               {dials("api.example.com.", 6*time.Minute-5*time.Second), unknown, "node port"},
		"a Service without the mesh": {dials("db.legacy", 6*time.Minute), ready, ""},
		"only an earlier address":    {dials("192.0.2.1", 8*time.Minute), ready, ""},
		"only a later address":       {dials("192.0.2.1", 4*time.Minute), ready, ""},
		"mutual TLS since":           {mutual(80), ready, ""},
		"mutual TLS on another port": {mutual(81), unknown, ""},
		"a permissive port":          {func(w *world) { balancer(w); w.api.Permissive = []uint32{80} }, ready, ""},
	})
}

func TestAHeadlessServiceOfAnotherNamespace(t *testing.T) {
	start := func(w *world) {
		w.addJob()
		w.outside("brokers/queue")
		if got := PeerNamespaces(w.Traffic); !slices.Equal(got, []string{"brokers"}) {
			t.Fatalf("the members are asked for the namespaces %q, want brokers", got)
		}
		w.All = append(w.All, &adminv1.MeshNamespace{
			Cluster: "prod", Name: "brokers",
			Workloads: []*adminv1.MeshWorkload{{Name: "queue", Pods: 2, Unmeshed: onePod("")}},
			Services: []*adminv1.MeshService{
				{Name: "leader", Workloads: []string{"queue"}, Pods: 1},
				{Name: "queue", Workloads: []string{"queue"}, Pods: 2},
			},
		})
	}

	listed := []string{"queue.brokers:80"}
	checkSteps(t, start, map[string]stepCase{
		"nobody lists it": {func(*world) {}, "ready blocked blocked", `outside: "queue.brokers:80"`},
		"one lists it":    {func(w *world) { w.web.Outside = listed }, "ready blocked blocked", "of shop/backup"},
		"both list it": {
			func(w *world) { w.web.Outside, w.shop.Finished[0].Outside = listed, listed }, "ready ready ready", "",
		},
	})
}

func TestAServiceThatSelectsOnlySomePods(t *testing.T) {
	const ready, blocked = "ready ready ready", "ready blocked blocked"
	start := func(w *world) {
		w.outside("store/db")
		w.All = append(w.All, &adminv1.MeshNamespace{
			Cluster: "prod", Name: "store",
			Workloads: []*adminv1.MeshWorkload{{Name: "db", Pods: 3, Unmeshed: onePod("")}},
			Services: []*adminv1.MeshService{
				{Name: "all", Workloads: []string{"db"}, Pods: 3},
				{Name: "primary", Workloads: []string{"db"}, Pods: 1},
				{Name: "replicas", Workloads: []string{"db"}, Pods: 2},
			},
		})
		w.web.Outside = []string{"primary.store:80"}
		w.rolledOut(10*time.Minute, w.web)
	}
	called := func(f flow) func(*world) { return func(w *world) { w.calledOut(time.Minute, "store/db", f) } }
	twoPools := func(w *world) {
		w.calledOut(11*time.Minute, "store/db", flow{ShadowDenied: true})
		w.calledOut(11*time.Minute-time.Second, "store/db", flow{})
	}

	checkSteps(t, start, map[string]stepCase{
		"two pools at start":  {twoPools, blocked, "selects only some"},
		"no call since":       {func(*world) {}, blocked, "selects only some"},
		"a call has passed":   {called(flow{}), ready, ""},
		"it calls other pods": {called(flow{ShadowDenied: true}), blocked, "selects only some"},
		"it lists all pods":   {func(w *world) { w.web.Outside = append(w.web.Outside, "all.store") }, ready, ""},
	})
}

func TestItemsThatNoRecordNames(t *testing.T) {
	const ready, blocked = "ready ready ready", "ready blocked blocked"
	for name, c := range map[string]struct{ peer, item string }{
		"a Service outside the scope": {"brokers/queue", "queue.brokers:80"},
		"a Service of hostNetwork":    {"192.0.2.1", "queue.brokers:80"},
		"a pod by range":              {"brokers/queue", "10.0.0.0/8"},
		"a Service by range":          {"queue.brokers", "10.0.0.0/8"},
	} {
		start := func(w *world) {
			w.outside(c.peer)
			w.web.Outside, w.addJob().Outside = []string{c.item}, []string{c.item}
			w.rolledOut(50*time.Minute, w.web)
			w.calledOut(10*time.Minute, c.peer, flow{})
		}
		cases := map[string]stepCase{
			"both list it":       {func(*world) {}, ready, ""},
			"one lacks it":       {func(w *world) { w.shop.Finished[0].Outside = nil }, blocked, ""},
			"one lists more":     {func(w *world) { w.web.Outside = append(w.web.Outside, "*:80") }, blocked, ""},
			"no call has passed": {func(w *world) { w.Traffic = w.Traffic[:2] }, blocked, ""},
			"a rollout since":    {func(w *world) { w.rolledOut(0, w.web) }, blocked, ""},
			"it does not help": {
				func(w *world) { w.calledOut(30*time.Minute, c.peer, flow{ShadowDenied: true}) }, blocked, "",
			},
		}
		t.Run(name, func(t *testing.T) { checkSteps(t, start, cases) })
	}
}

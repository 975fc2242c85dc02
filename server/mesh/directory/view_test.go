package directory

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
)

func TestNoAnswerBeforeAllListsAndStaleness(t *testing.T) {
	const key = "dialled/10.1.0.1:80"
	w := emptyWorld(t)
	woken := w.watch(key)
	w.Watching(kube.Pods, errors.New("an earlier try"))
	for _, resource := range kube.Mirrored() {
		w.want(key, "unknown")
		w.Listed(resource, nil)
	}
	step := func(wakes bool, want string) {
		t.Helper()
		if w.want(key, want); woken() != wakes {
			t.Errorf("woken: %t", !wakes)
		}
	}
	step(true, "OUTSIDE.")
	w.Put(podOf("web-0", "10.1.0.1"))
	step(true, "MESH web.")
	load(w.view, podOf("web-0", "10.1.0.1"))
	w.Watching(kube.Pods, nil)
	step(false, "MESH web.")
	w.Watching(kube.Services, errors.New("away"))
	step(true, "MESH web stale.")
	w.Watching(kube.Services, nil)
	step(true, "MESH web.")
	w.setReady(false)
	step(true, "MESH web stale.")
	w.setReady(true)
	load(w.view) // the pod ended while nobody watched
	step(true, "OUTSIDE.")
}

func TestAChangeWakesOnlyItsKeys(t *testing.T) {
	w := newWorld(t, podOf("web-0", "10.1.0.1"), podOf("db-0", "10.1.0.2"), serviceOf("web", "10.96.0.1"),
		serviceOf("db", "10.96.0.2"), sliceOf("web", "10.1.0.1"))
	web, db, ns := w.watch("dialled/10.96.0.1:80"), w.watch("dialled/10.96.0.2:80"), w.watch("namespace/shop")
	w.Put(podOf("web-0", "10.1.0.1", func(p *corev1.Pod) { p.Status.Phase = corev1.PodRunning }))
	w.Put(sliceOf("web", "10.1.0.1"))
	w.apply(&identity.Change{NewEntry: &identity.Entry{Selectors: []identity.Selector{"k8s:ns:shop"}}})
	if w.catchUp(); web() || db() || ns() {
		t.Error("a change of nothing woke a key")
	}
	if w.Put(podOf("web-1", "10.1.0.3")); !web() || db() || ns() {
		t.Error("a new pod did not wake exactly its Service")
	}
	if w.Put(namespaceOf("shop", mesh.Strict)); !ns() {
		t.Error("the new label woke nobody")
	}
}

func TestIDsFollowTheState(t *testing.T) {
	const key = "dialled/10.96.0.1:80"
	w := newWorld(t, podOf("web-0", "10.1.0.1"), serviceOf("web", "10.96.0.1"))
	w.watch(key)
	give := func(id string, until time.Time) {
		w.override = func(string) ([]string, time.Time, bool) { return []string{id}, until, id != "" }
	}
	entry := func(sel ...identity.Selector) *identity.Change {
		return &identity.Change{OldEntry: &identity.Entry{Selectors: sel}}
	}
	for i, c := range []*identity.Change{
		entry("k8s:ns:shop"), entry("k8s:cluster:main"), {KubeCluster: "main"}, {Reset: true},
		{Agent: &identity.Agent{KubeCluster: "main", KubeNode: "node-1"}},
	} {
		give(fmt.Sprint(i), time.Time{})
		w.apply(c)
		w.catchUp()
		w.want(key, fmt.Sprintf("MESH %d.", i))
	}
	give("brief", w.now.Add(time.Hour))
	for _, c := range []*identity.Change{entry("k8s:ns:bank"), entry("k8s:cluster:far"), entry("unix:uid:1")} {
		w.apply(c)
	}
	w.catchUp()
	w.want(key, "MESH 4.")

	w.due.add(scope{podUID: "shop/web-0"})
	w.catchUp()
	give("", time.Time{}) // its facts are unknown for now
	w.Put(podOf("web-0", "10.1.0.1", label("new", "label")))
	w.want(key, "MESH brief.")
	give("later", time.Time{})
	w.now = w.catchUp() // the entry's expiry
	w.catchUp()
	w.want(key, "MESH later.")
}

// After any history, what watchers have is what a view says that has only listed the present objects.
func TestNoChangeIsMissed(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	pick := func(from ...string) string { return from[r.IntN(len(from))] }
	addr := func() string { return pick("10.1.0.1", "10.1.0.2", "10.1.0.3") }
	name := func() string { return pick("web-0", "web-1", "db-0") }
	keys := []string{
		"dialled/10.1.0.1:8080", "dialled/10.1.0.2:9090", "source/10.1.0.3", "dialled/10.96.0.1:80",
		"dialled/10.96.0.2:80", "export/80.web.shop." + mesh.ServerName,
	}
	w, present := emptyWorld(t), map[string]metav1.Object{}
	load(w.view)
	for _, key := range keys {
		w.watch(key)
	}
	for step := range 1500 {
		var o metav1.Object
		switch service := pick("web", "db"); r.IntN(7) {
		case 0, 1, 2:
			edits := []podEdit{plain, onHost, foreign, terminating, newer, label("app", "web"), label("a", "b")}
			o = podOf(name(), addr(), edits[r.IntN(len(edits))])
		case 3:
			ip := map[string]string{"web": "10.96.0.1", "db": "10.96.0.2"}[service]
			o = serviceOf(service, pick(ip, ip, "None"), []serviceEdit{byHand, annotate("a", "b")}[r.IntN(2)])
		case 4:
			o = sliceOf(service, pick("", "!")+addr()+pick("", "="+name()), addr()+"="+name())
		case 5:
			o = exportOf("web", annotate(mesh.AnnotationExport, service))
		case 6:
			o = namespaceOf("shop", pick(mesh.Permissive, mesh.Strict))
		}
		if id := o.GetNamespace() + "/" + o.GetName(); r.IntN(3) == 0 {
			w.Drop(o)
			delete(present, id)
		} else {
			w.Put(o)
			present[id] = o
		}
		fresh := emptyWorld(t)
		load(fresh.view)
		for _, o := range present {
			fresh.Put(o)
		}
		for _, key := range keys {
			if got, want := w.Answer(w.key(key)), fresh.Answer(w.key(key)); !proto.Equal(got, want) {
				t.Fatalf("step %d, after %v: %s is %q, want %q", step, o, key, summary(got), summary(want))
			}
		}
	}
	if load(w.view); len(w.namespaces)+len(w.byUID)+len(w.claims)+len(w.clusterIPs)+len(w.listedIn) > 0 {
		t.Errorf("an empty cluster leaves %+v", w.view)
	}
}

// BenchmarkDirectory has 500 Services and 5,000 pods in one namespace, which is the worst case. Its issuer and rules
// are stand-ins.
func BenchmarkDirectory(b *testing.B) {
	const services, podsEach = 500, 10
	heap := func() float64 {
		var m runtime.MemStats
		runtime.GC()
		runtime.GC() // package unique frees in a later cycle
		runtime.ReadMemStats(&m)
		return float64(m.HeapAlloc) / (1 << 20)
	}
	podAt := func(s, i int, edits ...podEdit) *corev1.Pod {
		return podOf(fmt.Sprintf("app%d-%d", s, i), fmt.Sprintf("10.%d.%d.%d", 1+s/250, s%250, i+1), append(edits,
			ownedBy("ReplicaSet", fmt.Sprintf("app%d-5d9", s)), label("pod-template-hash", "5d9"),
			label("team", "a"))...)
	}
	var keys []mesh.Key
	build := func() *world {
		w := newWorld(b)
		keys = nil
		for s := range services {
			var endpoints []string
			for i := range podsEach {
				p := podAt(s, i)
				w.Put(p)
				endpoints = append(endpoints, p.Status.PodIPs[0].IP+"="+p.Name)
			}
			ip := fmt.Sprintf("10.96.%d.%d", s/250, s%250)
			w.Put(serviceOf(fmt.Sprint("app", s), ip))
			w.Put(sliceOf(fmt.Sprint("app", s), endpoints...))
			keys = append(keys, w.key("dialled/"+ip+":80"))
		}
		return w
	}
	before := heap()
	w := build()
	for _, key := range keys {
		w.Watch(key, func() {})
		w.want(key.String(), "MESH app")
	}
	size := heap() - before
	run := func(name string, op func(i int)) {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			for i := 0; b.Loop(); i++ {
				op(i)
			}
			b.ReportMetric(size, "heap-MiB")
		})
	}
	versions := []*corev1.Pod{podAt(0, 0), podAt(0, 0, terminating)}
	run("load", func(int) { build() })
	run("answer", func(i int) { w.answer(keys[i%services]) })
	run("shared-answer", func(i int) { w.Answer(keys[i%services]) })
	run("pod-change", func(i int) { w.Put(versions[i%2]); w.Answer(keys[0]) })
	run("pod-status", func(int) { w.Put(versions[0]) })
}

package directory

import (
	"fmt"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
)

func TestEgressLabelReachesProxies(t *testing.T) {
	w := newWorld(t, namespaceOf("shop", mesh.Strict))
	for _, value := range []string{mesh.Permissive, "permisive", mesh.Permissive, ""} {
		woken, ns := w.watch("namespace/shop"), namespaceOf("shop", mesh.Strict)
		ns.Labels[mesh.EgressLabel] = value
		w.Put(ns)
		got := w.Answer(w.key("namespace/shop")).GetNamespace()
		if want := value == mesh.Permissive; !woken() || !got.Strict || got.PermissiveEgress != want {
			t.Errorf("the label %q gives %v, want a new strict answer with permissive egress: %t", value, got, want)
		}
	}
}

func TestOptOutsAndOtherMeshesAreListed(t *testing.T) {
	istio := func(p *corev1.Pod) { p.Spec.Containers[0].Name = "istio-proxy" }
	optOut := func(p *corev1.Pod) { p.Annotations = map[string]string{mesh.AnnotationInject: "false"} }
	w := newWorld(t, podOf("a", "", istio), podOf("b", "", istio, plain, optOut), podOf("c", "", plain))
	for _, l := range w.describe("shop").Namespace.Workloads {
		optedOut := len(l.Unmeshed) > 0 && l.Unmeshed[0].OptedOut
		if (len(l.OtherMesh) > 0) != (l.Name == "a") || optedOut != (l.Name == "b") {
			t.Errorf("got %v, want another mesh only for a, and an opt-out only for b", l)
		}
	}
}

func TestRolloutsAndJobsAreDated(t *testing.T) {
	old := podOf("web-0", "", ownedBy("StatefulSet", "web"))
	w := newWorld(t, old)
	start := w.now
	w.now = start.Add(time.Hour)
	w.Put(podOf("web-1", "", ownedBy("StatefulSet", "web"), func(p *corev1.Pod) {
		settings := mesh.Pod{Port: mesh.DefaultPort, Outside: []mesh.Outside{{Port: 443}}}
		p.Spec.InitContainers[0].Args[1] = mesh.PodFlag + settings.Encode()
		p.Spec.TerminationGracePeriodSeconds = new(int64(60))
		p.Status.Conditions = []corev1.PodCondition{{Type: corev1.PodReady, LastTransitionTime: metav1.NewTime(w.now)}}
	}))
	if !w.describe("shop").Namespace.Workloads[0].EgressDiffers {
		t.Error("the pods list different destinations, but the workload does not say so")
	}

	w.Drop(old)
	w.runToEnd(podOf("cron-1", "", ownedBy("Job", "cron")))
	n, want := w.describe("shop").Namespace, w.now.Add(time.Minute+rolloutSlack)
	if web := n.Workloads[0]; web.EgressDiffers || !web.RolledOutAt.AsTime().Equal(want) {
		t.Errorf("the workload is %v, want it rolled out at %v", web, want)
	}
	if !n.JobsSince.AsTime().Equal(start) || !n.Finished[0].FinishedAt.AsTime().Equal(w.now) {
		t.Errorf("the Jobs since %v are %v, want those since %v, ended at %v", n.JobsSince, n.Finished, start, w.now)
	}

	for i := range maxJobs {
		w.runToEnd(podOf("once-1", "", ownedBy("Job", fmt.Sprint("once-", i))))
	}
	if got := w.describe("shop").Namespace.JobsSince.AsTime(); !got.Equal(w.now) {
		t.Errorf("after one was forgotten, Jobs are known since %v, want %v", got, w.now)
	}
}

func TestWhichServicesLetConnectionsDrain(t *testing.T) {
	const key = "dialled/10.96.0.1:80"
	w := newWorld(t, podOf("web-0", "10.1.0.1"), serviceOf("web", "10.96.0.1"))
	woken := w.watch(key)
	w.want(key, "MESH web.")

	deny := &identity.Intention{
		ID: "no-web", From: "spiffe://example.org", To: "spiffe://example.org/countersign/outside/shop/web",
		Action: identity.Deny,
	}
	w.rules = append(w.rules, deny)
	w.apply(&identity.Change{NewIntention: deny})
	w.catchUp()
	if got := w.Answer(w.key(key)).GetDestination().Services; !woken() || len(got) != 1 || len(got[0].Rules) != 1 {
		t.Errorf("a permissive namespace gives the Services %v, want a new answer with the deny", got)
	}

	w.Put(namespaceOf("shop", mesh.Strict))
	if got := w.Answer(w.key(key)).GetDestination().Services; !woken() || len(got) > 0 {
		t.Errorf("a strict namespace gives the Services %v, want a new answer with none", got)
	}
}

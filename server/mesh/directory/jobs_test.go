package directory

import (
	"fmt"
	"slices"
	"testing"

	corev1 "k8s.io/api/core/v1"
)

func (w *world) runToEnd(p *corev1.Pod) {
	w.Put(p)
	w.Drop(p)
}

func TestFinishedJobsAreListed(t *testing.T) {
	w := newWorld(t)
	w.runToEnd(podOf("web-1", "10.0.0.1"))
	first := podOf("cron-1", "10.0.0.2", plain, ownedBy("Job", "cron-29000000"))
	w.runToEnd(first)
	got := w.describe("shop").Namespace.Finished
	if len(got) != 1 || got[0].Name != "cron" || got[0].Joining != 1 || !slices.Equal(got[0].Ids, []string{"cron"}) {
		t.Fatalf("finished = %v, want only cron, with its ID and without the proxy", got)
	}
	w.want("source/10.0.0.2", "false.")

	second := podOf("cron-2", "10.0.0.3", newer, ownedBy("Job", "cron-29000001"))
	w.Put(second)
	if got := w.describe("shop").Namespace.Finished; len(got) != 0 {
		t.Errorf("finished = %v while the Job runs, want none", got)
	}
	w.Drop(second)
	w.runToEnd(first)
	if got := w.describe("shop").Namespace.Finished; len(got) != 1 || len(got[0].Unmeshed) != 0 {
		t.Errorf("finished = %v, want cron with the proxy, as in its newest run", got)
	}

	for i := range maxJobs {
		w.runToEnd(podOf("once-1", "", ownedBy("Job", fmt.Sprint("once-", i))))
	}
	if got := w.describe("shop").Namespace.Finished; len(got) != maxJobs || got[0].Name != "once-0" {
		t.Errorf("%d Jobs are listed, beginning with %s, want the last %d", len(got), got[0].Name, maxJobs)
	}
}

func TestCallersNamespacesAreListedOnRequest(t *testing.T) {
	w := newWorld(t, namespaceOf("countersign", ""), namespaceOf("bank", ""), podOf("db-1", "", plain, foreign))
	if got, want := w.meshNamespaces("", "gone", "bank"), []string{"bank", "shop"}; !slices.Equal(got, want) {
		t.Errorf("namespaces = %q, want %q", got, want)
	}
	if bank := w.describe("bank").Namespace; bank.Exempt || bank.Workloads[0].Joining != 0 {
		t.Errorf("bank = %v, want it neither exempt nor joining", bank)
	}
	if !w.describe("countersign").Namespace.Exempt {
		t.Error("the agents' namespace is not exempt")
	}
}

package kube

import (
	"slices"
	"testing"
	"time"
)

func TestEnded(t *testing.T) {
	api, i := newFakeAPI(t), newIssuer(t, "key-1", time.Now)
	api.addPod("web-0", podUID(0))
	r := newRig(t, time.Now, func(*Config) {})
	r.set(t, api.watched(t, jwksOf(t, i)))
	claims, err := r.Verify(t.Context(), i.token(t, forPod("web-0", podUID(0))), Shown{})
	if err != nil {
		t.Fatal(err)
	}
	if ended, err := r.Ended(t.Context(), claims); ended || err != nil {
		t.Errorf("a pod that runs: %v, %v", ended, err)
	}
	claims.PodUID = podUID(1)
	if ended, err := r.Ended(t.Context(), claims); !ended || err != nil {
		t.Errorf("an earlier pod of the same name: %v, %v", ended, err)
	}
	api.setRefuse("get pods", 403)
	if ended, err := r.Ended(t.Context(), claims); ended || err == nil {
		t.Errorf("while nobody can be asked: %v, %v", ended, err)
	}
}

func TestKnownPods(t *testing.T) {
	api := newFakeAPI(t)
	api.addPod("web-0", podUID(0))
	api.addPod("web-1", podUID(1))
	r := newRig(t, time.Now)
	r.set(t, api.watched(t, jwksOf(t, newIssuer(t, "key-1", time.Now))))
	if _, complete := r.KnownPods("east"); complete {
		t.Error("the pods are known before they were listed")
	}
	if !r.PodRuns("east", podUID(1)) {
		t.Error("a pod counts as ended before the pods were listed")
	}
	gone := r.run(t)
	await(t, api.watching, "the watch")
	api.deletePod(podUID(0))
	await(t, gone, "the pod's end")
	uids, complete := r.KnownPods("east")
	if !complete || !slices.Equal(uids, []string{podUID(0), podUID(1)}) || r.PodRuns("east", podUID(0)) ||
		!r.PodRuns("east", podUID(1)) || r.PodRuns("west", podUID(1)) {
		t.Errorf("pods %v, complete %v", uids, complete)
	}
}

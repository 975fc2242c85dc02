package kube

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"countersign.io/countersign/identity"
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
	for _, bad := range []Claims{{Namespace: "prod", PodName: "web-0,a=b"}, {PodName: "web-0"}} {
		bad.Cluster, bad.PodUID = claims.Cluster, claims.PodUID
		if ended, err := r.Ended(t.Context(), &bad); ended || !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("pod %s/%s: got %t and %v, want it to be invalid", bad.Namespace, bad.PodName, ended, err)
		}
	}
	for _, status := range []int{403, 404} {
		api.setRefuse("get pods", status)
		if ended, err := r.Ended(t.Context(), claims); ended || err == nil {
			t.Errorf("while the request fails with %d: %v, %v", status, ended, err)
		}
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

func TestPresence(t *testing.T) {
	api := newFakeAPI(t)
	api.addPod("web-0", podUID(0))
	api.addPod("web-1", podUID(1))
	r := newRig(t, time.Now)
	r.set(t, api.watched(t, jwksOf(t, newIssuer(t, "key-1", time.Now))))
	expect := func(what, cluster, uid string, want Presence) {
		t.Helper()
		if got := r.Presence(cluster, uid); got != want {
			t.Errorf("%s: Presence = %d, want %d", what, got, want)
		}
	}
	expect("before the first list", "east", podUID(2), NotMissed)

	events, gone, watching := ignoreEvents(), make(chan string, 10), make(chan Presence, 100)
	events.Gone = func(_, uid string) { gone <- uid }
	events.Watching = func(cluster string) { watching <- r.Presence(cluster, podUID(2)) }
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()
	running.Go(func() { _ = r.Run(ctx, events) })
	if got := await(t, watching, "the watch"); got != Missing {
		t.Errorf("when the watch begins, Presence of an unlisted pod = %d, want Missing", got)
	}

	await(t, api.watching, "the API server's end of the watch")
	api.deletePod(podUID(0))
	await(t, gone, "the pod's end")
	expect("a deleted pod", "east", podUID(0), Gone)
	expect("a running pod", "east", podUID(1), NotMissed)
	expect("an unknown cluster", "west", podUID(0), NotMissed)

	r.SetInterest(map[string]identity.Interest{"east": {Owners: true}}) // the pods must be listed again
	await(t, watching, "the watch after the second list")

	stop()
	running.Wait()
	expect("a deleted pod, without a watch", "east", podUID(0), Gone)
	expect("an unlisted pod, without a watch", "east", podUID(2), NotMissed)
}

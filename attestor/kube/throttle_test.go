package kube

import (
	"net/http"
	"strings"
	"testing"
	"time"
)

func TestThrottledWatchResumes(t *testing.T) {
	api := newFakeAPI(t)
	for n := range 3 {
		api.addPod("web", podUID(n))
	}
	r := newRig(t, time.Now)
	r.set(t, api.watched(t, jwksOf(t, newIssuer(t, "key-1", time.Now))))
	gone := r.run(t)
	await(t, api.watching, "the watch")
	// throttle ends the watch after an event, and refuses the next ones.
	throttle := func(pod int) {
		t.Helper()
		api.deletePod(podUID(pod))
		await(t, gone, "the deletion")
		api.setRefuse("watch pods", http.StatusTooManyRequests)
		api.mu.Lock()
		for c := range api.streams {
			close(c)
			delete(api.streams, c)
		}
		api.mu.Unlock()
		for end := time.Now().Add(deadline); ; time.Sleep(time.Millisecond) {
			s := r.Status()[0]
			if !s.Watching && s.APIFault != nil && strings.Contains(s.APIFault.Error(), "refused watch pods") {
				return
			}
			if time.Now().After(end) {
				t.Fatalf("status = %+v, want the refusal and no watch", s)
			}
		}
	}

	lists := api.lists.Load()
	throttle(0)
	api.setRefuse("watch pods", 0)
	await(t, api.watching, "the resumed watch")
	if got := api.lists.Load(); got != lists {
		t.Errorf("%d requests for lists after a 429, want none", got-lists)
	}

	throttle(1)
	api.deletePod(podUID(2))
	api.dropWatches() // the revision expires meanwhile, so only a list shows the deletion
	api.setRefuse("watch pods", 0)
	if got, want := await(t, gone, "the list"), "east/"+podUID(2); got != want {
		t.Errorf("gone = %s, want %s", got, want)
	}
}

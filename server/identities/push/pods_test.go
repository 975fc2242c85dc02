package push

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
)

// fakePods is a watch and its API server. With the zero value, every pod runs.
type fakePods struct {
	mu       sync.Mutex
	presence kube.Presence   // of every pod
	exists   map[string]bool // by name
	fault    error
	slow     time.Duration
	lookups  int
}

func (p *fakePods) set(change func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	change()
}

func (p *fakePods) Presence(string, string) (presence kube.Presence) {
	p.set(func() { presence = p.presence })
	return presence
}

func (p *fakePods) Ended(ctx context.Context, pod *kube.Claims) (ended bool, err error) {
	var slow time.Duration
	p.set(func() {
		p.lookups++
		ended, err, slow = p.fault == nil && !p.exists[pod.PodName], p.fault, p.slow
	})
	if slow > 0 {
		select {
		case <-time.After(slow):
		case <-ctx.Done():
		}
	}
	return ended, err
}

func (p *fakePods) countLookups() (n int) {
	p.set(func() { n = p.lookups })
	return n
}

// podNamed is a workload with an SVID. All such pods have the same UID.
func podNamed(handle uint64, name string) *nodev1.Watch_Workload {
	pod := kube.Claims{
		Cluster: "east", Namespace: "shop", ServiceAccount: "web", PodName: name, PodUID: "u", NodeName: "n",
	}
	w := &nodev1.Watch_Workload{Handle: handle, Entries: []*nodev1.Watch_EntryRef{{Id: "e", Revision: 1}}}
	for _, s := range pod.Selectors() {
		w.Selectors = append(w.Selectors, string(s))
	}
	return w
}

func (p *peer) sendWatch(w *nodev1.Watch) {
	p.in <- &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Watch{Watch: w}}
	synctest.Wait()
}

func (p *peer) reportPods(all ...*nodev1.Watch_Workload) { p.sendWatch(&nodev1.Watch{Set: all}) }

// expectEnded reads all waiting messages, and compares the workloads whose pods they say are gone.
func (p *peer) expectEnded(when string, want ...uint64) {
	p.rig.t.Helper()
	var got []uint64
	for m := p.next(); m != nil; m = p.next() {
		got = append(got, m.GetChanged().GetEnded()...)
	}
	if !slices.Equal(got, want) {
		p.rig.t.Errorf("%s, agent %s hears that the pods of %v are gone, want %v", when, p.name, got, want)
	}
}

func TestReportedPodIsChecked(t *testing.T) {
	refused := podNamed(1, "deleted")
	refused.Entries = nil
	process := podNamed(1, "")
	process.Selectors = []string{"unix:uid:1"}

	for name, c := range map[string]struct {
		workload *nodev1.Watch_Workload
		presence kube.Presence
		ended    []uint64
		lookups  int
	}{
		"the watch has it, or is down":     {podNamed(1, "deleted"), kube.NotMissed, nil, 0},
		"the watch saw it end":             {podNamed(1, "deleted"), kube.Gone, []uint64{1}, 0},
		"it ended before the watch":        {podNamed(1, "deleted"), kube.Missing, []uint64{1}, 1},
		"it is newer than the watch":       {podNamed(1, "new"), kube.Missing, nil, 1},
		"it has no SVID":                   {refused, kube.Missing, nil, 0},
		"it is a process and is not a pod": {process, kube.Gone, nil, 0},
	} {
		t.Run(name, func(t *testing.T) {
			withRig(t, func(t *testing.T, r *rig) {
				r.pods.presence, r.pods.exists = c.presence, map[string]bool{"new": true}
				p := r.connect("a")
				p.reportPods(c.workload)
				p.expectEnded("after its report", c.ended...)

				time.Sleep(time.Minute)
				if got := r.pods.countLookups(); got != c.lookups {
					t.Errorf("the API server was asked %d times, want %d", got, c.lookups)
				}
			})
		})
	}
}

func TestPodsAreCheckedWhenTheWatchStarts(t *testing.T) {
	withRig(t, func(_ *testing.T, r *rig) {
		p := r.connect("a")
		p.reportPods(podNamed(1, "deleted"), podNamed(2, "new"))
		p.expectEnded("without a watch")

		r.pods.set(func() { r.pods.presence, r.pods.exists = kube.Missing, map[string]bool{"new": true} })
		r.CheckPods("west")
		p.expectEnded("after another cluster's list")
		r.CheckPods("east")
		p.expectEnded("after the list", 1)
	})
}

func TestFailedLookupOfAPod(t *testing.T) {
	for name, c := range map[string]struct {
		fault     error
		meanwhile func(*rig, *peer)
		ended     []uint64
	}{
		"is repeated":            {identity.ErrUnavailable, func(*rig, *peer) {}, []uint64{1}},
		"has an impossible name": {identity.ErrInvalid, func(*rig, *peer) {}, nil},
		"ends with the watch": {identity.ErrUnavailable, func(r *rig, _ *peer) {
			r.pods.set(func() { r.pods.presence = kube.NotMissed })
		}, nil},
		"ends with the workload": {identity.ErrUnavailable, func(_ *rig, p *peer) {
			p.sendWatch(&nodev1.Watch{Unset: []uint64{1}})
		}, nil},
		"ends with the stream": {identity.ErrUnavailable, func(_ *rig, p *peer) { p.hangUp() }, nil},
	} {
		t.Run(name, func(t *testing.T) {
			withRig(t, func(t *testing.T, r *rig) {
				r.pods.presence, r.pods.fault = kube.Missing, c.fault
				p := r.connect("a")
				p.reportPods(podNamed(1, "deleted"))
				time.Sleep(time.Minute)
				p.expectEnded("while lookups fail")
				failed := r.pods.countLookups()
				if failed > 12 {
					t.Errorf("the API server was asked %d times in a minute, want growing pauses", failed)
				}

				c.meanwhile(r, p)
				r.pods.set(func() { r.pods.fault = nil })
				time.Sleep(podLookupMaxPause)
				p.expectEnded("once the API server answers", c.ended...)
				if got := r.pods.countLookups() - failed; got != len(c.ended) {
					t.Errorf("the API server was asked %d more times, want %d", got, len(c.ended))
				}
			})
		})
	}
}

func TestSlowLookupHoldsUpNoReport(t *testing.T) {
	withRig(t, func(_ *testing.T, r *rig) {
		r.pods.presence, r.pods.slow = kube.Missing, 3*time.Second
		p := r.connect("a")
		p.reportPods(podNamed(1, "deleted"))

		r.pods.set(func() { r.pods.presence = kube.Gone })
		p.reportPods(podNamed(2, "deleted"))
		p.expectEnded("during the lookup of another pod", 2)

		p.sendWatch(&nodev1.Watch{Unset: []uint64{1}})
		time.Sleep(time.Minute)
		p.expectEnded("after the lookup for a workload that it has released")
	})
}

func TestInventedPodsHarmNoOtherAgent(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.pods.presence, r.pods.exists = kube.Missing, map[string]bool{"new": true}
		honest, other := r.connect("a"), r.connect("b")
		honest.reportPods(podNamed(1, "new"))

		var invented []*nodev1.Watch_Workload
		for i := range uint64(2000) {
			invented = append(invented, podNamed(i, fmt.Sprint("invented-", i)))
		}
		other.reportPods(invented...)
		honest.reportPods(podNamed(2, "deleted"))

		time.Sleep(time.Second)
		honest.expectEnded("beside an agent that gives its pods' UID other names", 2)
		if got, limit := r.pods.countLookups(), podLookupBurst+podLookupRate; got > limit {
			t.Errorf("the API server was asked %d times in a second, want at most %d", got, limit)
		}
	})
}

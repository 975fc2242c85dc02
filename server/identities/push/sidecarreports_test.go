package push

import (
	"fmt"
	"testing"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secretcopy"
)

var (
	ofAPod = []identity.Selector{"k8s:cluster:main", "k8s:ns:shop", "k8s:pod-name:web", "k8s:pod-uid:1"}
	ofAJob = []identity.Selector{"idp:name:ci", "idp:claim:sub:shop", "idp:claim:uti:first"}
)

func holding(versionID string) *nodev1.HeldSecrets {
	return &nodev1.HeldSecrets{Held: []*nodev1.HeldSecret{{Name: "key", VersionId: versionID}}}
}

// leave runs one stream of a sidecar, which has a new token each time.
func (r *rig) leave(proven []identity.Selector, instance string, report *nodev1.HeldSecrets) {
	s := newSession(time.Now().String(), "test")
	s.proven = proven
	s.sidecarName = sidecarName(s, r.cfg.WorkloadOf(proven), &nodev1.Hello{Instance: instance})
	_, err := r.addSession(s)
	r.member.State.Must(err)
	r.setHeldSecrets(s, report)
	r.RemoveSession(s)
}

func TestSidecarCountsUntilItsPodEnds(t *testing.T) {
	withRig(t, func(_ *testing.T, r *rig) {
		r.leave(ofAPod, "a", holding("one"))
		time.Sleep(1000 * time.Hour)
		r.wantHeld("while the pod runs", "ended one")
		r.pods.set(func() { r.pods.presence = kube.Gone })
		r.wantHeld("after the pod's end")

		r.pods.set(func() { r.pods.presence = kube.Missing })
		r.leave(ofAPod, "a", holding("one"))
		r.wantHeld("while the watch may lag", "ended one")
		time.Sleep(podWatchLag + time.Second)
		r.wantHeld("after an end that the watch did not see")
	})
}

func TestOnlyTheSameSidecarReplacesAReport(t *testing.T) {
	withRig(t, func(_ *testing.T, r *rig) {
		r.pods.set(func() { r.pods.presence = kube.Gone }) // a job has no pod
		r.leave(ofAJob, "a", holding("one"))
		r.leave(ofAJob, "a", &nodev1.HeldSecrets{Starting: true})
		r.wantHeld("after a start that failed", "ended one")

		r.leave(ofAJob, "b", &nodev1.HeldSecrets{})
		r.leave([]identity.Selector{"idp:name:ci", "idp:claim:sub:other"}, "a", &nodev1.HeldSecrets{})
		r.wantHeld("after the end of other jobs", "ended", "ended", "ended one")

		time.Sleep(time.Second)
		laterToken := []identity.Selector{"idp:claim:sub:shop", "idp:claim:uti:second", "idp:name:ci"}
		r.leave(laterToken, "a", &nodev1.HeldSecrets{})
		r.wantHeld("after the job's end", "ended", "ended", "ended")
	})
}

func TestPeriodLeavesOutEarlierSidecars(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.leave(ofAJob, "a", holding("one"))
		time.Sleep(time.Second)
		if got, _ := r.HeldSecrets("key", time.Now()); len(got) != 1 {
			t.Errorf("got %v, want the sidecar that may be moving", got)
		}
		time.Sleep(secretcopy.ReconnectTime)
		if got, _ := r.HeldSecrets("key", time.Now()); len(got) != 0 {
			t.Errorf("got %v, want no sidecar from before the period", got)
		}
	})
}

func TestSidecarReportsShareALimitedRoom(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		const tooMany = sidecarReportsBytes/sidecarBytes + 1
		r.leave(ofAJob, "first", holding("one"))
		for i := range tooMany {
			r.leave(ofAJob, fmt.Sprint("finished", i), &nodev1.HeldSecrets{})
		}
		if got, until := r.HeldSecrets("key", time.Time{}); len(got) >= tooMany || !until.IsZero() {
			t.Errorf("%d reports, forgotten until %v: want fewer than %d, and no holder lost", len(got), until, tooMany)
		}

		for i := range tooMany {
			r.leave(ofAJob, fmt.Sprint("killed", i), holding("one"))
		}
		if got, until := r.HeldSecrets("key", time.Time{}); len(got) >= tooMany || until.IsZero() {
			t.Errorf("%d reports, forgotten until %v: want fewer than %d, and the loss told", len(got), until, tooMany)
		}
	})
}

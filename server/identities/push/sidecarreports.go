package push

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"time"

	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secretcopy"
)

// A program keeps a secret in its environment when its sidecar is cut off or crashes. So the last report of a sidecar
// counts until the sidecar replaces it, or until its pod has ended. No record says that a CI job has ended, and anyone
// who runs jobs can leave any number of reports behind, so they share a limited room.

const (
	// sidecarReportsBytes is that room. It holds about 30,000 jobs.
	sidecarReportsBytes = 16 << 20
	// sidecarBytes is roughly what a sidecar takes besides its list of secrets.
	sidecarBytes = 512
	// podWatchLag is how long the watch of a cluster may lack a new pod.
	podWatchLag = time.Minute
)

// sidecarReports is what sidecars reported on their past streams. It is guarded by hub.mu.
type sidecarReports struct {
	byName map[string]*pastSidecar
	bytes  int
	// forgottenUntil is the last disconnection of a sidecar that held secrets, and for which there was no room.
	forgottenUntil time.Time
}

type pastSidecar struct {
	endedReports
	cluster, podUID string // empty for the workload of an identity provider
	leftAt          time.Time
	heldBytes       int
}

// sidecarName names a sidecar for people. The hash keeps another workload from replacing this one's report. It covers
// only the selectors that identify a workload and its run, because other claims may differ in each token, as Azure's
// uti does.
func sidecarName(s *Session, workload []string, hello *nodev1.Hello) string {
	sum := sha256.Sum256(fmt.Appendf(nil, "%q %q", slices.Sorted(slices.Values(workload)), hello.Instance))
	if s.provider != "" {
		return fmt.Sprintf("provider:%s/%s/%x", s.provider, identity.AgentName(hello.Hostname), sum[:8])
	}
	pod := podOf(s.proven)
	return fmt.Sprintf("pod:%s/%s/%s/%x", pod.Cluster, pod.Namespace, pod.PodName, sum[:8])
}

// rememberSidecar keeps an empty report too, because it supersedes what other members remember. It needs h.mu.
func (h *hub) rememberSidecar(s *Session, last endedReport) {
	if last.secrets.Starting && len(last.secrets.Held) == 0 { // it says nothing, as after "secret get --direct"
		return
	}

	all, pod := &h.sidecarReports, podOf(s.proven)
	past := &pastSidecar{cluster: pod.Cluster, podUID: pod.PodUID, leftAt: last.at}
	if before := all.byName[s.sidecarName]; before != nil {
		past.endedReports = before.endedReports
		all.remove(s.sidecarName)
	}
	past.add(last)
	for _, x := range slices.Concat(past.settled.secrets.GetHeld(), past.starting.secrets.GetHeld()) {
		past.heldBytes += secretcopy.HeldBytes(x.Name, x.SpiffeId, x.VersionId)
	}
	all.byName[s.sidecarName] = past
	all.bytes += sidecarBytes + past.heldBytes

	if all.bytes > sidecarReportsBytes {
		h.forgetEndedPods()
		all.makeRoom()
	}
}

func (r *sidecarReports) remove(name string) {
	r.bytes -= sidecarBytes + r.byName[name].heldBytes
	delete(r.byName, name)
}

// makeRoom frees a quarter of the room, so that it seldom runs. Empty reports go first, and then the oldest.
func (r *sidecarReports) makeRoom() {
	order := slices.SortedFunc(maps.Keys(r.byName), func(x, y string) int {
		a, b := r.byName[x], r.byName[y]
		return cmp.Or(cmp.Compare(min(a.heldBytes, 1), min(b.heldBytes, 1)), a.leftAt.Compare(b.leftAt))
	})
	for _, name := range order {
		if r.bytes <= sidecarReportsBytes*3/4 {
			return
		}
		if past := r.byName[name]; past.heldBytes > 0 && past.leftAt.After(r.forgottenUntil) {
			r.forgottenUntil = past.leftAt
		}
		r.remove(name)
	}
}

// forgetEndedPods needs h.mu.
func (h *hub) forgetEndedPods() {
	now := h.now()
	for name, past := range h.sidecarReports.byName {
		if past.podUID == "" {
			continue
		}
		presence := h.podWatch.Presence(past.cluster, past.podUID)
		endedUnseen := presence == kube.Missing && now.Sub(past.leftAt) > podWatchLag
		if presence == kube.Gone || endedUnseen {
			h.sidecarReports.remove(name)
		}
	}
}

// appendSidecarReports needs h.mu.
func (h *hub) appendSidecarReports(all []*memberv1.AgentHoldings, since time.Time) []*memberv1.AgentHoldings {
	h.forgetEndedPods()

	// Even the shortest period must include a sidecar that is only moving to another member.
	moving := h.now().Add(-secretcopy.ReconnectTime)
	for name, past := range h.sidecarReports.byName {
		if past.leftAt.After(since) || past.leftAt.After(moving) {
			all = past.appendTo(all, name)
		}
	}
	return all
}

package push

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/internal/task/retry"
)

// The watch of a cluster's pods announces each end once, and only for a pod that it has seen. An agent may be between
// two members at that moment, and this member may have started later. So each pod is also checked against the watch
// when its agent reports it, and again whenever the watch starts to run.
//
// A pod that the watch lacks may be newer than the watch's last event, so only the API server can say that it is gone.

const (
	// podLookupRate bounds this member's lookups per second. An agent can report pods that never existed, and must not
	// use up the requests that the verification of tokens needs.
	podLookupRate, podLookupBurst = 50, 200
	// The pause after a failed lookup doubles between these bounds.
	podLookupMinPause, podLookupMaxPause = 500 * time.Millisecond, 10 * time.Second
)

// Pods knows which pods have ended. *kube.Verifier implements it.
type Pods interface {
	// Presence must not block.
	Presence(cluster, podUID string) kube.Presence
	// Ended may wait for an API server, so it never runs under the hub's lock. It must return identity.ErrInvalid if
	// asking again cannot help.
	Ended(context.Context, *kube.Claims) (bool, error)
}

// missingPods holds the workloads of one stream whose pods must be looked up. Each stream has at most one lookup under
// way, so the streams take turns at the rate limit, however many pods one of them reports.
type missingPods struct {
	watches map[*watch]struct{}
	running bool // lookUpPods is
}

// PodGone ends the workload of a pod, at every agent that serves it.
func (h *hub) PodGone(cluster, podUID string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	concerned := map[*watch]struct{}{}
	h.collectWatches([]identity.Selector{
		identity.Selector("k8s:cluster:" + cluster), identity.Selector("k8s:pod-uid:" + podUID),
	}, concerned)
	for w := range concerned {
		w.session.notifyEnded(w.handle)
	}
}

// CheckPods checks all reported pods of a cluster against its watch. It waits for no API server.
func (s *Service) CheckPods(cluster string) {
	concerned := map[*watch]struct{}{}
	s.hub.mu.Lock()
	s.hub.collectWatches([]identity.Selector{identity.Selector("k8s:cluster:" + cluster)}, concerned)
	s.hub.mu.Unlock()

	for chunk := range slices.Chunk(slices.Collect(maps.Keys(concerned)), recheckChunk) {
		s.hub.mu.Lock()
		for _, w := range chunk {
			s.checkPod(w)
		}
		s.hub.mu.Unlock()
	}
}

// checkReportedPod must follow setWatch. A pod that ends in between is then found either here or by PodGone.
func (s *Service) checkReportedPod(sess *Session, handle uint64, sel []identity.Selector) {
	pod := podOf(sel)
	if pod.PodUID == "" || s.cfg.Pods.Presence(pod.Cluster, pod.PodUID) == kube.NotMissed {
		return
	}

	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	if w := sess.watches[handle]; w != nil {
		s.checkPod(w)
	}
}

// checkPod ends a workload whose pod the watch saw end, or schedules a lookup. The caller holds hub.mu.
func (s *Service) checkPod(w *watch) {
	sess, pod := w.session, podOf(w.selectors())
	// A refused workload has nothing to lose, and a notice would only make its agent forget the refusal.
	if !w.isCurrent() || len(w.held) == 0 || pod.PodUID == "" {
		return
	}

	switch s.cfg.Pods.Presence(pod.Cluster, pod.PodUID) {
	case kube.NotMissed:
	case kube.Gone:
		sess.notifyEnded(w.handle)
	case kube.Missing:
		if sess.missing.watches == nil {
			sess.missing.watches = map[*watch]struct{}{}
		}
		sess.missing.watches[w] = struct{}{}
		if !sess.missing.running {
			sess.missing.running = true
			go s.lookUpPods(sess)
		}
	}
}

// isCurrent reports whether the agent has neither released nor replaced the workload. The caller holds hub.mu.
func (w *watch) isCurrent() bool { return w.session.watches[w.handle] == w }

func podOf(sel []identity.Selector) kube.Claims {
	uid := origin.Value(sel, "k8s:pod-uid")
	if uid == "" {
		return kube.Claims{}
	}
	return kube.Claims{
		Cluster: origin.Value(sel, "k8s:cluster"), Namespace: origin.Value(sel, "k8s:ns"),
		PodName: origin.Value(sel, "k8s:pod-name"), PodUID: uid,
	}
}

// lookUpPods runs until a stream has no missing pods left, or has ended.
func (s *Service) lookUpPods(sess *Session) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() {
		select {
		case <-sess.done:
			cancel()
		case <-ctx.Done():
		}
	}()

	backoff := retry.Backoff{Min: podLookupMinPause, Max: podLookupMaxPause}
	for round := s.missingOf(sess); len(round) > 0 && ctx.Err() == nil; round = s.missingOf(sess) {
		var failure error
		for _, w := range round {
			if err := s.lookUpPod(ctx, w); err != nil {
				failure = err
			}
		}

		if failure == nil {
			backoff.Reset()
		} else if ctx.Err() == nil {
			s.cfg.Log.Debug("cannot look up a pod that an agent serves: trying again",
				"agent", sess.agentID, "error", failure)
			backoff.Wait(ctx)
		}
	}
}

// missingOf returns the workloads for the next round of lookUpPods, which must return if there are none.
func (s *Service) missingOf(sess *Session) []*watch {
	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	round := slices.Collect(maps.Keys(sess.missing.watches))
	if len(round) == 0 {
		sess.missing = missingPods{}
	}
	return round
}

// lookUpPod asks the API server about a workload's pod, if the watch still lacks it.
func (s *Service) lookUpPod(ctx context.Context, w *watch) (err error) {
	s.hub.mu.Lock()
	_, wanted := w.session.missing.watches[w]
	delete(w.session.missing.watches, w)
	pod := podOf(w.selectors())
	s.hub.mu.Unlock()
	if !wanted || s.cfg.Pods.Presence(pod.Cluster, pod.PodUID) == kube.NotMissed {
		return nil
	}

	if err := s.lookups.Wait(ctx); err != nil {
		return err
	}
	ended, err := s.cfg.Pods.Ended(ctx, &pod)

	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	switch {
	case errors.Is(err, identity.ErrInvalid):
		return nil
	case err != nil:
		s.checkPod(w)
	case ended && w.isCurrent():
		// This must not be PodGone. An agent could report a new pod's UID under a wrong name, and so end that pod on
		// another node.
		w.session.notifyEnded(w.handle)
	}
	return err
}

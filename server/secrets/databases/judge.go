package databases

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn"
)

const (
	// abandonedAfter is how long a lease may be without its login. Ending it earlier would be safe too, because the
	// sweep first ends the session that creates the login.
	abandonedAfter = createTime + 10*time.Second
	// lookPause lets one look at the leases serve a burst of events.
	lookPause    = 50 * time.Millisecond
	retryFirst   = 500 * time.Millisecond
	retryMost    = 15 * time.Second
	askClocksFor = 2 * time.Second
	never        = time.Duration(1<<63 - 1)
)

// The reasons to end a lease that an operator can undo at once.
const (
	lostEntry  = "no entry gives the workload this identity any more"
	lostPolicy = "the policies no longer allow it"
)

// lostRevoked ends the lease of a workload that may have a new one at once.
const lostRevoked = "its SVID was revoked"

// doubts holds the events since the leader's last look.
type doubts struct {
	all  bool            // any lease may have lost its identity or its policy
	gone map[string]bool // pods that have ended, by podKey; nil unless this member leads
}

func podKey(cluster, uid string) string { return cluster + "/" + uid }

// Apply takes the changes of the state. It does not block.
func (s *Service) Apply(changes []identity.Change) {
	for _, c := range changes {
		if c.Reset || c.OldEntry != nil || c.NewEntry != nil || c.AgentGone || c.KubeCluster != "" ||
			c.SecretPolicy != "" || c.Provider != "" || c.ACMEAccount != "" || c.Revocation != "" {
			s.Reconsider()
		}
		if c.Reset {
			s.marked.Clear()
		}
		if c.Bundle { // the field ca of the logins may have changed
			s.cfg.Secrets.Apply([]identity.Change{{Secret: secret.DatabasePrefix}})
		}
		if c.Database == "" {
			continue
		}
		s.wake.Notify()
		if c.Lease != "" && s.holderMustRead(c.Database, c.Lease) {
			s.cfg.Secrets.Apply([]identity.Change{{Secret: secret.DatabasePrefix + c.Database}})
		}
	}
}

// holderMustRead reports whether a changed lease may have ended although its holder can have a new login. An entry or
// policy, for example, may be back already, and the workload may have heard that its login still counts.
func (s *Service) holderMustRead(database, id string) bool {
	l, ok := s.cfg.State.Lease(database, id)
	if !ok { // a member that lags gets the mark and the deletion together, and never learns the reason
		_, sawEnding := s.marked.LoadAndDelete(id)
		return !sawEnding
	}
	if l.Ending != "" {
		s.marked.Store(id, true)
	}
	return slices.Contains([]string{lostEntry, lostPolicy, lostRevoked, endMissing}, l.Ending)
}

// Reconsider has the leader judge all leases again, such as after the clock or the labels of pods changed.
func (s *Service) Reconsider() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.doubts.all = true
	s.wake.Notify()
}

// PodGone ends the leases of a pod. It does not block.
func (s *Service) PodGone(cluster, uid string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.doubts.gone != nil {
		s.doubts.gone[podKey(cluster, uid)] = true
		s.wake.Notify()
	}
}

// takeDoubts returns the events, and collects further ones if this member leads.
func (s *Service) takeDoubts(leading bool) doubts {
	s.mu.Lock()
	defer s.mu.Unlock()
	d := s.doubts
	if s.doubts = (doubts{}); leading {
		s.doubts.gone = map[string]bool{}
	}
	return d
}

// watched is what the leader remembers about a lease.
type watched struct {
	seen    time.Duration // the uptime when it first saw the lease
	pod     *kube.Claims  // nil: the holder is no pod
	judged  bool
	unseen  bool      // the pod of its SVID must show up within authn.MaxLag
	until   time.Time // when an entry of the holder expires; zero: never
	verdict string    // why its holder has lost it; it is kept, because the event does not come again

	expiry     time.Time     // the last ExpiresAt that it saw
	expirySeen time.Duration // the uptime when it first saw that
}

// judge is the state of one term as leader. It belongs to RunLeader's goroutine.
type judge struct {
	*Service
	tasks    sync.WaitGroup
	leases   map[string]*watched      // by key
	sweepers map[string]*sweeper      // by database
	asking   map[string]chan struct{} // by kube cluster: a slot for each question to its API server
}

// RunLeader ends leases until ctx ends. Call it while this member leads. It runs only after an event or at a deadline.
func (s *Service) RunLeader(ctx context.Context) {
	j := &judge{Service: s, sweepers: map[string]*sweeper{}, asking: map[string]chan struct{}{}}
	defer j.tasks.Wait()
	defer s.takeDoubts(false)
	task.Task{
		Name: "end database leases",
		Log:  s.cfg.Log, Message: "cannot mark a database lease for removal; retrying",
		Backoff: retry.Backoff{Min: retryFirst, Max: retryFirst}, Wake: s.wake,
	}.Repeat(ctx, func(ctx context.Context) (time.Duration, error) {
		if j.leases != nil && !retry.Sleep(ctx, lookPause) { // a new leader's first look does not wait
			return 0, ctx.Err()
		}
		return j.look(ctx)
	})
}

// look marks the leases that must end, and returns when to look again.
func (j *judge) look(ctx context.Context) (time.Duration, error) {
	events, next := j.takeDoubts(true), never
	knownTime := sync.OnceValues(func() (time.Time, error) {
		ctx, cancel := context.WithTimeout(ctx, askClocksFor)
		defer cancel()
		return j.cfg.Clock.KnownTime(ctx)
	})
	leases, work := j.cfg.State.Leases(""), map[string]bool{}
	current := make(map[string]*watched, len(leases))
	verdicts := map[string]string{}
	for _, l := range leases {
		work[l.Database] = true
		w := j.watch(ctx, l)
		current[l.Key()] = w
		// A login that waits for its objects still has rights to lose.
		if why := j.lost(l, w, events); severityOf(why) > severityOf(w.verdict) {
			w.verdict = why
		}
		why, left := w.verdict, never
		if why == "" && l.Ending == "" {
			why, left = j.expired(l, w, knownTime)
		}
		if severityOf(why) > severityOf(l.Ending) {
			verdicts[l.Key()] = why
		}
		next = min(next, left, j.doubtLeft(w))
	}
	j.leases = current
	for _, d := range j.cfg.State.Databases() {
		if d.Deleting || d.Trouble != "" {
			work[d.Name] = true
		}
	}
	j.assign(ctx, work)
	for _, l := range leases {
		if why := verdicts[l.Key()]; why != "" {
			if err := j.end(ctx, l, why); err != nil {
				return 0, fmt.Errorf("lease %s: %w", l.Key(), err)
			}
			j.sweepers[l.Database].work.Notify() // at once, because thousands of marks may follow
		}
	}
	return next, nil
}

func (j *judge) watch(ctx context.Context, l *secret.Lease) *watched {
	if w := j.leases[l.Key()]; w != nil {
		if !w.expiry.Equal(l.ExpiresAt) { // it was extended, perhaps with an SVID that has been revoked since
			w.expiry, w.expirySeen, w.judged = l.ExpiresAt, j.cfg.Clock.Uptime(), false
		}
		return w
	}
	w := &watched{seen: j.cfg.Clock.Uptime(), expiry: l.ExpiresAt, expirySeen: j.cfg.Clock.Uptime()}
	if uid := origin.Value(l.Selectors, "k8s:pod-uid"); uid != "" {
		w.pod = &kube.Claims{
			Cluster: origin.Value(l.Selectors, "k8s:cluster"), Namespace: origin.Value(l.Selectors, "k8s:ns"),
			PodName: origin.Value(l.Selectors, "k8s:pod-name"), PodUID: uid,
		}
		if j.asking[w.pod.Cluster] == nil {
			j.asking[w.pod.Cluster] = make(chan struct{}, 4)
		}
		slots := j.asking[w.pod.Cluster]
		j.tasks.Go(func() { j.askAboutPod(ctx, l, w.pod, slots) })
	}
	return w
}

// askAboutPod finds out whether a pod ended before this leader saw its lease. Later ends come as events.
func (s *Service) askAboutPod(ctx context.Context, l *secret.Lease, pod *kube.Claims, slots chan struct{}) {
	for backoff := (retry.Backoff{Min: retryFirst, Max: time.Minute}); ; {
		select {
		case slots <- struct{}{}:
		case <-ctx.Done():
			return
		}
		ended, err := s.cfg.PodEnded(ctx, pod)
		<-slots
		if ended {
			s.PodGone(pod.Cluster, pod.PodUID)
		}
		if _, ok := s.cfg.State.Lease(l.Database, l.ID); err == nil || !ok || !backoff.Wait(ctx) {
			return
		}
	}
}

func (j *judge) lagLeft(w *watched) time.Duration {
	return max(0, w.seen+authn.MaxLag-j.cfg.Clock.Uptime())
}

// doubtLeft returns when the holder must be judged again without an event.
func (j *judge) doubtLeft(w *watched) time.Duration {
	left := never
	if severityOf(w.verdict) >= withdrawn {
		return left
	}
	if w.unseen {
		left = j.lagLeft(w)
	}
	if !w.until.IsZero() {
		left = min(left, w.until.Sub(j.cfg.Now()))
	}
	return left
}

// holderEnded says why the credential that the lease was given for no longer counts; empty: it counts.
func (j *judge) holderEnded(l *secret.Lease, w *watched) string {
	holder := authn.FromLease(l)
	holder.AgentForgotten = l.Ending == endAbsent
	err := j.cfg.CheckHolder(holder, authn.Lease)
	if l.ExtendedBy != "" && (err == nil || errors.Is(err, authn.ErrPodGone)) {
		holder.Serial, _ = revocation.ParseSerial(l.ExtendedBy) // as in FromLease
		err = j.cfg.CheckHolder(holder, authn.Lease)
	}
	w.unseen = errors.Is(err, identity.ErrNotFound) && j.lagLeft(w) > 0
	switch {
	case err == nil || w.unseen:
		return ""
	case errors.Is(err, revocation.ErrRevoked):
		return lostRevoked
	case errors.Is(err, authn.ErrPodGone):
		return endPodGone
	case l.Basis != identity.Basis{}:
		return "the entry, node or pod of its SVID has ended"
	case origin.Value(l.Selectors, identity.SelectorProvider) != "":
		return lostEntry
	case origin.Value(l.Selectors, "agent:id") != "":
		return "its agent is banned or evicted, or its kube cluster is removed"
	}
	return "its node is banned, or its kube cluster is removed"
}

// lost says why the holder may no longer have the login; empty: it may.
func (j *judge) lost(l *secret.Lease, w *watched, events doubts) string {
	if d, ok := j.cfg.State.Database(l.Database); !ok || d.Deleting {
		return endDeleted
	}
	if severityOf(l.Ending) >= withdrawn {
		return l.Ending
	}
	podGone := "" // any other reason is more severe
	if w.pod != nil && events.gone[podKey(w.pod.Cluster, w.pod.PodUID)] {
		podGone = endPodGone
	}
	stateChanged := !w.judged || events.all
	// An SVID names its pod only by a tag, so any pod that has ended may be the holder.
	podInDoubt := l.Basis != identity.Basis{} && len(events.gone) > 0 || w.unseen && j.lagLeft(w) == 0
	entryExpired := !w.until.IsZero() && !j.cfg.Now().Before(w.until)
	if stateChanged || podInDoubt {
		if why := j.holderEnded(l, w); why == endPodGone {
			podGone = why
		} else if why != "" {
			return why
		}
	}
	if !stateChanged && !entryExpired {
		return podGone
	}
	w.judged, w.until = true, time.Time{}
	ids := []string{l.Identity}
	if len(l.Selectors) > 0 {
		// While a pod's facts are unknown, it keeps its identity. Their arrival is an event.
		if now, until, decided := j.cfg.ExpectedIDs(l.Selectors); decided {
			ids, w.until = now, until
		}
	}
	if !slices.Contains(ids, l.Identity) {
		return lostEntry
	}
	name := secret.DatabasePrefix + l.Database
	if !j.cfg.State.DecideSecret(ids, name, secret.Read).Allowed ||
		j.cfg.Secrets.CheckUnknownNames(l.Selectors, name, secret.Read) != nil {
		return lostPolicy
	}
	return podGone
}

// expired says why time has ended the lease, or else how long it has left. The wall clock counts only if it is known
// to be right, so a leader whose clock is ahead ends nothing early. The uptime always counts, so with any clock a lease
// ends at most one term after this leader first saw its expiry.
func (j *judge) expired(l *secret.Lease, w *watched, known func() (time.Time, error)) (string, time.Duration) {
	age, now := j.cfg.Clock.Uptime()-w.expirySeen, j.cfg.Now()
	left := l.ExpiresAt.Sub(termStart(l)) - age
	switch {
	case left <= 0:
		return endExpired, never
	case !l.Made && age >= abandonedAfter:
		return fmt.Sprintf("its login was not made within %v", abandonedAfter), never
	case !l.Made:
		left = min(left, abandonedAfter-age)
	}
	if now.Before(l.ExpiresAt) {
		return "", min(left, l.ExpiresAt.Sub(now))
	}
	if s := j.sweepers[l.Database]; s == nil || !s.compared.Load() { // it may have an extension that was lost
		return "", left
	}
	if at, err := known(); err != nil {
		return "", min(left, retryMost)
	} else if at.Before(l.ExpiresAt) {
		return "", min(left, l.ExpiresAt.Sub(at))
	}
	return endExpired, never
}

// assign wakes the sweepers of the databases that have leases or work, and stops those of databases that are gone.
func (j *judge) assign(ctx context.Context, work map[string]bool) {
	for name, w := range j.sweepers {
		if _, ok := j.cfg.State.Database(name); !ok && !work[name] {
			w.stop()
			delete(j.sweepers, name)
		}
	}
	for name := range work {
		if j.sweepers[name] == nil {
			ctx, stop := context.WithCancel(ctx)
			w := &sweeper{
				Service: j.Service, name: name, stop: stop,
				work: retry.NewSignal(), logins: retry.NewSignal(), swept: retry.NewSignal(),
			}
			j.sweepers[name] = w
			j.tasks.Go(func() { w.run(ctx) })
			j.tasks.Go(func() { w.recoverExtensions(ctx) })
			j.tasks.Go(func() { w.watchForMissing(ctx, name) })
			j.tasks.Go(func() { w.endOrphanedSessions(ctx) })
			j.tasks.Go(func() { w.handOver(ctx, name, w.logins) })
		}
		j.sweepers[name].work.Notify()
		j.sweepers[name].logins.Notify()
	}
}

// Package directory tells agents which identities an address of their kube cluster stands for, and tells operators what
// is in the mesh. docs/dev/MESH.md has the whole path.
//
// A view (view.go) mirrors one kube cluster, and exists only while someone needs it. objects.go trims what it keeps,
// entitle.go follows the pods' IDs, answer.go computes answers, and wake.go tells the streams whom a change concerns.
// resolve.go and list.go serve the two calls. exports.go lists a cluster's exports, imports.go follows the lists of
// other clusters, and calls.go finds the imports that do not work. nodes.go reports what only agents know.
package directory

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/mesh/imports"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// idleTime is how long a view outlives its last user. One look at a cluster without a mesh must not cost for ever.
const idleTime = 10 * time.Minute

// Config is what a Service needs.
type Config struct {
	peers.Self
	State  state.Reader
	Kube   Kube
	Issuer Issuer
	Access Access
	// JoinedMeshes is kubejoin.Service.MeshClusters.
	JoinedMeshes func() []string
	// MeshCluster names a kube cluster that is watched whenever it is registered, so that no pod waits for the lists.
	MeshCluster string
	// HomeCluster and HomeNamespace say where the members run, if that is in Kubernetes.
	HomeCluster, HomeNamespace string
	// KernelLacks returns what the kernels of this member's agents lack, by agent.
	KernelLacks func() map[string]uint32
	// Enforcements must return all members' agents that take no revocations or have such proxies, and the members that
	// did not answer.
	Enforcements func(context.Context) (outdated []livesvids.Enforcement, silent []string)
	// Members are asked how calls to imports have ended.
	Members peers.Asked
	// FetchExports returns the checked catalog of a partner's kube cluster once its version is not have. It may instead
	// return nil after a while, unless have is empty.
	FetchExports Fetch `part:"optional"`
}

// Fetch asks a partner for its exports.
type Fetch = func(ctx context.Context, f identity.Federation, cluster, have string) (*imports.Catalog, error)

// Kube watches kube clusters. *kube.Verifier implements it.
type Kube interface {
	// Mirror must return when ctx ends, and not before.
	Mirror(ctx context.Context, cluster, kubeconfig string, to kube.Mirror)
	Callbacks(ctx context.Context, cluster, kubeconfig string) ([]kube.Callback, error)
}

// Issuer knows what pods are entitled to. *issuance.Service implements it.
type Issuer interface {
	// ExpectedIDs must return the IDs that issuance would give, sorted. It runs under a lock and must not block.
	ExpectedIDs(sel []identity.Selector) (ids []string, until time.Time, decided bool)
}

// Access decides which callers are served. *access.Service implements it.
type Access interface {
	// LiveAgent must refuse a banned or evicted agent and an expired SVID.
	LiveAgent(c rpc.Caller) (*identity.Agent, error)
}

// Service serves the Directory and Mesh APIs.
type Service struct {
	cfg     Config
	wake    retry.Signal    // Run has views to start or to end
	recheck retry.Broadcast // an agent may have lost its rights
	// sourceRecords is told of changes to kube clusters and federations.
	sourceRecords retry.Broadcast

	mu      sync.Mutex // taken before a view's
	views   map[string]*lease
	streams map[string][]*context.CancelCauseFunc // by agent, the oldest first
	unready bool
	stopped bool
}

// lease is a view and its lifetime. Service.mu guards the last four fields.
type lease struct {
	*view
	ctx context.Context
	end context.CancelCauseFunc

	running  bool
	users    int
	lastUsed time.Time // by the process's own clock
	searched bool      // only searches have asked for it, so its faults do not concern the mesh
}

var errStopping = fmt.Errorf("%w: this member is stopping. Use another member", identity.ErrUnavailable)

// New starts nothing.
func New(cfg Config) *Service {
	return &Service{
		cfg: cfg, wake: retry.NewSignal(), views: map[string]*lease{},
		streams: map[string][]*context.CancelCauseFunc{},
	}
}

// Run keeps the views that are needed until ctx ends. It then ends the streams and returns nil.
func (s *Service) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	for {
		var idle <-chan time.Time
		if wait := s.reconcile(ctx, &wg); wait > 0 {
			idle = time.After(wait)
		}
		select {
		case <-s.wake:
		case <-idle:
		case <-ctx.Done():
			s.mu.Lock()
			defer s.mu.Unlock()
			s.stopped = true
			for _, l := range s.views {
				l.end(errStopping)
			}
			return nil
		}
	}
}

// reconcile starts and ends views. It returns when the next one will have been idle for too long, or zero.
func (s *Service) reconcile(ctx context.Context, wg *sync.WaitGroup) (wait time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for name, l := range s.views {
		k, ok := s.cfg.State.KubeCluster(name)
		idle, left := l.users == 0 && name != s.cfg.MeshCluster, idleTime-time.Since(l.lastUsed)
		if !ok || k.Kubeconfig != l.kubeconfig || idle && left <= 0 {
			l.end(fmt.Errorf("%w: the registration of Kubernetes cluster %q has changed. Try again",
				identity.ErrUnavailable, name))
			delete(s.views, name)
		} else if idle && (wait == 0 || left < wait) {
			wait = left
		}
	}
	if k, ok := s.cfg.State.KubeCluster(s.cfg.MeshCluster); ok {
		s.leaseOf(k)
	}
	for _, l := range s.views {
		if !l.running && l.kubeconfig != "" {
			l.running = true
			wg.Go(func() {
				// The view's tasks end with its lease, but need Run's context to find their supervisor.
				ctx, stop := context.WithCancel(ctx)
				context.AfterFunc(l.ctx, stop)
				l.loadAgents()
				wg.Go(func() { l.followState(ctx) })
				wg.Go(func() { s.followImports(ctx, l.view) })
				s.cfg.Kube.Mirror(ctx, l.cluster, l.kubeconfig, l.view)
			})
		}
	}
	return wait
}

func (s *Service) leaseOf(k *identity.KubeCluster) *lease {
	l := s.views[k.Name]
	if l == nil {
		l = &lease{view: newView(&s.cfg, k.Name, k.Kubeconfig)}
		l.unready = s.unready
		l.ctx, l.end = context.WithCancelCause(context.Background())
		s.views[k.Name] = l
	}
	return l
}

// use returns the view of a kube cluster, which may still be empty, and keeps it until release is called.
func (s *Service) use(cluster string) (l *lease, release func(), err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	k, ok := s.cfg.State.KubeCluster(cluster)
	switch {
	case s.stopped:
		return nil, nil, errStopping
	case !ok:
		return nil, nil, fmt.Errorf("%w: Kubernetes cluster %.100q is not registered. To list the clusters, run: "+
			"`countersign kube list`",
			identity.ErrNotFound, cluster)
	}
	l = s.leaseOf(k)
	l.users, l.searched = l.users+1, false
	s.wake.Notify()
	return l, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		l.users, l.lastUsed = l.users-1, time.Now()
		s.wake.Notify()
	}, nil
}

// Apply takes changes of the state. It does not wait for their effects.
func (s *Service) Apply(changes []identity.Change) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i := range changes {
		c := &changes[i]
		if c.Reset || c.KubeCluster != "" {
			s.wake.Notify()
		}
		if c.Reset || c.KubeCluster != "" || c.AgentGone || c.Bundle {
			s.recheck.Notify()
		}
		if c.Reset || c.KubeCluster != "" || c.Federation != "" {
			s.sourceRecords.Notify()
		}
		for _, l := range s.views {
			l.apply(c)
		}
	}
}

// PodChanged is kube.Events.Changed.
func (s *Service) PodChanged(cluster, namespace, podUID string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if l := s.views[cluster]; l != nil && podUID != "" {
		l.due.add(scope{podUID: podUID})
	} else if l != nil {
		l.due.add(scope{namespace: namespace})
	}
}

// SetReady says whether this member issues. While it does not, its answers are stale.
func (s *Service) SetReady(ready bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.unready == ready {
		s.unready = !ready
		for _, l := range s.views {
			l.setReady(ready)
		}
	}
}

// Examine reports what this member cannot watch, what its agents' kernels lack, the imports that do not work, and the
// pods that lack a proxy. It starts no watch of a cluster without the mesh.
func (s *Service) Examine(ctx context.Context, x *checks.Report) {
	s.mu.Lock()
	views := maps.Clone(s.views)
	maps.DeleteFunc(views, func(_ string, l *lease) bool { return l.searched })
	s.mu.Unlock()
	for _, name := range slices.Sorted(maps.Keys(views)) {
		complete, faults := views[name].state()
		effect := "cannot answer the mesh's service lookups"
		if complete {
			effect = "answers the mesh's service lookups with stale data"
		}
		if len(faults) > 0 { // an API server that is down fails the watch of every resource
			if others := len(faults) - 1; others > 0 {
				effect += " (" + prose.Count(others, "more error", "more errors") + " not shown)"
			}
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.KubeCluster(name),
				Problem:  fmt.Sprintf("member %s %s: %s", s.cfg.MemberID, effect, checks.Reason(faults[0])),
				Remedy: "fix the reported error. If the Kubernetes cluster does not use the mesh, this finding " +
					"clears ten minutes after the last lookup",
				Cause: finding.EffectOf(place.KubeCluster(name).String()),
			})
		}
		views[name].examineGateway(x)
	}
	s.examineKernels(x, views)
	if !skipmembers.IsAlone(ctx) {
		s.examineImports(ctx, x)
	}
	s.examineStrict(ctx, x, views)
}

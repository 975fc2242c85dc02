// Package kube is the members' half of pod attestation. It verifies a service account token by the kube cluster's keys
// (a JWKS, held offline or fetched), by a TokenReview, or by both. The token must be meant for Countersign and be bound
// to a pod and a node, and the pod must not be gone or finished.
//
// The same Verifier checks the tokens of other OpenID Connect issuers, such as CI systems: see providers.go. The port
// for Vault's clients can accept further tokens: see vault.go.
//
// The package never keeps or logs a pod's token. Errors contain only the claims that name things (issuer,
// audience, namespace, pod), quoted and shortened.
//
// With a kubeconfig, a member also watches the cluster's pods, so that it refuses a pod's tokens and ends its identity
// as soon as the pod is gone. It keeps only the pods' UIDs, and the labels and owners that entries refer to (facts.go).
// The kubeconfig's user needs:
//   - for TokenReview, create on tokenreviews.authentication.k8s.io (ClusterRole system:auth-delegator);
//   - get, list and watch on pods;
//   - to keep serving a pod whose service account was recreated (recreated.go), get on serviceaccounts;
//   - for namespace labels and for owners, the same on namespaces and replicasets.apps;
//   - for the mesh (mirror.go), list and watch on namespaces, services and endpointslices.discovery.k8s.io;
//   - for a JWKS behind the API server, ClusterRole system:service-account-issuer-discovery.
//
// One faulty cluster (a kubeconfig that cannot be read, a JWKS endpoint that hangs) never affects another.
package kube

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// Config is what a Verifier needs. Zero durations and counts mean the defaults.
type Config struct {
	Log *slog.Logger
	Now func() time.Time
	// MaxTombstones bounds, per cluster, the remembered UIDs of pods that are gone; default 16384. Forgetting one costs
	// a request to the API server, never an identity.
	MaxTombstones int
	// FetchInterval is the least time between two fetches of one JWKS, however many unknown key IDs are shown;
	// default 10 s.
	FetchInterval time.Duration
	// RefreshInterval is how often Run fetches each JWKS anew, so that a withdrawn key stops being trusted; default 5
	// min.
	RefreshInterval time.Duration
	// RequestTimeout bounds each request that a pod waits for: a fetch, a TokenReview or a pod lookup; default 3 s. It
	// must be shorter than the agent's timeout for a member (5 s), so that the pod learns that the API server hangs and
	// the agent does not switch members.
	RequestTimeout time.Duration
	// ListTimeout is for one page of the list of pods; default 15 s.
	ListTimeout time.Duration
	// WatchTime is the minimum duration of a watch, and half of the maximum; default 5 min.
	WatchTime time.Duration
	// RetryInterval is the wait before a watch is tried again, doubling up to 32 times itself, and the least time
	// between two readings of a faulty kubeconfig; default 1 s.
	RetryInterval time.Duration
	// OpenToken returns the plaintext of a joined cluster's token; nil: no API server of such a cluster is asked.
	OpenToken func(*identity.KubeCluster) ([]byte, error)
	// Dial opens the connections to the API server of a cluster that is registered with a kubeconfig; nil: TCP.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
	// HomeCluster and HomeKubeconfig are the member's settings for the cluster that it runs in, if there is one.
	HomeCluster, HomeKubeconfig string
	// HomePod says that the member is a pod of that cluster, which therefore cannot have been joined on purpose.
	HomePod bool
}

// Verifier verifies service account tokens of the clusters it was given. It is safe for concurrent use.
type Verifier struct {
	cfg       Config
	clusters  atomic.Pointer[clusterSet]
	providers atomic.Pointer[providerSet]
	setMu     sync.Mutex // held by SetClusters, SetProviders and SetInterest
	// interests is what SetInterest was given last
	interests map[string]identity.Interest
	changed   retry.Signal    // tells Run that clusters has changed
	set       retry.Broadcast // tells whileJoined the same
	running   atomic.Bool
	known     *lru.Cache[[sha256.Size]byte, *contents] // by the SHA-256 of accepted tokens; it proves nothing
	// containers holds the results of Container, and misses when it last looked in vain, by pod.
	containers *lru.Cache[containerKey, []identity.Selector]
	misses     *lru.Cache[containerKey, time.Time]
	// terminating holds the results of lookUpTerminating, by pod.
	terminating *lru.Cache[containerKey, Claims]
}

// clusterSet is immutable once published.
type clusterSet struct {
	all      []*cluster // sorted by name
	byIssuer map[string][]*cluster
	move     *move // usually nil
}

// cluster is one registered kube cluster. It is immutable. Its replacement inherits keys and api if their settings are
// unchanged.
type cluster struct {
	identity.KubeCluster
	keys     *keySource // nil: TokenReview alone
	api      *apiServer // nil: no kubeconfig
	fault    error      // not nil: no token of this cluster can be verified; wraps a sentinel
	outcomes *outcomes
	// joinsHere are the joined clusters into which the members may have moved from this one.
	joinsHere []*cluster
}

// New checks the configuration and starts nothing.
func New(cfg Config) (*Verifier, error) {
	if cfg.Log == nil || cfg.Now == nil {
		return nil, errors.New("creating the Kubernetes token verifier: Log and Now must be set. This is a bug in " +
			"the calling program")
	}
	if cfg.MaxTombstones < 0 || cfg.FetchInterval < 0 || cfg.RefreshInterval < 0 || cfg.RequestTimeout < 0 ||
		cfg.ListTimeout < 0 || cfg.WatchTime < 0 || cfg.RetryInterval < 0 {
		return nil, errors.New("creating the Kubernetes token verifier: limits and intervals must not be negative. " +
			"This is a bug in the calling program")
	}
	cfg.MaxTombstones = cmp.Or(cfg.MaxTombstones, 16384)
	cfg.FetchInterval = cmp.Or(cfg.FetchInterval, 10*time.Second)
	cfg.RefreshInterval = cmp.Or(cfg.RefreshInterval, 5*time.Minute)
	cfg.RequestTimeout = cmp.Or(cfg.RequestTimeout, 3*time.Second)
	cfg.ListTimeout = cmp.Or(cfg.ListTimeout, 15*time.Second)
	cfg.WatchTime = cmp.Or(cfg.WatchTime, 5*time.Minute)
	cfg.RetryInterval = cmp.Or(cfg.RetryInterval, time.Second)
	v := &Verifier{cfg: cfg, changed: retry.NewSignal()}
	v.known, _ = lru.New[[sha256.Size]byte, *contents](maxKnown) // fails only for a size that is not positive
	v.containers, _ = lru.New[containerKey, []identity.Selector](maxContainers)
	v.misses, _ = lru.New[containerKey, time.Time](maxContainers)
	v.terminating, _ = lru.New[containerKey, Claims](maxContainers)
	v.clusters.Store(&clusterSet{})
	v.providers.Store(&providerSet{})
	return v, nil
}

// SetClusters replaces the clusters whose tokens are accepted. An unchanged cluster keeps its fetched keys, pods and
// tombstones. The error joins one error per faulty cluster, and the other clusters still work. A fault that can heal,
// such as a missing kubeconfig, is retried when a token needs the cluster.
func (v *Verifier) SetClusters(in []identity.KubeCluster) error {
	v.setMu.Lock()
	defer v.setMu.Unlock()
	old := make(map[string]*cluster)
	for _, c := range v.clusters.Load().all {
		old[c.Name] = c
	}
	set := &clusterSet{byIssuer: make(map[string][]*cluster)}
	var errs []error
	seen := make(map[string]bool)
	for _, k := range in {
		if seen[k.Name] {
			errs = append(errs,
				fmt.Errorf("%w: Kubernetes cluster %q is listed twice, so only the first definition is used",
					identity.ErrExists, k.Name))
			continue
		}
		seen[k.Name] = true
		c, err := v.makeCluster(k, old[k.Name])
		errs = append(errs, err)
		set.all = append(set.all, c)
		for _, issuer := range k.Issuers() {
			set.byIssuer[issuer] = append(set.byIssuer[issuer], c)
		}
	}
	for _, issuer := range slices.Sorted(maps.Keys(set.byIssuer)) {
		errs = append(errs, faultAmbiguous(set.byIssuer[issuer])...)
	}
	slices.SortFunc(set.all, func(a, b *cluster) int { return strings.Compare(a.Name, b.Name) })
	set.move = v.findMove(set.all)
	for _, c := range set.all {
		c.joinsHere = v.findJoinsHere(c, set.all)
	}
	v.clusters.Store(set)
	v.set.Notify()
	v.changed.Notify()
	return errors.Join(errs...)
}

// makeCluster returns the cluster even with an error, which may only concern a part of it.
func (v *Verifier) makeCluster(k identity.KubeCluster, old *cluster) (*cluster, error) {
	c := &cluster{KubeCluster: k, outcomes: &outcomes{}}
	if old != nil && old.Audience == k.Audience && slices.Equal(old.Issuers(), k.Issuers()) {
		c.outcomes = old.outcomes
	}
	if k.Joined() {
		if c.api, c.fault = v.joinedAPIServer(&k, old); c.fault == nil {
			c.keys = c.api.own
		}
		return c, c.fault
	}
	if k.Kubeconfig != "" {
		if old != nil && old.api != nil && old.api.kubeconfig.path == k.Kubeconfig {
			c.api = old.api
		} else {
			c.api = newAPIServer(v.cfg, k.Name, k.Kubeconfig)
			c.api.interest.set(v.interests[k.Name])
		}
		c.api.kubeconfig.record.Store(&k)
	}
	if len(k.JWKS) > 0 || k.JWKSURL != "" {
		if old != nil && old.keys.madeFrom(&k) {
			c.keys = old.keys
		} else if c.keys, c.fault = newKeySource(v.cfg, &k, c.api); c.fault != nil {
			return c, c.fault
		}
	}
	if c.keys == nil && !k.TokenReview {
		c.fault = fmt.Errorf("%w: tokens from Kubernetes cluster %q cannot be verified. Register the cluster with a "+
			"JWKS, a JWKS URL, or a kubeconfig for TokenReview", identity.ErrInvalid, k.Name)
		return c, c.fault
	}
	if k.TokenReview && c.api == nil {
		c.fault = fmt.Errorf("%w: Kubernetes cluster %q: TokenReview needs a kubeconfig (a path on each member, or %s)",
			identity.ErrInvalid, k.Name, inCluster)
		return c, c.fault
	}
	if c.api != nil {
		if _, err := c.api.client(); err != nil {
			return c, err
		}
	}
	return c, nil
}

// faultAmbiguous marks as faulty the clusters that share an issuer and have no keys. Only keys can attribute a token to
// one of them: asking every API server would disclose one cluster's token to another.
func faultAmbiguous(same []*cluster) []error {
	if len(same) < 2 {
		return nil
	}
	var errs []error
	for _, c := range same {
		if c.keys == nil && c.fault == nil {
			c.fault = fmt.Errorf("%w: Kubernetes cluster %q has the same issuer as %s, and no keys to tell their "+
				"tokens apart. Register each cluster with a JWKS or a JWKS URL",
				identity.ErrInvalid, c.Name, othersOf(same, c))
			errs = append(errs, c.fault)
		}
	}
	return errs
}

func othersOf(same []*cluster, c *cluster) string {
	var names []string
	for _, o := range same {
		if o != c {
			names = append(names, fmt.Sprintf("%q", o.Name))
		}
	}
	return strings.Join(names, ", ")
}

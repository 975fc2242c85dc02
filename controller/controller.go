// Package controller reconciles custom resources of Kubernetes. A WorkloadIdentity becomes entries, a
// FederatedTrustDomain a federation, a KubeCluster a registered kube cluster, and an Intention a rule. The controller
// also publishes the trust domain's bundle as ConfigMaps and as a ClusterTrustBundle, fills the Secret of a
// SecretSync, answers PodCertificateRequests, and follows the resources of SPIRE's controller manager.
//
// It runs in the leading member or standalone. Either way it makes changes only through the admin API, so the same
// checks, roles and audit log apply as for operators. It marks its records with managed_by, reverts manual changes to
// them, and changes no others. When it refuses a resource, it gives the reason in the Ready condition and in an event.
package controller

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"time"

	"github.com/go-logr/logr"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	authzv1 "k8s.io/api/authorization/v1"
	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/leaderelection/resourcelock"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/cache"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/config"
	ctrllog "sigs.k8s.io/controller-runtime/pkg/log"
	metricsserver "sigs.k8s.io/controller-runtime/pkg/metrics/server"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

// Config is what a controller needs.
type Config struct {
	REST        *rest.Config // of the kube cluster whose resources these are
	TrustDomain spiffeid.TrustDomain
	Cluster     string // the name under which that kube cluster is registered
	// Resources says whether custom resources are followed; Bundle what is published.
	Resources bool
	// Subjects lists the common name templates and the IP ranges that a WorkloadIdentity may ask for.
	Subjects []string
	// Definitions of the resources, YAML: where the API server has older ones, they are replaced.
	Definitions [][]byte
	Bundle      BundleConfig
	Secrets     SecretSource // if set, SecretSyncs are followed
	SPIRE       *SPIREConfig // if set, SPIRE's resources are followed

	Admin      adminv1.AdminClient
	Preview    adminv1.PreviewClient // needed with Resources
	Federation adminv1.FederationClient
	Intentions adminv1.IntentionsClient
	// ParseBundle reads another trust domain's bundle in the SPIFFE format; needed with Resources.
	ParseBundle func(td spiffeid.TrustDomain, raw []byte) (*identity.Bundle, error)
	// Watch calls f with a Reset at once and then with every change of the trust domain's state, as store.Watch does.
	// If it is nil, the controller polls every Resync.
	Watch  func(ctx context.Context, f func([]identity.Change)) error
	Resync time.Duration // 0: one minute

	// LeaderElection is the namespace of the Lease that standalone controllers share; empty: this is the only
	// controller.
	LeaderElection string
	Log            *slog.Logger
	// Report, if set, receives the reason why a part of the work fails, and nil once that part is done or not needed.
	// The part "" is the start of the controller. Report must not block.
	Report func(part string, err error)
}

func (c *Config) report(part string, err error) {
	if c.Report != nil {
		c.Report(part, err)
	}
}

// ignores reports whether the resources of a definition are not followed.
func (c *Config) ignores(definition string) bool {
	if definition == "secretsyncs."+v1alpha1.Group {
		return c.Secrets == nil
	}
	return !c.Resources
}

// BundleConfig says where the bundle is published. Without Current, it is not published.
type BundleConfig struct {
	Current   func() *identity.Bundle
	Data      func(*identity.Bundle) (map[string]string, error) // of the ConfigMaps
	Roots     string                                            // the key of Data with the X.509 authorities, PEM
	ConfigMap string                                            // name; empty: none
	Namespace string                                            // that always has one
	// WorkloadRoots is the key of Data that the ClusterTrustBundle holds instead of Roots, if Data has it.
	WorkloadRoots string
	// Namespaces selects others that have one; nil: no others.
	Namespaces labels.Selector
	// OthersOnly leaves Namespace to another controller, so that missing permissions elsewhere do not block it.
	OthersOnly bool
	// ClusterTrustBundle also publishes a ClusterTrustBundle, if the API server has that kind.
	ClusterTrustBundle bool

	// WroteConfigMap receives the outcome of each attempt to bring a namespace up to date: an error, the bundle that
	// its ConfigMap has, or neither if it has no ConfigMap of ours. The namespace "" says that the controller is
	// working on that bundle. It is required with ConfigMap, and must not block.
	WroteConfigMap func(namespace string, b *identity.Bundle, err error)
	// WroteTrustBundle is the same for the ClusterTrustBundle, and is required with it.
	WroteTrustBundle func(b *identity.Bundle, err error)
}

const (
	defaultResync = time.Minute
	// releaseTime is how long work in progress may take before the Lease is released. The process ends with Run.
	releaseTime = 5 * time.Second
	// leaseRenew is how long renewing the Lease is tried before this controller gives up; another takes over 15 s after
	// it was renewed last.
	leaseRenew = 10 * time.Second
)

func (c *Config) validate() error {
	switch {
	case c.REST == nil || c.Log == nil || c.TrustDomain.IsZero() || c.Cluster == "":
		return fmt.Errorf("%w: controller.Config needs REST, Log, TrustDomain and Cluster. This is a bug in the "+
			"calling program",
			identity.ErrInvalid)
	case c.Resources && (c.Admin == nil || c.Preview == nil || c.Federation == nil || c.Intentions == nil ||
		c.ParseBundle == nil):
		return fmt.Errorf("%w: controller.Config needs Admin, Preview, Federation, Intentions and ParseBundle. This "+
			"is a bug in the calling program", identity.ErrInvalid)
	case c.SPIRE != nil && (c.Admin == nil || c.Federation == nil || c.ParseBundle == nil):
		return fmt.Errorf("%w: controller.Config needs Admin, Federation and ParseBundle. This is a bug in the "+
			"calling program",
			identity.ErrInvalid)
	case c.Bundle.Current != nil && (c.Bundle.Data == nil || c.Bundle.ConfigMap != "" && c.Bundle.Namespace == ""):
		return fmt.Errorf("%w: the controller's Config.Bundle is incomplete", identity.ErrInvalid)
	}
	return nil
}

// Run does its work until ctx ends; it then returns nil.
func Run(ctx context.Context, cfg Config) error {
	cfg.Resync = cmp.Or(cfg.Resync, defaultResync)
	if err := cfg.validate(); err != nil {
		return err
	}
	cfg.REST = rest.CopyConfig(cfg.REST)
	cfg.REST.QPS = -1 // rely on the API server's own limits, which account for its other load
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	mgr, err := newManager(ctx, &cfg, cacheOptions(&cfg.Bundle))
	if err != nil {
		return fmt.Errorf("%w: creating a client for Kubernetes cluster %q: %v",
			identity.ErrUnavailable, cfg.Cluster, err)
	}
	changes := newFeed(cfg.Watch, cfg.Resync)
	if cfg.Resources || cfg.Secrets != nil {
		d := &definitions{client: mgr.GetClient(), all: cfg.Definitions, log: cfg.Log, skip: cfg.ignores}
		var left bool
		if left, err = d.update(ctx); err == nil && left {
			err = mgr.Add(d)
		}
	}
	if err == nil && cfg.Resources {
		if err = checkKube(ctx, mgr.GetClient(), &cfg); err == nil {
			err = addResources(ctx, mgr, &cfg, changes)
		}
	}
	if err == nil && cfg.SPIRE != nil {
		err = addSPIRE(ctx, mgr, &cfg, changes)
	}
	if err == nil && cfg.Secrets != nil {
		err = addSecretSyncs(ctx, mgr, &cfg, changes)
	}
	if err == nil && cfg.Bundle.Current != nil {
		reportLacking(ctx, mgr.GetClient(), &cfg)
		err = addBundle(ctx, mgr, &cfg, changes)
	}
	if err == nil {
		err = mgr.Add(changes)
	}
	if ctx.Err() != nil {
		return nil
	}
	if err != nil {
		return fmt.Errorf("starting the controllers of Kubernetes cluster %q: %w", cfg.Cluster, err)
	}
	go func() {
		select {
		case <-mgr.Elected():
			cfg.report("", nil)
			cfg.Log.Info("this controller is now active",
				"kube_cluster", cfg.Cluster, "resources", cfg.Resources, "lease", cfg.LeaderElection)
		case <-ctx.Done():
		}
	}()
	if err := mgr.Start(ctx); err != nil && !errors.Is(err, context.Canceled) {
		return fmt.Errorf("running the controllers of Kubernetes cluster %q: %w", cfg.Cluster, err)
	}
	return nil
}

// Scheme knows the kinds that the controllers use.
func Scheme() *runtime.Scheme {
	s := runtime.NewScheme()
	v1alpha1.AddToScheme(s)
	_ = corev1.AddToScheme(s) // fails for types that are registered twice only
	_ = discoveryv1.AddToScheme(s)
	s.AddKnownTypes(authzv1.SchemeGroupVersion, &authzv1.SelfSubjectAccessReview{})
	metav1.AddToGroupVersion(s, authzv1.SchemeGroupVersion)
	metav1.AddToGroupVersion(s, corev1.SchemeGroupVersion)
	return s
}

func newManager(ctx context.Context, cfg *Config, cached cache.Options) (ctrl.Manager, error) {
	log := logr.FromSlogHandler(cfg.Log.Handler())
	ctrllog.SetLogger(log) // the first one counts; without any, the library complains
	yes := true
	no := time.Duration(0)
	opts := ctrl.Options{
		Scheme: Scheme(), Logger: log, Metrics: metricsserver.Options{BindAddress: "0"}, HealthProbeBindAddress: "0",
		// Each term of a leader has a manager of its own.
		Controller:              config.Controller{SkipNameValidation: &yes, CacheSyncTimeout: 10 * time.Minute},
		GracefulShutdownTimeout: &no,
		Cache:                   cached,
		// The runnables need the values of ctx, such as the supervisor of tasks. The manager itself stops them.
		BaseContext: func() context.Context { return context.WithoutCancel(ctx) },
	}
	if cfg.LeaderElection != "" {
		lock, err := leaseLock(cfg)
		if err != nil {
			return nil, err
		}
		grace := releaseTime // then the Lease is given back, and the next one need not wait until it ends
		opts.LeaderElection, opts.LeaderElectionResourceLockInterface = true, lock
		renew := leaseRenew
		opts.RenewDeadline = &renew
		opts.LeaderElectionReleaseOnCancel, opts.GracefulShutdownTimeout = true, &grace
	}
	return ctrl.NewManager(cfg.REST, opts)
}

// leaseLock returns the lock for leader election. It writes no events, which would need another permission.
func leaseLock(cfg *Config) (resourcelock.Interface, error) {
	host, err := os.Hostname()
	if err != nil {
		return nil, fmt.Errorf("finding this host's name: %w", err)
	}
	who := resourcelock.ResourceLockConfig{Identity: host + "_" + rand.Text()}
	return resourcelock.NewFromKubeconfig(resourcelock.LeasesResourceLock, cfg.LeaderElection, leaseName, who,
		rest.CopyConfig(cfg.REST), leaseRenew)
}

// cacheOptions keep ConfigMaps to the ones of our name, which is also all that the members may read.
func cacheOptions(b *BundleConfig) cache.Options {
	only := cache.ByObject{Field: fields.OneTermEqualSelector("metadata.name", b.ConfigMap)}
	if b.Namespaces == nil {
		only.Namespaces = map[string]cache.Config{b.Namespace: {}}
	}
	out := cache.Options{DefaultTransform: cache.TransformStripManagedFields()}
	if b.Current != nil && b.ConfigMap != "" {
		out.ByObject = map[client.Object]cache.ByObject{&corev1.ConfigMap{}: only}
	}
	return out
}

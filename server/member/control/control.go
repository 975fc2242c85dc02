// Package control runs the leader's tasks in its own kube cluster, and restarts those that fail.
package control

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/bundledoc"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/member/internal/publish"
	"countersign.io/countersign/store"
)

// The pauses of a controller that could not start: the API server may be away for long.
const (
	minRetry = time.Second
	maxRetry = time.Minute
)

// Config configures Run. All fields but Verifier are required.
type Config struct {
	Kubernetes  config.Kubernetes
	TrustDomain spiffeid.TrustDomain
	AdminSocket string // changes go through it, and are audited like any operator's call
	State       *store.Store
	KubeStates  func(context.Context) ([]*adminv1.KubeClusterStatus, error)
	Federations func(context.Context) (*adminv1.ListFederationsResponse, error)
	Rules       Rules
	Secrets     secretSource
	Signer      podCertificateSigner
	Faults      *Faults
	Mounts      *publish.Mounts
	Log         *slog.Logger
	// Verifier is the member's *kube.Verifier. Without it, resources are followed even after the members were
	// restored into another cluster.
	Verifier moveChecker
}

// Run publishes the bundle and follows custom resources, as far as the configuration asks for it, until ctx ends.
func Run(ctx context.Context, c Config) {
	k := c.Kubernetes
	defer c.Faults.clear() // the next leader reports its own
	var wg sync.WaitGroup
	defer wg.Wait()
	// The tasks run separately, so that a fault in one does not stop the others.
	if k.Bundle.ConfigMap != config.BundleOff || k.Bundle.ClusterTrustBundle != config.BundleOff {
		wg.Go(func() { c.supervise(ctx, "publishing the bundle", c.publishBundle) })
	}
	if k.Bundle.Namespaces != "" {
		wg.Go(func() { c.supervise(ctx, "publishing the bundle in other namespaces", c.publishBundleElsewhere) })
	}
	if k.Resources {
		wg.Go(func() { c.supervise(ctx, "watching custom resources", c.followResources) })
	}
	if k.SPIRE.Enabled {
		wg.Go(func() { c.supervise(ctx, "starting to watch SPIRE's resources", c.followSPIRE) })
	}
	if k.SecretSync {
		wg.Go(func() { c.supervise(ctx, "watching SecretSyncs", c.followSecretSyncs) })
	}
	if k.PodCertificates {
		wg.Go(func() { c.supervise(ctx, "signing pods' certificates", c.signPodCertificates) })
	}
}

// Faults records why each of the leader's tasks is failing.
type Faults struct {
	mu     sync.Mutex
	faults map[string]string
}

func (f *Faults) report(part string, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.faults == nil {
		f.faults = map[string]string{}
	}
	if delete(f.faults, part); err != nil {
		f.faults[part] = err.Error()
	}
}

func (f *Faults) clear() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.faults = nil
}

// List describes the faults for operators.
func (f *Faults) List() (out []string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, part := range slices.Sorted(maps.Keys(f.faults)) {
		out = append(out, part+" failed and will be retried: "+f.faults[part])
	}
	return out
}

// supervise runs a controller as a task. The controller reports nil for the part "" once it has started.
func (c Config) supervise(ctx context.Context, work string, run func(context.Context, func(string, error)) error) {
	controller := task.Task{
		Name: "run a Kubernetes controller", Subject: work, ReportedBy: "kube-home",
		Log:     c.Log.With("kube_cluster", c.Kubernetes.Cluster),
		Message: work + " in the Kubernetes cluster stopped; trying again",
		Backoff: retry.Backoff{Min: minRetry, Max: maxRetry},
	}
	var parts sync.Map // that this has reported
	controller.Run(ctx, func(ctx context.Context, healthy func()) error {
		running, ended := context.WithCancel(ctx)
		defer ended()
		err := run(ctx, func(part string, err error) {
			if part == "" && err == nil {
				go func() { // a controller that fails soon after each start has achieved nothing
					if retry.Sleep(running, maxRetry) {
						healthy()
					}
				}()
			}
			parts.Store(cmp.Or(part, work), nil)
			c.Faults.report(cmp.Or(part, work), err)
		})
		if ctx.Err() != nil {
			return ctx.Err()
		}
		parts.Range(func(part, _ any) bool { // the next run finds out anew
			c.Faults.report(part.(string), nil)
			return true
		})
		c.Faults.report(work, err)
		return err
	})
}

// bundleData adds the revoked authorities that the bundle does not show, for agents that have not met a member yet.
//
// Agents and new members verify members by the usual keys, so SPIRE's roots go under keys of their own. Those stay
// after a migration, because pods may mount them.
func (c Config) bundleData(b *identity.Bundle) (map[string]string, error) {
	data, err := BundleData(b)
	if err != nil {
		return nil, err
	}
	if revoked := distrust.BelowUpstream(c.State.Authorities()); revoked != nil {
		data[distrust.FileName] = string(distrust.Encode(revoked))
	}
	if c.State.Migration() != nil {
		both, err := BundleData(b.ForWorkloads())
		if err != nil {
			return nil, err
		}
		data[kube.WorkloadsPEM], data[kube.WorkloadsJSON] = both[kube.BundlePEM], both[kube.BundleJSON]
	}
	return data, nil
}

// BundleData is what the ConfigMap holds of a bundle.
func BundleData(b *identity.Bundle) (map[string]string, error) {
	doc, err := bundledoc.Marshal(b)
	if err != nil {
		return nil, err
	}
	return map[string]string{kube.BundlePEM: string(certfile.PEM(b.X509)), kube.BundleJSON: string(doc)}, nil
}

package store

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

type putKubeClusterData struct {
	KubeCluster identity.KubeCluster `json:"kube_cluster"`
	Replace     bool                 `json:"replace,omitempty"`
	// EvictAgents makes the agents of the previous registration attest again. It needs level 3.
	EvictAgents bool `json:"evict_agents,omitempty"`
}

// KubeCluster returns the registration of that name.
func (s *Store) KubeCluster(name string) (*identity.KubeCluster, bool) {
	return kubeTable.read(s, name)
}

// KubeClusters returns all registrations by name.
func (s *Store) KubeClusters() []identity.KubeCluster { return kubeTable.readAll(s) }

// PutKubeCluster registers a kube cluster. If the name is taken, it returns ErrExists unless replace is set.
func (w *Writer) PutKubeCluster(ctx context.Context, k identity.KubeCluster,
	replace bool) (identity.KubeCluster, error) {
	if err := identity.CheckKubeCluster(w.store.td, &k); err != nil {
		return identity.KubeCluster{}, err
	}
	if err := w.needLevel(levelOfKube(&k), whatNeedsLevel(&k)); err != nil {
		return identity.KubeCluster{}, err
	}
	return propose[identity.KubeCluster](ctx, w, putKubeCluster, time.Time{},
		putKubeClusterData{KubeCluster: k, Replace: replace})
}

// DeleteKubeCluster removes a registration and evicts the agents that its tokens attested, or returns ErrNotFound.
func (w *Writer) DeleteKubeCluster(ctx context.Context, name string) error {
	return w.do(ctx, deleteKubeCluster, time.Time{}, keyData{name})
}

// ReplaceKubeCluster is PutKubeCluster for a registration with new signing keys. The same command evicts the agents
// that the old keys attested.
func (w *Writer) ReplaceKubeCluster(ctx context.Context, k identity.KubeCluster) (identity.KubeCluster, error) {
	if err := identity.CheckKubeCluster(w.store.td, &k); err != nil {
		return identity.KubeCluster{}, err
	}
	if err := w.needLevel(levelOfKube(&k), whatNeedsLevel(&k)); err != nil {
		return identity.KubeCluster{}, err
	}
	return propose[identity.KubeCluster](ctx, w, putKubeCluster, time.Time{},
		putKubeClusterData{KubeCluster: k, Replace: true, EvictAgents: true})
}

type renewKubeCredentialData struct {
	Name       string                  `json:"name"`
	Revision   uint64                  `json:"revision"`
	Credential identity.KubeCredential `json:"credential"`
}

// RenewKubeCredential replaces the credential of a joined cluster. It returns ErrPrecondition unless the cluster is
// still registered at that revision, so that no token gets to the API server of a later registration.
func (w *Writer) RenewKubeCredential(ctx context.Context, name string, revision uint64,
	c identity.KubeCredential) error {
	return w.do(ctx, renewKubeCredential, time.Time{}, renewKubeCredentialData{name, revision, c})
}

// renewKubeCredential keeps the revision, because the registration is the same.
func (a *applier) renewKubeCredential(d *renewKubeCredentialData) (any, error) {
	k, err := kubeTable.get(a.state, d.Name)
	if err != nil {
		return nil, err
	}
	if k == nil || !k.Joined() || k.Revision != d.Revision {
		return nil, fmt.Errorf("%w: the registration of Kubernetes cluster %s changed while its access token was "+
			"being renewed", identity.ErrPrecondition, d.Name)
	}
	k.Credential = d.Credential
	return nil, kubeTable.save(a, k)
}

// dropExcluded removes from entries those that the Kubernetes cluster of a workload excludes.
func (s *Store) dropExcluded(entries []*identity.Entry, sel []identity.Selector) []*identity.Entry {
	k, ok := s.KubeCluster(identity.HostingKubeCluster(sel))
	if !ok {
		return entries
	}
	return slices.DeleteFunc(entries, k.Excludes)
}

func whatNeedsLevel(k *identity.KubeCluster) string {
	if !k.EntriesAfter.IsZero() {
		return "a Kubernetes cluster that excludes earlier entries"
	}
	if k.Joined() {
		return "a joined kube cluster"
	}
	return "a Kubernetes cluster that is managed or has several issuers"
}

func levelOfKube(k *identity.KubeCluster) uint32 {
	switch {
	case !k.EntriesAfter.IsZero():
		return level10
	case k.Joined(), k.APIServer != "", k.APIServerName != "", !reflect.ValueOf(k.Credential).IsZero():
		return level5
	case k.Generation != 0, k.DefaultGeneration != 0, len(k.LiftedBans) > 0:
		return level5
	case k.Later, len(k.OtherIssuers) > 0:
		return level3
	case k.ManagedBy != "":
		return level2
	}
	return 1
}

func (a *applier) putKubeCluster(d *putKubeClusterData) (any, error) {
	k := d.KubeCluster
	if err := checkKey("kube cluster name", k.Name); err != nil {
		return nil, err
	}
	if err := needLevel(a.level, levelOfKube(&k), whatNeedsLevel(&k)); err != nil {
		return nil, err
	}
	old, err := kubeTable.get(a.state, k.Name)
	if err != nil {
		return nil, err
	}
	k.Later = a.level >= level3
	if d.EvictAgents {
		if err := needLevel(a.level, level3, "replacing the keys of a Kubernetes cluster"); err != nil {
			return nil, err
		}
	}
	a.setClusterGenerations(&k, old, false)
	if old != nil {
		if !d.Replace {
			return nil, fmt.Errorf("%w: Kubernetes cluster %s. Use --replace, or choose another name",
				identity.ErrExists, k.Name)
		}
		k.Revision, k.Later = old.Revision, a.level >= level3 && (old.Later || d.EvictAgents)
		k.EntriesAfter = old.EntriesAfter
		if len(k.Credential.SealedToken) == 0 && k.SameAPIServer(old) {
			k.Credential = old.Credential
		}
		if same(&k, old) {
			return old, nil
		}
	}
	k.Revision = a.index
	a.setClusterGenerations(&k, old, d.EvictAgents)
	if err := kubeTable.save(a, &k); err != nil {
		return nil, err
	}
	if d.EvictAgents {
		return &k, a.evictAgentsOf(k.Name)
	}
	dropped := func(account string) bool { return !slices.Contains(k.AgentAccounts, account) }
	if old == nil || !slices.ContainsFunc(old.AgentAccounts, dropped) {
		return &k, nil
	}
	return &k, a.renewAgents(func(r *identity.Agent) bool {
		return r.KubeCluster == k.Name && r.KubeAccount != "" && dropped(r.KubeAccount)
	})
}

func (a *applier) deleteKubeCluster(d *keyData) (any, error) {
	if !kubeTable.has(a.state, d.Key) {
		return nil, fmt.Errorf("%w: kube cluster %s", identity.ErrNotFound, d.Key)
	}
	if err := kubeTable.remove(a, d.Key); err != nil {
		return nil, err
	}
	return nil, a.evictAgentsOf(d.Key)
}

// evictAgentsOf evicts the agents that a kube cluster's tokens attested. That cluster is no longer trusted, and another
// may be registered under its name. Banned agents stay on record.
func (a *applier) evictAgentsOf(cluster string) error {
	agents, err := agentTable.all(a.state)
	if err != nil {
		return err
	}
	for _, r := range agents {
		if r.Kind != "kube" || r.KubeCluster != cluster || r.Banned {
			continue
		}
		if err := agentTable.delete(a, r.ID); err != nil {
			return err
		}
		a.changed(change{agent: r, agentGone: true})
	}
	return nil
}

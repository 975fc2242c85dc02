package publish

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

// kubeletRefresh exceeds the time that a kubelet takes to write a changed bundle into its pods' volumes.
const kubeletRefresh = 3 * time.Minute

// trustBundleCache is how much longer a ClusterTrustBundle can take. The kubelet caches one that a pod mounts by name,
// and a change does not clear that cache if the bundle has a signer, as ours does.
const trustBundleCache = 5 * time.Minute

// These name the copies that are not the ConfigMap of one namespace. No namespace can have such a name.
const (
	trustBundle = "ClusterTrustBundle"
	// otherNamespaces is confirmed once their controller is working, and so is about to report each of them.
	otherNamespaces = ""
)

// Mounts records which keys the ConfigMaps and the ClusterTrustBundle have. A pod that mounts one acknowledges nothing,
// and the members cannot tell whether such a pod exists, so a rotation gives the kubelets time for every copy.
//
// Only the leader writes the copies. A new leader counts from its own confirmation, which may lengthen a wait but
// never shortens it.
type Mounts struct {
	home string // the members' namespace

	mu     sync.Mutex
	copies map[string]*record // by namespace, or one of the names above
}

// NewMounts expects the copies that the settings ask for.
func NewMounts(k config.Kubernetes) *Mounts {
	m := &Mounts{home: k.Namespace, copies: map[string]*record{}}
	if k.Cluster == "" {
		return m
	}

	if k.Bundle.ConfigMap != config.BundleOff {
		m.copies[m.home] = &record{}
	}
	if k.Bundle.Namespaces != "" {
		m.copies[otherNamespaces] = &record{}
	}
	if k.Bundle.ClusterTrustBundle != config.BundleOff {
		m.copies[trustBundle] = &record{}
	}
	return m
}

// ForgetOtherNamespaces must be called before their controller starts, because it will not report a namespace that was
// deleted while it was not running.
func (m *Mounts) ForgetOtherNamespaces() {
	m.mu.Lock()
	defer m.mu.Unlock()
	maps.DeleteFunc(m.copies, func(name string, _ *record) bool { return name != m.home && name != trustBundle })
	m.copies[otherNamespaces] = &record{}
}

// WroteConfigMap is controller.BundleConfig.WroteConfigMap.
func (m *Mounts) WroteConfigMap(namespace string, b *identity.Bundle, err error) {
	m.wrote(namespace, b, err)
}

// WroteTrustBundle is controller.BundleConfig.WroteTrustBundle.
func (m *Mounts) WroteTrustBundle(b *identity.Bundle, err error) { m.wrote(trustBundle, b, err) }

func (m *Mounts) wrote(name string, b *identity.Bundle, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	r, at := m.copies[name], time.Now()
	if r == nil {
		// This copy is new, or is part of its controller's first pass, which otherNamespaces dates. If it started the
		// wait again, a cluster that creates a namespace every minute could never rotate.
		r, at = &record{}, time.Time{}
		m.copies[name] = r
	}

	switch {
	case err != nil:
		r.fault = err
	case b == nil:
		delete(m.copies, name)
	default:
		keys := slices.Collect(maps.Keys(b.JWT))
		for _, root := range b.X509 {
			keys = append(keys, string(root))
		}
		r.confirm(keys, at)
	}
}

// TimeLeft is authority.GatesConfig.KubeletsNeed.
func (m *Mounts) TimeLeft(kind identity.AuthorityKind, key string) (left time.Duration, lacking error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, name := range slices.Sorted(maps.Keys(m.copies)) {
		delay, what := kubeletRefresh, "the ConfigMap in namespace "+name
		switch name {
		case otherNamespaces:
			what = "the ConfigMaps in other namespaces"
		case trustBundle:
			if kind != identity.AuthorityX509 { // it has only roots
				continue
			}
			delay, what = kubeletRefresh+trustBundleCache, "the ClusterTrustBundle"
		}

		age, err := m.copies[name].age(key)
		if err != nil {
			lacking = cmp.Or(lacking, fmt.Errorf("%s may not have the new key: %w", what, err))
		}
		left = max(left, delay-age)
	}
	return left, lacking
}

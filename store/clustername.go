package store

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"io"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

// ClusterName tells this cluster from the others of its trust domain. It is zero until the cluster has level 6 and an
// X.509 authority, and then it never changes.
func (s *Store) ClusterName() revocation.Cluster {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.name
}

// InspectClusterName returns the ClusterName in a snapshot. It is faster than Inspect, because it decodes no other
// record.
func InspectClusterName(r io.Reader) (revocation.Cluster, error) {
	in := newSnapshotReader(r)
	if _, err := in.header(); err != nil {
		return 0, fmt.Errorf("inspecting a snapshot: %w", err)
	}
	var name revocation.Cluster
	err := in.each(func(k kind, key string, value []byte) error {
		if k != clusterTable.kind {
			return nil
		}
		c, err := clusterTable.decode([]byte(key), value)
		if err == nil {
			name = c.Name
		}
		return err
	})
	if err != nil {
		return 0, fmt.Errorf("inspecting a snapshot: %w", err)
	}
	return name, nil
}

// Stamp is ca.Config.Stamp.
func (s *Store) Stamp(id spiffeid.ID) revocation.Stamp {
	return s.Revocations().StampFor(s.ClusterName(), id)
}

// nameCluster derives the name from the active authority's certificate. That needs no command of its own, and a
// restored backup of level 5 gets the same name again, unless there was a rotation between it and the upgrade.
func (a *applier) nameCluster() error {
	if a.level < level6 {
		return nil
	}
	c, err := a.cluster()
	if err != nil || c.Name != 0 {
		return err
	}
	authorities, err := authorityTable.all(a.state)
	if err != nil {
		return err
	}
	for _, r := range authorities {
		if r.Kind == identity.AuthorityX509 && r.State == identity.AuthorityActive {
			sum := sha256.Sum256(r.Cert)
			c.Name = revocation.Cluster(max(1, binary.BigEndian.Uint64(sum[:])))
			a.changed(change{name: c.Name})
			return clusterTable.put(a, c)
		}
	}
	return nil
}

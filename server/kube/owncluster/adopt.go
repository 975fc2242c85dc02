package owncluster

import (
	"context"
	"errors"
	"fmt"

	"countersign.io/countersign/api"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/store/txn"
)

// adopt makes a joined cluster the members' own, after they were restored into it. The join cannot last there, because
// a chart with members has no account for it. Only the way to the API server changes, so pods and agents keep their
// identities.
//
// It waits until the operator has deleted the former cluster. Until then, the join is all that tells which of the two
// registrations is the right one.
func (s *Service) adopt(ctx context.Context, k *identity.KubeCluster) error {
	h := &s.cfg.Home
	former := s.formerCluster()
	if former != "" {
		s.status.moved.Store(true)
	}
	if !h.Forms && !s.status.moved.Load() { // Members on hosts may have joined the cluster to install its agents.
		return s.endDefaultID(ctx, k)
	}

	// With a wrong setting, this cluster's pods would get the IDs of the joined one.
	switch same, err := s.runsIn(ctx, k); {
	case err != nil:
		return err
	case !same:
		return fmt.Errorf("kubernetes.cluster (chart: cluster) is %q, but the members' API server does not have that "+
			"joined cluster's issuer and keys. Correct the value, or see %s", k.Name, kube.LostClusterGuide)
	case former != "":
		return fmt.Errorf("the members now run in Kubernetes cluster %q, but their former cluster is still "+
			"registered. Once all members have the new name, run: `countersign kube delete %s`",
			k.Name, shellword.Quote(former))
	}

	req := api.KubeClusterToWire(k)
	req.ApiServer, req.ApiServerName, req.CaPem, req.TokenExpiresAt = "", "", nil, nil
	req.Kubeconfig, req.JwksUrl, req.TokenReview = h.Kubeconfig, homeKeys, true
	req.Replace, req.Try = true, true
	asRead := txn.Record{Kind: "kube_clusters", Key: k.Name, Revision: k.Revision} // so as not to undo a change
	return s.addKubeCluster(txn.Require(ctx, []txn.Record{asRead}), req)
}

// formerCluster returns the name of another registration with the members' kubeconfig, or "".
func (s *Service) formerCluster() string {
	for _, k := range s.cfg.State.KubeClusters() {
		if k.Name != s.cfg.Home.Cluster && k.Kubeconfig == s.cfg.Home.Kubeconfig {
			return k.Name
		}
	}
	return ""
}

// runsIn reports whether the members' API server has the issuer and a signing key of a joined cluster.
func (s *Service) runsIn(ctx context.Context, joined *identity.KubeCluster) (bool, error) {
	k := *joined
	k.JWKS = k.Credential.JWKS
	if len(k.JWKS) == 0 { // Many clusters have the same issuer.
		return false, nil
	}

	err := kube.CheckSame(ctx, s.cfg.Home.Kubeconfig, k)
	if errors.Is(err, identity.ErrPrecondition) {
		return false, nil
	}
	return err == nil, err
}

// checkNotJoined keeps the members from registering a joined cluster under a second name. A member with the old
// settings would otherwise bring back the former cluster as soon as the operator has deleted it.
func (s *Service) checkNotJoined(ctx context.Context) error {
	for _, k := range s.cfg.State.KubeClusters() {
		same, err := s.runsIn(ctx, &k)
		if err != nil {
			return err
		}
		if same {
			return fmt.Errorf("cannot register the members' Kubernetes cluster as %q, because it has the issuer and "+
				"keys of the joined cluster %q. If the members run there, follow %s",
				s.cfg.Home.Cluster, k.Name, kube.LostClusterGuide)
		}
	}
	return nil
}

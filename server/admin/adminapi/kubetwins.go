package adminapi

import (
	"context"
	"errors"
	"slices"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
)

// warnOfTwins warns if a Kubernetes cluster seems to be registered under another name too. A join and the members' own
// registration are rejected in that case, but only if they come last.
func (s *Service) warnOfTwins(r *effects.Report, k *identity.KubeCluster) {
	for _, other := range s.cfg.State.KubeClusters() {
		switch {
		case other.Name == k.Name:
		case acceptSameTokens(&other, k):
			r.Warn(warning.SameIssuer, "Kubernetes cluster %s has the same issuer and audience, and the same signing "+
				"key or kubeconfig. A token that fits two registrations is rejected, so the pods of both get no "+
				"SVIDs. Keep only one registration, or give each its own audience", other.Name)
		case blocksJoin(k, &other):
			r.Warn(warning.SameIssuer, "the joined Kubernetes cluster %s has the same audience and signing key. It "+
				"then cannot be joined again, which replaces its CA pin and upgrades its agents. Give each cluster "+
				"its own signing key or audience", other.Name)
		}
	}
}

// blocksJoin reports whether k makes the next join of other fail. A join rejects a shared key whatever the issuers are.
func blocksJoin(k, other *identity.KubeCluster) bool {
	comparesKeys := len(k.JWKS) > 0 && len(other.Credential.JWKS) > 0
	return comparesKeys && k.Audience == other.Audience && !kube.OtherKeys(other, k)
}

// acceptSameTokens goes by the records alone, so it does not compare keys that the members have to fetch.
func acceptSameTokens(a, b *identity.KubeCluster) bool {
	sameIssuer := slices.ContainsFunc(a.Issuers(), func(issuer string) bool {
		return slices.Contains(b.Issuers(), issuer)
	})
	if !sameIssuer || a.Audience != b.Audience {
		return false
	}

	hasKeys := func(k *identity.KubeCluster) bool { return len(k.JWKS) > 0 || len(k.Credential.JWKS) > 0 }
	if hasKeys(a) && hasKeys(b) {
		return !kube.OtherKeys(a, b)
	}
	return a.Kubeconfig != "" && !a.Joined() && a.Kubeconfig == b.Kubeconfig
}

// warnOfRemainingTwin warns before the wrong one of two registrations is deleted. It does not refuse, because a hostile
// cluster that publishes another's keys must not be able to keep itself registered.
func (s *Service) warnOfRemainingTwin(r *effects.Report, deleted *identity.KubeCluster) {
	for _, status := range s.cfg.Pods.Status() {
		twin, ok := errors.AsType[*kube.TwinError](status.JWKSFault)
		if ok && status.Cluster == deleted.Name && twin.Survivor == deleted.Name {
			r.Warn(warning.AccessRemains, "Kubernetes cluster %s has the same signing key, so the pods of %s can "+
				"get the IDs of %[1]s. If the members were restored into %[2]s, follow %s instead",
				twin.Other, deleted.Name, kube.LostClusterGuide)
		}
	}
}

// replacesJoinInPlace reports whether next reaches the joined cluster old by a kubeconfig, and lets its API server
// review every token. The cluster's agents can then stay.
func replacesJoinInPlace(ctx context.Context, old, next *identity.KubeCluster) bool {
	if len(old.Credential.JWKS) == 0 || !next.TokenReview || write.Offline(ctx) {
		return false
	}

	known := *old
	known.JWKS = old.Credential.JWKS
	return kube.CheckSame(ctx, next.Kubeconfig, known) == nil
}

package rollout

import (
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/server/authority/livesvids"
)

// The upstream cluster accepts this cluster's X.509-SVIDs because they chain to its root, and the JWT-SVIDs because it
// publishes our keys. It takes no revocation or taint from us, because a downstream cluster must have no power over it.

// UpstreamParty names the upstream cluster in a census, in a gate and for --ignore. Its Sequence in a census is that of
// our bundle if it has exactly our current JWT keys, and otherwise 0. Its Until is when the clients that poll the
// upstream's bundle have the key.
const UpstreamParty = "ca.upstream"

// HasUpstreamCluster reports whether the upstream is a Countersign cluster.
//
// No other upstream publishes JWT keys. Those expire while the clusters are disconnected, and the authorities then show
// who has signed them. The revoked keys alone prove nothing, because a cluster keeps them when it changes its upstream.
func HasUpstreamCluster(foreign []identity.Foreign, authorities []identity.Authority) bool {
	i := slices.IndexFunc(foreign, func(f identity.Foreign) bool { return f.Source == identity.SourceUpstream })
	if i < 0 {
		return false
	}
	above := foreign[i]
	if len(above.JWT) > 0 {
		return true
	}

	// A cluster replaces a root only by a rotation, which leaves revoked keys or cross-certificates. Without those, a
	// missing root means that ca.upstream has been changed or removed.
	rotated := len(above.RevokedKeys)+len(above.CrossChains) > 0
	replaced := func(root []byte) bool { return !rotated && !rootcert.KeyIn(root, above.X509...) }
	for _, a := range authorities {
		current := a.State == identity.AuthorityActive || a.State == identity.AuthorityPrepared
		moved := current && a.Kind == identity.AuthorityX509 && !signedByCluster(a)
		if moved || (a.State.Vouched() && slices.ContainsFunc(a.Roots, replaced)) {
			return false
		}
	}
	return slices.ContainsFunc(authorities, signedByCluster)
}

// signedByCluster relies on the name that upstream.Countersign has had in every release.
func signedByCluster(a identity.Authority) bool { return strings.HasPrefix(a.Upstream, "countersign:") }

// Upstream returns the upstream cluster, if there is one.
func (l *List) Upstream() (Holder, bool) {
	exists := l.Foreign != nil && HasUpstreamCluster(l.Foreign(), l.Records.Authorities())
	return Holder{Kind: Upstream, Name: "(" + UpstreamParty + ")", Group: true}, exists
}

// judgeUpstream judges the upstream cluster, which also stands for its other downstream clusters.
func (r *Replacement) judgeUpstream(h Holder, p livesvids.Party) Status {
	if r.Old.Kind == identity.AuthorityJWT {
		return r.judgeUpstreamKeys(h, p)
	}
	const taintThere = "run this in the upstream cluster: `countersign authority taint --now`"
	until := r.Old.NotAfter.UTC().Format(time.RFC3339)
	switch {
	case !r.Tainted:
		return Status{Holder: h, State: HasIt, Why: "it signs the new authority, so it needs no update"}
	case r.RootWithdrawn:
		return Status{Holder: h, State: HasIt, Why: "its bundle does not have the old authority's root"}
	case r.NewParent:
		return Status{
			Holder: h, State: CannotKnow,
			Why: "it may accept the old authority's certificates until " + until + ", unless it taints its own " +
				"authority too",
			Todo: "if this cluster's key was stolen, and you have not done so since, " + taintThere,
		}
	}
	return Status{
		Holder: h, State: NotYet, Stranded: true, KeepsRoot: true,
		Why: "a taint does not reach the upstream cluster or its other downstream clusters, so they accept the old " +
			"authority's certificates until " + until,
		Todo: "if this cluster's key was stolen, " + taintThere,
	}
}

func (r *Replacement) judgeUpstreamKeys(h Holder, p livesvids.Party) Status {
	switch {
	case r.New != nil && p.Sequence >= max(1, r.Sequence):
		return Status{Holder: h, State: HasIt, Why: "its bundle has this cluster's current JWT keys"}
	case p.Connected:
		return Status{Holder: h, State: NotYet, Why: "connected, and will get this cluster's JWT keys automatically"}
	}
	return Status{
		Holder: h, State: CannotKnow, Stranded: true,
		Why:  "not connected to this cluster's leader, so it may accept the old JWT key and lack the new one",
		Todo: "restore the connection. To see the error, run this on the leader: `countersign status`",
	}
}

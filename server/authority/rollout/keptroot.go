package rollout

import (
	"bytes"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
)

// KeptRoot tells which agents hold the root of a renewal. The prepared authority's sequence cannot tell, because every
// new JWT key raises the bundle's sequence too. The zero value stands for a new key or root, which no agent holds.
type KeptRoot struct {
	kept     bool
	since    time.Time // when an authority under another root last signed; zero: all of those have expired
	sequence uint64    // every bundle from this one on has the root
}

// KeptRoot describes the root that a prepared authority shares with the active one, if it does.
func (l *List) KeptRoot(prepared *identity.Authority) KeptRoot {
	if len(prepared.Roots) == 0 || l.BringsRoot(prepared) {
		return KeptRoot{}
	}

	root := KeptRoot{kept: true, sequence: prepared.Sequence}
	var under []identity.Authority
	for _, a := range l.Records.Authorities() {
		switch {
		case a.Kind != identity.AuthorityX509:
		case bytes.Equal(a.Anchor(), prepared.Anchor()):
			under = append(under, a)
		case a.RetiredAt.After(root.since):
			root.since = a.RetiredAt
		}
	}

	// If the cluster has returned to this root, the bundles in between may have lacked it.
	for _, a := range under {
		if a.Sequence > 0 && !a.ActivatedAt.Before(root.since) {
			root.sequence = min(root.sequence, a.Sequence)
		}
	}
	return root
}

// HeldBy reports whether a disconnected agent has acknowledged a bundle with the root, or was connected after the
// cluster had switched to it. The agent's record still shows the latter when the members have restarted.
//
// Once the authorities under all other roots have expired, every agent counts. One that lacks the root can then verify
// no SVID at all, so a wait would protect nothing.
func (r KeptRoot) HeldBy(agent identity.Agent, p livesvids.Party) bool {
	if !r.kept {
		return false
	}
	if r.since.IsZero() || p.Sequence >= r.sequence {
		return true
	}

	certain := r.since.Add(deadStreamTime)
	return agent.AttestedAt.After(r.since) || p.Seen.After(certain) || agent.SeenAt.After(certain)
}

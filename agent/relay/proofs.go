package relay

import (
	"slices"
	"time"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
)

// clockSkew is how far in the future a usable SVID may begin.
const clockSkew = time.Minute

// proof shows members that this agent holds an SVID. Its stored form has no key.
type proof struct {
	Authority string    `json:"authority"`
	NotBefore time.Time `json:"not_before"`
	NotAfter  time.Time `json:"not_after"`
	Holder    string    `json:"holder"` // whom Signature names
	Leaf      []byte    `json:"leaf"`
	Issuer    []byte    `json:"issuer"`
	Signature []byte    `json:"signature"`

	svid *identity.X509SVID // to sign for another holder; nil after a restart
}

// proofs has the longest-lived SVID of a destination under each authority. Several workloads may share the destination,
// and only a member knows which authorities count.
type proofs []proof

// offer takes an SVID if it proves more than the others, and reports whether it did.
func (ps *proofs) offer(svid *identity.X509SVID, holder string, now time.Time) bool {
	// An SVID from a clock that was ahead would otherwise outlast its replacements.
	early := func(notBefore time.Time) bool { return notBefore.After(now.Add(clockSkew)) }
	if slices.ContainsFunc(*ps, func(p proof) bool {
		return p.Authority == svid.Authority && !p.NotAfter.Before(svid.NotAfter) &&
			(!early(p.NotBefore) || early(svid.NotBefore)) && (p.svid != nil || p.Holder == holder && holder != "")
	}) {
		return false
	}
	*ps = slices.DeleteFunc(*ps, func(p proof) bool { return p.Authority == svid.Authority || !now.Before(p.NotAfter) })
	*ps = append(*ps, proof{Authority: svid.Authority, NotBefore: svid.NotBefore, NotAfter: svid.NotAfter, svid: svid})
	return true
}

// sign makes the proofs name the holder, where the key is at hand.
func (ps proofs) sign(holder string) {
	for i := range ps {
		if p := &ps[i]; p.Holder != holder && p.svid != nil {
			// The agent has verified the SVID. Should signing fail all the same, the member's refusal is logged.
			if w, err := api.NewProof(p.svid, holder); err == nil {
				p.Holder, p.Leaf, p.Issuer, p.Signature = holder, w.Leaf, w.Issuer, w.Signature
			}
		}
	}
}

// toWire returns the newest proofs, as many as fit a message.
func (ps proofs) toWire() (out []*nodev1.Proof) {
	for _, p := range ps[max(0, len(ps)-api.MaxProofs):] {
		out = append(out, &nodev1.Proof{Leaf: p.Leaf, Issuer: p.Issuer, Signature: p.Signature})
	}
	return out
}

// until returns when the last of the SVIDs ends.
func (ps proofs) until() (t time.Time) {
	for _, p := range ps {
		t = times.Later(t, p.NotAfter)
	}
	return t
}

func (r *Relay) holderName() string { return r.holder.Load().(string) }

// Package rootban decides what a taint means for the root above the tainted authority.
//
// A taint either hurries a rotation or answers a theft (identity.Authority.Hurried). Both reject the authority itself,
// but only a theft counts against a company's root. A company's CA reports no theft, so the cluster bans a root that it
// leaves while a stolen authority below that root is unexpired. Either the root was stolen too, or its return would
// make the stolen authority valid again.
//
// A ban names a key. The cluster has therefore not left a root whose key is still in its chain, as after the company
// has extended or cross-signed that root. A ban that exists already does not yield to such a chain.
package rootban

import (
	"crypto/x509"
	"slices"
	"time"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/calls/state"
)

// View holds what one member knows at one moment.
type View struct {
	Now         time.Time
	Authorities []identity.Authority
	Stored      []identity.LeftRoot
	Upstream    identity.Foreign
	// Emergency is the ID of the authority that a running emergency rotation replaces. Its taint may still be to come.
	Emergency string
	// RevokedAbove holds the keys that the upstream cluster has revoked. It is nil if there is no such cluster, or if
	// this member cannot know them.
	RevokedAbove *distrust.List
}

// Read returns the current view. own is this member's list of compromised keys.
func Read(st state.Reader, own *distrust.List, now time.Time) *View {
	v := &View{Now: now}
	for _, r := range st.Rotations() {
		if r.Kind == identity.AuthorityX509 && r.Compromised && !r.Ended() {
			v.Emergency = r.Old
		}
	}
	v.Authorities, v.Stored = st.Authorities(), st.LeftRoots()

	foreign := st.Foreign()
	for _, f := range foreign {
		if f.Source == identity.SourceUpstream {
			v.Upstream = f
		}
	}

	if rollout.HasUpstreamCluster(foreign, v.Authorities) {
		v.RevokedAbove = new(distrust.List)
		v.RevokedAbove.Add(own.Hashes()...)
		v.RevokedAbove.Add(v.Upstream.RevokedKeys...)
	}
	return v
}

// Pin returns the CA pin of a certificate, or nothing if the certificate cannot be parsed.
func Pin(der []byte) string {
	c, err := x509.ParseCertificate(der)
	if err != nil {
		return ""
	}
	return node.Pin(c.RawSubjectPublicKeyInfo)
}

// Above returns the root and the intermediates above an authority, or nothing if it has no upstream.
func Above(a *identity.Authority) [][]byte {
	if len(a.Roots) == 0 {
		return nil
	}
	return append([][]byte{a.Roots[0]}, a.Chain...)
}

// active returns the X.509 authority that signs, or an empty one.
func (v *View) active() *identity.Authority {
	for _, a := range v.Authorities {
		if a.Kind == identity.AuthorityX509 && a.State == identity.AuthorityActive {
			return &a
		}
	}
	return new(identity.Authority)
}

// expiryMargin covers the difference between two clusters' clocks. An upstream cluster stops listing a routine key when
// that key expires, which must not look like a theft.
const expiryMargin = time.Minute

// stolen reports whether an unexpired authority counts against its root. Below an upstream cluster, only a theft in
// that cluster does, because that cluster chooses the roots and may bring one back.
func (v *View) stolen(a *identity.Authority) bool {
	if len(a.Roots) == 0 || !v.Now.Before(a.NotAfter) {
		return false
	}
	tainted := !a.TaintedAt.IsZero()
	var routine distrust.List
	routine.Add(v.Upstream.RoutineKeys...)

	if v.RevokedAbove == nil {
		// A downstream cluster treats every revoked key above it as an emergency. Those taints must not turn into
		// thefts when it moves to another upstream.
		followedRoutine := len(routine.Roots(Above(a))) < len(Above(a))
		return !followedRoutine && ((tainted && !a.Hurried) || a.ID == v.Emergency)
	}
	return tainted && a.NotAfter.Sub(v.Now) > expiryMargin && v.anyRevokedAbove(routine.Roots(a.Chain))
}

// anyRevokedAbove also knows the keys that a former upstream cluster has revoked.
func (v *View) anyRevokedAbove(certs [][]byte) bool {
	revoked := v.RevokedAbove
	if revoked == nil {
		revoked = new(distrust.List)
		revoked.Add(v.Upstream.RevokedKeys...)
	}
	return len(revoked.Roots(certs)) < len(certs)
}

// allowed reports whether an admin has allowed an authority's root since the authority last changed.
func (v *View) allowed(a *identity.Authority) bool {
	return slices.ContainsFunc(v.Stored, func(r identity.LeftRoot) bool {
		return r.Allowed && r.Revision >= a.Revision && r.Pin == Pin(a.Anchor())
	})
}

// Banned returns the sorted pins of the banned keys. The authorities show a ban from its first moment, and at any
// feature level. Their records expire long before a root does, so the leader also stores each ban.
func (v *View) Banned() (pins []string) {
	for _, r := range v.Stored {
		if !r.Allowed {
			pins = append(pins, r.Pin)
		}
	}

	inUse := slices.Concat(v.Upstream.X509, Above(v.active()))
	for _, a := range v.Authorities {
		if v.stolen(&a) && !rootcert.KeyIn(a.Anchor(), inUse...) && !v.allowed(&a) {
			pins = append(pins, Pin(a.Anchor()))
		}
	}

	slices.Sort(pins)
	return slices.Compact(pins)
}

// Leaving returns the pin of a withdrawn root that an emergency rotation is about to leave, if there is one. That root
// must not come back as a root. It is not banned yet, because the next chain may turn out to contain its key.
func (v *View) Leaving() []string {
	active := v.active()
	if !v.stolen(active) || len(v.Upstream.X509) == 0 || rootcert.KeyIn(active.Anchor(), v.Upstream.X509...) {
		return nil
	}
	return []string{Pin(active.Anchor())}
}

// StillTrusted returns the stolen authorities whose root's key is an intermediate in the chain of next.
func (v *View) StillTrusted(next *identity.Authority) (stolen []identity.Authority) {
	for _, a := range v.Authorities {
		if v.stolen(&a) && rootcert.KeyIn(a.Anchor(), next.Chain...) && !v.allowed(&a) {
			stolen = append(stolen, a)
		}
	}
	return stolen
}

// ForProxies returns the roots whose keys proxies must reject. An attacker who has such a root needs none of our
// authorities. trusted holds the bundle's roots.
//
// Proxies never forget these keys, and close every connection below them. So they get a banned root only once its SVIDs
// have been replaced, and not at all if the cluster left it by an ordinary rotation, which must cut no connection.
func (v *View) ForProxies(trusted [][]byte) (roots [][]byte) {
	banned := v.Banned()
	for _, a := range v.Authorities {
		if len(a.Roots) == 0 || rootcert.KeyIn(a.Anchor(), trusted...) {
			continue
		}
		leftByTaint := distrust.Compromised(a) && v.signedLast(&a) && !v.drains(a.Anchor())
		if v.anyRevokedAbove(a.Roots[:1]) || (leftByTaint && slices.Contains(banned, Pin(a.Anchor()))) {
			roots = append(roots, a.Anchor())
		}
	}
	return roots
}

// signedLast reports whether no authority below the same root was retired later.
func (v *View) signedLast(a *identity.Authority) bool {
	return !slices.ContainsFunc(v.Authorities, func(b identity.Authority) bool {
		return b.RetiredAt.After(a.RetiredAt) && rootcert.KeyIn(b.Anchor(), a.Anchor())
	})
}

// drains reports whether the cluster has stopped signing below a cross-signed root, but still trusts such SVIDs.
func (v *View) drains(root []byte) bool {
	needs := func(a identity.Authority) bool { return a.State.Vouched() && rootcert.KeyIn(root, a.Chain...) }
	return !needs(*v.active()) && slices.ContainsFunc(v.Authorities, needs)
}

// RoutineKeys returns the hashes of the keys that were tainted or revoked without a theft, for downstream clusters. It
// leaves out the revoked keys below a banned root, so that a cluster which missed the theft bans that root too.
func (v *View) RoutineKeys() [][]byte {
	var keys distrust.List
	keys.Add(v.Upstream.RoutineKeys...)

	banned := v.Banned()
	for _, a := range v.Authorities {
		routine := a.Hurried
		if a.State == identity.AuthorityRevoked {
			routine = (a.Hurried || a.TaintedAt.IsZero()) && !slices.Contains(banned, Pin(a.Anchor()))
		}
		if routine && a.Kind == identity.AuthorityX509 {
			keys.Add(distrust.Hash(a.PublicKey))
		}
	}
	return keys.Hashes()
}

package authority

import (
	"cmp"
	"crypto/x509"
	"encoding/hex"
	"slices"
	"time"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// upstreamView says what the upstream's last bundle means for this cluster's authorities.
type upstreamView struct {
	above   identity.Above // zero: none has arrived, or this member is not the leader
	lost    []string       // see belowLostRoots
	revoked *distrust.List
}

func (s *Service) upstreamView() upstreamView {
	s.upstream.mu.Lock()
	defer s.upstream.mu.Unlock()
	return upstreamView{*cmp.Or(s.upstream.bundle, new(identity.Above)), s.upstream.lost, s.cfg.Compromised}
}

// lacksRoot compares certificates and not keys, so that an extended root causes a renewal.
func (v upstreamView) lacksRoot(a *identity.Authority) bool {
	return len(v.above.X509) > 0 && !contains(v.above.X509, a.Anchor())
}

// signerOf returns the ID of the upstream's authority that signed a.
func signerOf(a *identity.Authority) string {
	cert, err := x509.ParseCertificate(a.Cert)
	if err != nil {
		return ""
	}
	return hex.EncodeToString(cert.AuthorityKeyId)
}

// signerEnds reports whether the upstream cluster no longer signs with the authority that signed a.
func (v upstreamView) signerEnds(a *identity.Authority) bool {
	signer := signerOf(a)
	return slices.ContainsFunc(v.above.Ending, func(e identity.Ending) bool { return e.ID == signer })
}

// revokedUseDeadline is the time for renewing SVIDs that the upstream cluster's workloads already refuse.
const revokedUseDeadline = 10 * time.Second

// taintAbove is a tainted key in an authority's chain.
type taintAbove struct {
	id      string // empty: there is none
	revoked bool
	hurried bool // the key is neither stolen nor revoked, so this is no emergency
}

func (t taintAbove) emergency() bool { return t.id != "" && !t.hurried }

func (t taintAbove) reason() string { return followReason + t.id + ", is tainted" }

func (t taintAbove) useDeadline() time.Duration {
	if t.revoked {
		return revokedUseDeadline
	}
	return urgentUseDeadline
}

// taintAbove searches an authority's whole chain.
func (v upstreamView) taintAbove(a *identity.Authority) (found taintAbove) {
	if len(a.Roots) == 0 || !a.State.Vouched() {
		return found
	}
	for _, der := range append([][]byte{a.Roots[0]}, a.Chain...) {
		c, err := x509.ParseCertificate(der)
		if err != nil { // the store accepts none
			continue
		}
		id := hex.EncodeToString(c.SubjectKeyId)
		if v.revoked.HasCertificate(c) {
			return taintAbove{id: id, revoked: true}
		}
		tainted := slices.ContainsFunc(v.above.Ending, func(e identity.Ending) bool { return e.Tainted && e.ID == id })
		if tainted && (found.id == "" || found.hurried) {
			found = taintAbove{id: id, hurried: contains(v.above.RoutineKeys, distrust.Hash(c.RawSubjectPublicKeyInfo))}
		}
	}
	return found
}

// examineTaintsAbove reports the authorities that keep a revoked key of the upstream trusted.
func (s *Service) examineTaintsAbove(x *checks.Report) {
	for _, a := range s.cfg.State.Authorities() {
		if above := s.upstreamView().taintAbove(&a); above.revoked {
			x.Put(finding.Finding{
				Severity: checks.Error,
				Subject:  place.Authority(identity.AuthorityX509, a.ID),
				Problem: "this cluster still trusts this authority, although the upstream cluster has revoked " +
					"authority " + above.id + " in its certificate chain",
				Remedy: "make sure that the leader can reach the upstream cluster. The leader then replaces the " +
					"authority within a minute",
				Command: "countersign bundle status",
			})
		}
	}
}

// upstreamParty returns the upstream cluster as a party that must trust a JWT authority of this cluster. Its bundle
// shows which of our keys it trusts. Only the leader receives that bundle, and the state's copy omits our own keys.
func (s *Service) upstreamParty(authority string) []livesvids.Party {
	bundle, connected := s.upstream.lastBundle()
	_, isJWT := s.findAuthority(identity.AuthorityJWT, authority, "")
	if !isJWT || authority == "" || bundle == nil {
		return nil
	}

	// Read the sequence before the authorities, so that it may be too low but never too high.
	p := livesvids.Party{ID: rollout.UpstreamParty, Connected: connected, Sequence: s.cfg.State.Bundle().Sequence}
	for _, a := range s.cfg.State.Authorities() {
		if a.Kind != identity.AuthorityJWT || !s.cfg.Now().Before(a.NotAfter) {
			continue
		}
		has := slices.ContainsFunc(bundle.JWT, func(k identity.JWTKey) bool { return k.ID == a.ID })
		needed := a.State == identity.AuthorityActive || a.State == identity.AuthorityPrepared
		if (needed && !has) || (has && a.State == identity.AuthorityRevoked) {
			p.Sequence = 0
		}
	}

	if at := s.upstream.publishedAt(authority); !at.IsZero() && bundle.JWTPublishAhead > 0 {
		p.Until = at.Add(bundle.JWTPublishAhead)
	}
	return []livesvids.Party{p}
}

// knownEarlier reports whether a key of the upstream's bundle is not news, because the state has it or because this is
// the first contact. The state's copy omits our own keys, so a new leader begins the wait for those again.
func (s *Service) knownEarlier(id string) bool {
	stored := s.upstreamBundle().JWT
	return len(stored) == 0 || slices.ContainsFunc(stored, func(k identity.JWTKey) bool { return k.ID == id })
}

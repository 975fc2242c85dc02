package agent

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/identity"
)

// restore takes over the state directory of an earlier process. It runs before anything else.
func (a *Agent) restore(now time.Time) {
	r := a.store.Restore(now, a.acceptSaved)
	if r.Bundles != nil {
		a.bundles.Store(r.Bundles)
		if !a.memory.newServers {
			a.setMembers(r.Members)
		}
		if a.own.Store(r.Own); r.Own != nil {
			a.issuedVia = r.Own.ID
		}
	}
	a.relay.Restore(r.Bundles != nil) // the saved rules count only with the saved bundle
	a.cache.ReplaceRevoked(a.revoked(), now)
}

// acceptSaved rejects saved bundles that do not belong to the configured cluster.
func (a *Agent) acceptSaved(t *trust.Bundles, anchor string) error {
	if anchor != a.anchor() && !a.vouched(t) {
		return fmt.Errorf("%w: the configured CA pin or bundle has changed and does not match the saved state, so "+
			"the agent discards that state", identity.ErrInvalid)
	}
	if !a.cfg.TrustDomain.IsZero() && t.Domain != a.cfg.TrustDomain {
		return fmt.Errorf("%w: the saved state is for trust domain %q, but the agent is configured for %q",
			identity.ErrInvalid, t.Domain, a.cfg.TrustDomain)
	}
	return nil
}

// anchor identifies the configured trust anchors. While they stay the same, the newest bundle overrides them, because
// their authority may have been rotated out long ago.
func (a *Agent) anchor() string {
	ders := a.published()
	if a.cfg.Bundle != nil {
		ders = append(ders, a.cfg.Bundle.X509...)
	} else if a.cfg.Roots == nil {
		return a.cfg.Pin
	}
	h := sha256.New()
	for _, der := range ders {
		fmt.Fprintf(h, "%d:%s", len(der), der)
	}
	return a.cfg.Pin + " " + hex.EncodeToString(h.Sum(nil))
}

// published returns the authorities that Roots reads now. If that fails it returns nil, which vouches for nothing.
func (a *Agent) published() [][]byte {
	if a.cfg.Roots == nil {
		return nil
	}
	ders, err := a.cfg.Roots()
	if err != nil {
		return nil
	}
	return slices.Clone(ders)
}

// vouched reports whether the configured trust anchors vouch for a bundle.
func (a *Agent) vouched(t *trust.Bundles) bool {
	if a.cfg.Bundle != nil && trust.SharesAuthority(a.cfg.Bundle, t.Own) {
		return true
	}
	if trust.SharesAuthority(&identity.Bundle{X509: a.published()}, t.Own) {
		return true
	}
	certs, err := trust.ParseChain(t.Own.X509)
	if err != nil || a.cfg.Pin == "" {
		return false
	}
	_, err = trust.PinnedRoots(certs, a.cfg.Pin, a.clock.Now())
	return err == nil
}

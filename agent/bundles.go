package agent

import (
	"bytes"
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/batching"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
)

// setTrust installs t, and notifies every stream unless only sequences have changed. The caller holds trustMu.
func (a *Agent) setTrust(t *trust.Bundles) {
	old := a.bundles.Load()
	if old == t {
		return
	}
	if old != nil && !trust.SharesAuthority(old.Own, t.Own) { // the cluster was made anew
		a.beginHistory(0)
		a.store.ForgetPosition()
		a.relay.BeginHistory()
	}
	a.link.ExpectTaint(old, t)
	a.bundles.Store(t)
	a.keyFile.Changed()
	a.memory.changed.Notify()
	a.store.TrustChanged()
	if old == nil || !trust.SameContent(old, t) {
		a.cache.BundlesChanged()
	}
	a.replaceDistrusted(t, turnPatience)
}

// turnPatience times the period in a tainted bundle is how long an agent waits for its turn at most. So the end of an
// emergency does not depend on a member's line, which other agents can lengthen.
const turnPatience = 4

// takeTurn replaces at once what is under a tainted authority, because the member has room for it.
func (a *Agent) takeTurn() {
	a.trustMu.Lock()
	defer a.trustMu.Unlock()
	a.replaceDistrusted(a.bundles.Load(), 0)
}

// ReplaceDistrusted replaces everything that the bundle no longer trusts: workloads' SVIDs, the agent's own SVID, and
// cached JWT-SVIDs. For stretch see cache.Cache.ReplaceDistrusted.
func (a *Agent) replaceDistrusted(t *trust.Bundles, stretch int) {
	now := a.clock.Now()
	a.cache.ReplaceDistrusted(t, now, stretch)
	for id, e := range t.Ending {
		if _, jwt := t.Own.JWT[id]; jwt && e.Tainted {
			a.jwts.Purge() // the cheapest way to hand out none of its tokens
		}
	}
	o := a.own.Load()
	if o == nil {
		return
	}
	g := t.RecheckAt(now, &a.compromised)
	if up, within := g.AnyDistrusted([]identity.X509SVID{
		{Chain: o.Chain, Authority: o.Authority, NotBefore: o.TLS.Leaf.NotBefore, NotAfter: o.NotAfter},
	}); up {
		a.renewOwnBy(o, now.Add(batching.Spread(within*time.Duration(stretch))))
	}
}

// applyBundles applies pushed bundles. It reports whether the push is older than the current bundle, in which case it
// also ignores the federated bundles.
func (a *Agent) applyBundles(m *nodev1.State_Bundles) (stale bool, err error) {
	revokedBefore := a.compromised.Hashes()
	b, err := a.ownBundle(m.Own)
	if err != nil {
		return false, err
	}
	others := make([]*identity.Bundle, len(m.Federated))
	for i, f := range m.Federated {
		if others[i], err = api.BundleFromWire(f); err != nil {
			return false, err
		}
	}
	a.trustMu.Lock()
	defer a.trustMu.Unlock()
	old := a.bundles.Load()
	if a.cfg.Pod != nil && old != nil && a.recontact.Load() && !trust.SharesAuthority(old.Own, b) {
		old = nil // another root, vouched for by what is configured: the cluster was made anew
	}
	switch {
	case old == nil: // of a pod, at first contact
	case b.Sequence < old.Own.Sequence:
		others = old.Federated()
	default:
		others = append(others, a.unmentionedBundles(old, others, m.FederatesWith)...)
	}
	t, err := trust.NewBundles(old, a.cfgDomain(old), b, others)
	if err != nil {
		return false, err
	}
	a.setTrust(t)
	// An agent that missed a whole rotation below an upstream gets the same bundle again, with one more revoked key.
	if t == old && !slices.EqualFunc(revokedBefore, a.compromised.Hashes(), bytes.Equal) {
		a.replaceDistrusted(t, turnPatience)
	}
	return b.Sequence < t.Own.Sequence, nil
}

func (a *Agent) cfgDomain(t *trust.Bundles) spiffeid.TrustDomain {
	if t != nil {
		return t.Domain
	}
	return a.cfg.TrustDomain
}

// unmentionedBundles returns the held federated bundles that workloads need and that a push does not mention. On a new
// stream, the member does not know the workloads yet. A bundle that the member reports as absent is not returned.
func (a *Agent) unmentionedBundles(old *trust.Bundles, pushed []*identity.Bundle,
	spokenOf []string) (kept []*identity.Bundle) {
	var needed map[spiffeid.TrustDomain]bool
	for _, b := range old.Federated() {
		if slices.Contains(spokenOf, b.TrustDomain.Name()) ||
			slices.ContainsFunc(pushed, func(p *identity.Bundle) bool { return p.TrustDomain == b.TrustDomain }) {
			continue
		}
		if needed == nil {
			needed = a.cache.FederatesWith()
		}
		if needed[b.TrustDomain] {
			kept = append(kept, b)
		}
	}
	return kept
}

// addFederated adds the bundles that came with SVIDs, ahead of the Sync stream. Bundles that the agent already holds
// stay unchanged, because the stream has delivered or will deliver a newer version.
func (a *Agent) addFederated(more []*workloadv1.Bundle) error {
	if len(more) == 0 {
		return nil
	}
	a.trustMu.Lock()
	defer a.trustMu.Unlock()
	old := a.bundles.Load()
	all := old.Federated()
	for _, w := range more {
		b, err := api.BundleFromWire(w)
		if err != nil {
			return fmt.Errorf("%w: %w", fault.ErrBadResponse, err)
		}
		if old.All[b.TrustDomain] == nil {
			all = append(all, b)
		}
	}
	t, err := trust.NewBundles(old, old.Domain, old.Own, all)
	if err != nil {
		return fmt.Errorf("%w: %w", fault.ErrBadResponse, err)
	}
	a.setTrust(t)
	return nil
}

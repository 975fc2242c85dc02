package rollout

import (
	"bytes"
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/authority/livesvids"
)

// Replacement is the change from one authority to the next, at any stage from a dry run to after the revocation.
type Replacement struct {
	Old, New *identity.Authority // New is nil until it is prepared
	Tainted  bool                // Old is or will be tainted, and then vouches for nothing
	// Compromised says that New signs without waiting for anybody.
	Compromised bool
	// Wait is the longest time for which New is published before it signs.
	Wait time.Duration
	// Sequence is that of a bundle with the change: with New, and after the revocation without Old.
	Sequence uint64
	// RootStays says that Old is below an upstream's root which stays trusted after Old is revoked.
	RootStays bool
	// RootWithdrawn says that the upstream no longer publishes that root.
	RootWithdrawn bool
	// RootKeeper is another authority below that root, which keeps even a withdrawn root in the bundle; nil: none does.
	RootKeeper *identity.Authority
	// NewParent says that the upstream signed the active authority with another key than it signed Old with.
	NewParent bool
	// CrossSigned says that members present cross-certificates from earlier roots to the root of New.
	CrossSigned bool
	// Now is the time of the report.
	Now time.Time
}

// keepsRoot reports whether both authorities are below the same root of an upstream.
func (r *Replacement) keepsRoot() bool {
	return len(r.Old.Roots) > 0 && (r.New == nil || rootcert.In(r.Old.Anchor(), r.New.Anchor()))
}

// LeaveCrossSigner is the remedy for a stolen authority whose root's key is an intermediate of the current chain.
const LeaveCrossSigner = "move to a root that has not cross-signed the old root " +
	"(docs/fix/stolen-authority.md#replace-a-stolen-root)"

// FollowToPostQuantum is the remedy for a downstream cluster that has not changed to ML-DSA.
func FollowToPostQuantum(kind identity.AuthorityKind) string {
	return "in the downstream cluster, which needs release 0.12.0 or later, begin with: `countersign bundle rotate " +
		"--kind " + string(kind) + " --algorithm ml-dsa-65 --dry-run`"
}

// rootRemedy says how to take the root of a stolen authority out of the bundle.
func (r *Replacement) rootRemedy() string {
	switch {
	case r.RootKeeper != nil && rootcert.KeyIn(r.Old.Anchor(), r.RootKeeper.Chain...):
		return LeaveCrossSigner
	case !r.RootWithdrawn || r.RootKeeper == nil:
		return "replace the upstream's root, and remove the old one from the upstream's roots " +
			"(docs/fix/stolen-authority.md)"
	case r.RootKeeper.State == identity.AuthorityActive:
		return "switch to the upstream's new root: `countersign authority taint --now`"
	}
	return "revoke the authority that keeps the old root in the bundle: `countersign authority taint --now " +
		r.RootKeeper.ID + "`"
}

// changesCertificate reports whether holders need another root certificate, which may only extend the one they have.
func (r *Replacement) changesCertificate() bool {
	return r.New != nil && !bytes.Equal(r.Old.Anchor(), r.New.Anchor())
}

// Reporting judges the other clusters and the agents, by a census of the old authority.
func (l *List) Reporting(r *Replacement, parties map[string]livesvids.Party, now time.Time) (all []Status) {
	if h, ok := l.Upstream(); ok {
		above := r.judgeUpstream(h, parties[UpstreamParty])
		above.FollowUp = true
		all = append(all, above)
	}
	sites, _ := l.Downstreams(now)
	for _, id := range sites {
		s := r.judgeDownstream(id, parties[id])
		e, ok := l.Entries.Downstream(id)
		if ok && s.Stranded && parties[id].SVIDs == 0 && r.endedBefore(e.CreatedAt) {
			s = Status{Holder: s.Holder, State: CannotKnow, Why: addedLater}
		}
		all = append(all, s)
	}
	agents := l.Agents()
	superseded := node.Superseded(agents)
	for _, a := range agents {
		s := r.judgeParty(Holder{Kind: Agent, Name: a.ID}, parties[a.ID])
		if s.Stranded && r.endedBefore(a.AttestedAt) { // it got the bundle then
			s = Status{Holder: s.Holder, State: HasIt}
		}
		if s.Stranded && superseded[a.ID] { // there is probably nothing to reconnect
			s = Status{
				Holder: s.Holder, State: CannotKnow,
				Why: "not connected, and superseded by a later agent whose certificate has the same common name",
			}
		}
		all = append(all, s)
	}
	return all
}

// deadStreamTime is how long a member may take a party for connected after it was cut off.
const deadStreamTime = time.Minute

func (r *Replacement) judgeParty(h Holder, p livesvids.Party) Status {
	// If the root stays, so does the bundle's sequence. Only a party that was connected since knows of the revocation.
	toldSince := p.Connected || (!r.Old.RevokedAt.IsZero() && p.Seen.After(r.Old.RevokedAt.Add(deadStreamTime)))
	missedTaint := r.Tainted && r.RootStays && !toldSince
	hasBundle := r.New != nil && p.Sequence >= max(1, r.Sequence)
	switch {
	case hasBundle && !missedTaint:
		return Status{Holder: h, State: HasIt}
	case p.Connected:
		return Status{Holder: h, State: NotYet, Why: "connected, and will get the new bundle automatically"}
	}
	s := Status{Holder: h, State: NotYet, Why: "not connected", Todo: "reconnect the " + string(h.Kind), Stranded: true}
	s.FollowUp = hasBundle
	between := r.New != nil && p.Sequence > r.New.Sequence // the sequence of the revocation is not on record
	if p.Seen.IsZero() || between {
		s.State, s.Why = CannotKnow, "not connected, and no member knows which bundle it has"
	}
	if r.Tainted && r.Old.Kind == identity.AuthorityX509 {
		who := "it"
		if h.Kind == Downstream {
			who = "the agents that run beside its members"
		}
		s.Todo += ". If it then rejects the members' certificates, give " + who + " a new join token, or the CA pin " +
			"from: `countersign bundle show`"
	}
	return s
}

// judgeDownstream also requires that the cluster has left the old authority, because it trusts its own root. It has
// a taint only once its proxies reject the old authority, which they do when that authority's root leaves the bundle.
func (r *Replacement) judgeDownstream(id string, p livesvids.Party) Status {
	s := r.judgeParty(Holder{Kind: Downstream, Name: id}, p)
	switch {
	case p.SVIDs > 0 && r.Old.State == identity.AuthorityRevoked:
		s.State, s.Stranded = NotYet, true
		if p.Connected || s.Todo == "" {
			s.Why = "the downstream cluster still trusts the old authority"
			s.Todo = "if this lasts for a minute, run this in the downstream cluster: `countersign authority taint " +
				"--now --use-deadline 10s`"
		}
	case r.Tainted && r.RootStays:
		s.State, s.Stranded, s.KeepsRoot = NotYet, true, true
		s.Why = "the root stays trusted, so that cluster's proxies accept the old authority's certificates until " +
			r.Old.NotAfter.UTC().Format(time.RFC3339)
		replaceRoot := "the key is stolen, " + r.rootRemedy()
		if s.Todo == "" {
			s.Todo, s.FollowUp = "if "+replaceRoot, true
		} else {
			s.Todo += ". If " + replaceRoot
		}
	case p.Connected && !p.PostQuantum && r.New != nil && r.New.Algorithm().PostQuantum():
		s.State, s.Why, s.Todo = NotYet, "connected, but it has not changed to ML-DSA", FollowToPostQuantum(r.New.Kind)
	case r.Tainted && s.State == HasIt && r.Old.State != identity.AuthorityRevoked:
		s.State, s.Why = NotYet, "it has the new bundle, but accepts the old authority until that is revoked"
	case p.Connected && s.State == NotYet && r.New != nil:
		s.Why, s.Todo = "connected, but some of its own clients do not have the new bundle yet",
			"in the downstream cluster, run: `countersign check`"
	}
	return s
}

// Silent judges the holders that never report.
func (l *List) Silent(r *Replacement) (all []Status) {
	for _, h := range l.Outside(r.Old.Kind) {
		all = append(all, l.judgeSilent(r, h))
	}
	if r.Old.Kind != identity.AuthorityX509 {
		return all
	}
	all = append(all, l.judgeCopies(r)...)
	if !r.Compromised {
		all = append(all, l.ChainLimits(r.Old, r.Now)...)
	}
	if l.Kubelets != "" && r.Tainted && !r.keepsRoot() {
		all = append(all, Status{
			Holder: Holder{Kind: Pods, Name: l.Kubelets}, State: CannotKnow,
			Why: "the kubelet does not renew certificates early, and peers reject the old ones once the old " +
				"authority is revoked",
			Todo: "once the new authority signs, restart the pods that have a podCertificate volume",
		})
	}
	if r.Compromised && l.KeyInToken {
		all = append(all, Status{
			Holder: Holder{Kind: HSM, Name: "of each member"}, State: CannotKnow,
			Why: "a member that cannot use the new key stops issuing as soon as that key signs",
			Todo: "if the members have separate PKCS#11 tokens, copy the new key from the leader's token to the " +
				"others. A member may need a restart to find the copy. To see which members lack the key, run: " +
				"`countersign check`",
		})
	}
	return all
}

// pinRotations is how many ordinary rotations a pin survives. Members present the keys of that many earlier roots.
const pinRotations = 3

// crossOverhead is what a cross-certificate has beyond a root: the authority key identifier.
const crossOverhead = 33

// EndingPin describes the pin that works while a signs, and no longer under its successor.
func EndingPin(a *identity.Authority) (_ Status, ends bool) {
	var pins []string // newest first
	kept := 0         // how many of them the successor can present, if it has a's algorithm
	size := len(a.Cert) + crossOverhead
	for _, der := range a.Vouched {
		if c, err := x509.ParseCertificate(der); err == nil { // the store has checked them
			pins = slices.Compact(append(pins, node.Pin(c.RawSubjectPublicKeyInfo)))
		}
		size += len(der)
		if size <= identity.MaxVouchedBytes {
			kept = min(len(pins), pinRotations)
		}
	}
	if len(pins) == kept {
		return Status{}, false
	}
	lasts := "a CA pin only works for three rotations, so new agents with this pin"
	if kept < pinRotations {
		lasts = "with ML-DSA a CA pin only works for two rotations, so new agents with this or an earlier pin"
	}
	return Status{
		Holder: Holder{Kind: OldPin, Name: pins[kept]}, State: CannotKnow,
		Why: lasts + " will reject the members once the new root is active",
		Todo: "wherever ca_pin still has this value, for example in a machine image, replace it with the CA pin " +
			"from: `countersign bundle show`",
	}, true
}

func (l *List) judgeSilent(r *Replacement, h Holder) Status {
	s := Status{Holder: h, State: CannotKnow}
	onlyWeb := l.Endpoints[identity.ProfileSPIFFE] == ""
	switch {
	case r.keepsRoot() && r.Tainted && r.RootWithdrawn && !r.RootStays:
		s.Why = "it accepts the old authority until it has a bundle without that authority's root"
		s.Todo = "where the root was copied by hand, replace it"
	case r.keepsRoot() && r.Tainted:
		s.State, s.Todo = NotYet, "if the key is stolen, "+r.rootRemedy()
		s.Why = "the root does not change, so the old authority's certificates are accepted there until " +
			r.Old.NotAfter.UTC().Format(time.RFC3339)
	case r.keepsRoot() && (h.Kind == Pin || !r.changesCertificate()): // a CA pin names only the key
		s.State, s.Why = HasIt, "the root does not change"
	case h.Kind == Pin:
		return l.judgePin(r, h)
	case r.endedBefore(h.since):
		s.Why = addedLater
		return s
	case h.Kind == Partner && len(l.Endpoints) == 0:
		s.Why, s.Stranded = "this member serves no bundle endpoint", true
		s.Todo = "once the new authority exists, and again after the old one is revoked, send that trust domain's " +
			"admin the output of: `countersign bundle show --format spiffe`"
	case r.Old.Kind == identity.AuthorityJWT, h.Kind == Partner && onlyWeb: // it does not need the old key to fetch
		s.Why = fmt.Sprintf("expected to fetch the new keys within %v", h.FetchTime)
		s.Todo = "where the keys were copied by hand or are cached for longer, refresh them"
	case r.Tainted && r.Wait < h.FetchTime && !happenedBefore(r.Old.TaintedAt, h.since):
		s.Why = "it may keep trusting the tainted root, reject new SVIDs, and be unable to fetch the new root"
		s.Todo, s.Stranded = "once the new authority signs, "+l.cure(h), true
		if h.unlisted && l.endpointSeemsNewer(r.Old) {
			s.Presumed = true
			s.Why = "if there was such a reader before " + r.Old.TaintedAt.UTC().Format(time.RFC3339) + ", " + s.Why
			s.Todo = "only if there was, " + l.cure(h)
		}
	default:
		s.Why = fmt.Sprintf("expected to fetch the new root within %v", h.FetchTime)
		s.Todo = "only if fetching fails, " + l.cure(h)
	}
	if h.Kind == Partner && r.Tainted && r.Old.Kind == identity.AuthorityX509 && !r.keepsRoot() {
		s.Todo += ". They must also restart their proxies and servers, because connections opened under the old root " +
			"stay open"
	}
	if r.Tainted && r.RootStays && !r.keepsRoot() {
		s.Why += ". The old root is still trusted too, so the old authority's certificates are accepted there"
		s.Todo += ". If the key is stolen, " + r.rootRemedy()
	}
	return s
}

// endpointSeemsNewer reports whether the bundle endpoint may have been opened after an authority's taint. Nothing
// records that, but it takes a restart. After a theft a restart is not enough, because the recovery restarts members
// too. The cluster must then also have begun to federate since the taint.
func (l *List) endpointSeemsNewer(old *identity.Authority) bool {
	if l.StartedAt == nil || !happenedBefore(old.TaintedAt, l.StartedAt()) {
		return false
	}

	partners := l.Records.Federations()
	earlier := func(f identity.Federation) bool { return !happenedBefore(old.TaintedAt, f.CreatedAt) }
	return !slices.ContainsFunc(partners, earlier) && (old.Hurried || len(partners) > 0)
}

const addedLater = "it was added after the old authority was revoked"

// endedBefore reports whether the bundle had stopped verifying the old authority's certificates before t.
func (r *Replacement) endedBefore(t time.Time) bool {
	return !r.RootStays && happenedBefore(r.Old.RevokedAt, t)
}

// happenedBefore reports whether an event has happened, and did so before t.
func happenedBefore(event, t time.Time) bool { return !event.IsZero() && event.Before(t) }

// cure says how a partner or an ACME host gets the new root without relying on the old one.
func (l *List) cure(h Holder) string {
	if h.Kind == ACME {
		return "replace /etc/countersign/roots.pem on the account's hosts and reload their servers. To get the new " +
			"content, run: `countersign bundle show --format pem`"
	}
	return "create a new invite: `countersign federation invite`. Send it over a trusted channel to that trust " +
		"domain's admins, who pass it to: `countersign federation update " + l.TrustDomain + " --invite -`"
}

func (l *List) judgePin(r *Replacement, h Holder) Status {
	s := Status{Holder: h, State: CannotKnow}
	join := "join the cluster again: `countersign kube join " + shellword.Quote(h.Name) + "`"
	if l.CompleteJoins != nil {
		join = l.CompleteJoins(join)
	}

	switch {
	case !r.Old.RetiredAt.IsZero() && h.revision > r.Old.Revision:
		s.Why, s.Todo = "the cluster was registered after the authority changed",
			"if Helm or a GitOps tool installs its agents, update agent.caPin"
	case r.Tainted || (len(r.Old.Roots) > 0 && !r.CrossSigned):
		s.Why = "agents on that cluster's new or rebooted nodes may trust only the old root, and reject the members"
		s.Todo, s.Stranded = "when the rotation is done, "+join, true
	default:
		s.Why, s.Todo = "a CA pin only works for three rotations", "before the fourth rotation, "+join
	}
	return s
}

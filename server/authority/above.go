package authority

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"encoding/hex"
	"math"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/internal/holders"
	"countersign.io/countersign/server/usage"
)

// This file holds a downstream cluster's part in its upstream's rotations. The cluster acknowledges a new bundle once
// all its parties have it, replaces its authority when the signer is retired, and reports when it no longer uses that
// signer.

// parentOf is the ID of the authority above that signed an authority.
func parentOf(a *identity.Authority) string {
	cert, err := x509.ParseCertificate(a.Cert)
	if err != nil {
		return ""
	}
	return hex.EncodeToString(cert.AuthorityKeyId)
}

// below returns this cluster's report to its upstream.
func (u *upstreamLoop) below() identity.Below {
	authorities := u.cfg.State.Authorities()
	b := identity.Below{Acked: u.acked, Keys: keysForUpstream(authorities)}
	for _, a := range authorities {
		if a.State.Vouched() && a.Kind == identity.AuthorityX509 {
			if id := parentOf(&a); id != "" {
				b.Uses = append(b.Uses, id)
			}
		}
	}
	b.Uses = merged(b.Uses, nil)
	return b
}

// keysForUpstream returns the trusted JWT keys. An upstream ends the stream of a cluster that sends more than
// maxDownstreamKeys, so beyond that number the keys that were retired first are left out.
func keysForUpstream(authorities []identity.Authority) (keys []identity.JWTKey) {
	trusted := slices.DeleteFunc(slices.Clone(authorities), func(a identity.Authority) bool {
		return a.Kind != identity.AuthorityJWT || !a.State.Vouched()
	})
	if len(trusted) > maxDownstreamKeys {
		needed := func(a identity.Authority) int64 { // higher: more
			switch a.State {
			case identity.AuthorityActive:
				return math.MaxInt64
			case identity.AuthorityPrepared:
				return math.MaxInt64 - 1
			}
			return a.RetiredAt.Unix()
		}
		slices.SortStableFunc(trusted, func(a, b identity.Authority) int { return cmp.Compare(needed(b), needed(a)) })
		trusted = trusted[:maxDownstreamKeys]
	}
	for _, a := range trusted {
		keys = append(keys, identity.JWTKey{ID: a.ID, PublicKey: a.PublicKey, NotAfter: a.NotAfter})
	}
	return keys
}

// reportUpstream sends the report to the upstream if it has changed.
func (u *upstreamLoop) reportUpstream() {
	b := u.below()
	same := func(a, b identity.JWTKey) bool {
		return a.ID == b.ID && bytes.Equal(a.PublicKey, b.PublicKey) && a.NotAfter.Equal(b.NotAfter)
	}
	if u.keys == nil || len(b.Keys) == 0 ||
		u.sent != nil && u.sent.Acked == b.Acked && slices.Equal(u.sent.Uses, b.Uses) &&
			slices.EqualFunc(u.sent.Keys, b.Keys, same) {
		return
	}
	select { // only the newest report matters
	case <-u.keys:
	default:
	}
	u.keys <- b
	u.sent = &b
}

// upstreamParty returns the upstream cluster's part in the census of a JWT authority. Its bundle shows which of our
// keys it trusts. Only the leader receives that bundle, and the state's copy omits our own keys.
func (s *Service) upstreamParty(authority string) []usage.Party {
	above, connected := s.upstream.lastBundle()
	if _, isJWT := s.findAuthority(identity.AuthorityJWT, authority, ""); !isJWT || authority == "" || above == nil {
		return nil
	}
	// Read the sequence before the authorities, so that it may be too low but never too high.
	p := usage.Party{ID: holders.UpstreamParty, Connected: connected, Sequence: s.cfg.State.Bundle().Sequence}
	for _, a := range s.cfg.State.Authorities() {
		if a.Kind != identity.AuthorityJWT || !s.cfg.Now().Before(a.NotAfter) {
			continue
		}
		has := slices.ContainsFunc(above.JWT, func(k identity.JWTKey) bool { return k.ID == a.ID })
		needed := a.State == identity.AuthorityActive || a.State == identity.AuthorityPrepared
		if (needed && !has) || (has && a.State == identity.AuthorityRevoked) {
			p.Sequence = 0
		}
	}
	if at := s.upstream.publishedAt(authority); !at.IsZero() && above.JWTPublishAhead > 0 {
		p.Until = at.Add(above.JWTPublishAhead)
	}
	return []usage.Party{p}
}

// knownEarlier reports whether a key of the upstream's bundle is not news, because the state has it or because this is
// the first contact. The state's copy omits our own keys, so a new leader begins the wait for those again.
func (s *Service) knownEarlier(id string) bool {
	stored := s.upstreamBundle().JWT
	return len(stored) == 0 || slices.ContainsFunc(stored, func(k identity.JWTKey) bool { return k.ID == id })
}

// acknowledge records when all parties have the upstream's latest bundle. It reports whether any party is still
// missing.
func (u *upstreamLoop) acknowledge(ctx context.Context) (waits bool) {
	if u.awaited <= u.acked {
		return false
	}
	now := u.cfg.Now()
	if u.publishing(now) {
		return true
	}
	g := u.cfg.Gates.sequenceGate(ctx, u.awaitedOwn, now)
	if !g.open() {
		return true
	}
	if g.timed { // the gate relied on the clock to skip some parties
		if _, err := u.cfg.Clock.KnownTime(ctx); err != nil {
			return true
		}
	}
	u.acked = u.awaited
	return false
}

// publishing reports whether this cluster's own partners and ACME hosts still need time to fetch a new root or JWT
// key. They also verify the upstream's workloads.
func (u *upstreamLoop) publishing(now time.Time) bool {
	active, ok := u.findAuthority(identity.AuthorityX509, "", identity.AuthorityActive)
	if !ok {
		return false
	}
	u.noteRoots(active, now)
	needed, _ := u.cfg.Gates.fetchTime(identity.AuthorityX509, true)
	for _, since := range u.since {
		if !since.After(now) && now.Sub(since) < needed {
			return true
		}
	}
	needed, _ = u.cfg.Gates.fetchTime(identity.AuthorityJWT, false)
	return slices.ContainsFunc(u.upstreamBundle().JWT, func(k identity.JWTKey) bool {
		since := u.upstream.publishedAt(k.ID)
		return !since.After(now) && now.Sub(since) < needed
	})
}

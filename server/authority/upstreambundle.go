package authority

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"time"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// This file keeps the state's copy of the upstream's bundle up to date.

// withUsableRoots returns the bundle without the roots that cannot be published, and an error if no root remains.
func (u *upstreamLoop) withUsableRoots(reported *identity.Above) (*identity.Above, error) {
	usable, leftOut := ca.UsableRoots(reported.X509, true) // see withoutPostQuantum
	if leftOut == nil || len(usable) == 0 {
		return reported, leftOut
	}
	u.cfg.Log.Warn("one of the upstream CA's roots is left out of the trust bundle", "error", leftOut)
	rest := *reported
	rest.X509 = usable
	return &rest, nil
}

// takesPostQuantum reports whether the bundle takes the upstream's ML-DSA keys of the kind.
//
// Once the bundle has one of them, it takes them all, even if this cluster has gone back to a classical algorithm. That
// key's SVIDs may be in use here, and the upstream's next rotation must not end that.
func (s *Service) takesPostQuantum(kind identity.AuthorityKind) bool {
	stored := s.upstreamBundle()
	has := slices.ContainsFunc(stored.X509, identity.IsPostQuantum)
	if kind == identity.AuthorityJWT {
		has = slices.ContainsFunc(stored.JWT, isPostQuantumKey)
	}
	return has || s.usesPostQuantum(kind)
}

func isPostQuantumKey(k identity.JWTKey) bool { return identity.IsPostQuantum(k.PublicKey) }

// withoutPostQuantum returns the bundle without the ML-DSA keys that this cluster's admin has not asked for, and the
// kinds of those keys.
func (s *Service) withoutPostQuantum(reported *identity.Above) (_ *identity.Above, held []identity.AuthorityKind) {
	rest, stored := *reported, s.upstreamBundle()
	if !s.takesPostQuantum(identity.AuthorityJWT) {
		rest.JWT = slices.DeleteFunc(slices.Clone(rest.JWT), isPostQuantumKey)
	}
	if !s.takesPostQuantum(identity.AuthorityX509) {
		rest.X509, _ = ca.UsableRoots(rest.X509, false)
	}

	if len(rest.X509) < len(reported.X509) {
		held = append(held, identity.AuthorityX509)
	}
	if len(rest.JWT) < len(reported.JWT) {
		held = append(held, identity.AuthorityJWT)
	}
	if len(rest.X509) == 0 { // the upstream has no classical root left, and ours lasts as long as our authority
		rest.X509 = stored.X509
	}
	return &rest, held
}

// examineHeldKeys tells the admin of a downstream cluster to follow the upstream cluster to ML-DSA. The probe of any
// other upstream CA reports its roots itself.
func (s *Service) examineHeldKeys(x *checks.Report) {
	above := s.upstreamView().above
	if above.Sequence == 0 {
		return
	}
	_, held := s.withoutPostQuantum(&above)
	for _, kind := range held {
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.General("upstream cluster"),
			Problem: "the upstream cluster has an ML-DSA " + string(kind) + " authority, which this cluster keeps " +
				"out of its bundle. The workloads here will reject what that authority signs",
			Remedy:  "change this cluster's algorithm too, or have the upstream cluster's admin roll the change back",
			Command: "countersign bundle rotate --kind " + string(kind) + " --algorithm ml-dsa-65 --dry-run",
		})
	}
}

// examineKeptKeys tells an admin who has gone back to a classical algorithm why the bundle still has ML-DSA.
func (s *Service) examineKeptKeys(x *checks.Report) {
	for _, kind := range []identity.AuthorityKind{identity.AuthorityX509, identity.AuthorityJWT} {
		if !s.takesPostQuantum(kind) || s.usesPostQuantum(kind) {
			continue
		}
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.General("upstream CA"),
			Problem: "this cluster has no ML-DSA " + string(kind) + " authority any more, but its bundle still " +
				"takes those of the upstream. Programs without support for ML-DSA may reject the bundle",
			Remedy: "have the upstream's admin go back to a classical algorithm too",
		})
	}
}

// normalize removes our own keys, compromised keys and expired roots from the upstream's bundle, and gives an expiry to
// keys that have none. It uses this member's clock, but never shortens anything in known.
func (u *upstreamLoop) normalize(reported *identity.Above, known identity.Foreign) identity.Foreign {
	now := u.cfg.Now()
	f := identity.Foreign{Source: identity.SourceUpstream, X509: liveOr(reported.X509, known.X509, now)}
	f.X509 = u.cfg.Compromised.Roots(f.X509)
	f.CrossChains = reported.CrossChains
	f.RevokedKeys, f.RoutineKeys = u.revokedKeys(reported), u.routineKeys(reported)
	own := map[string]bool{}
	for _, a := range u.cfg.State.Authorities() {
		own[a.ID] = a.Kind == identity.AuthorityJWT
	}
	for _, k := range reported.JWT {
		if own[k.ID] || u.cfg.Compromised.Has(k.PublicKey) {
			continue
		}
		if k.NotAfter.IsZero() {
			k.NotAfter = now.Add(upstreamKeyLife).UTC().Truncate(time.Hour)
			if i := slices.IndexFunc(known.JWT, func(o identity.JWTKey) bool { return o.ID == k.ID }); i >= 0 {
				k.NotAfter = times.Later(k.NotAfter, known.JWT[i].NotAfter)
			}
		}
		f.JWT = append(f.JWT, k)
	}
	return f
}

// revokedKeys returns the keys that the upstream has ever reported as revoked. Only the leader hears of them, but every
// member must tell a stolen root from one that merely left.
func (u *upstreamLoop) revokedKeys(reported *identity.Above) [][]byte {
	var all distrust.List
	all.Add(u.upstreamBundle().RevokedKeys...)
	all.Add(reported.Compromised...)
	return all.Hashes()
}

// routineKeys returns the keys that the upstream has ended without a theft. Only the last report counts, because the
// upstream may notice a theft later.
func (u *upstreamLoop) routineKeys(reported *identity.Above) [][]byte {
	if reported.Sequence == 0 { // a company's CA has taken the place of the cluster, whose last report still holds
		return u.upstreamBundle().RoutineKeys
	}
	var keys distrust.List
	keys.Add(reported.RoutineKeys...)
	return keys.Hashes()
}

// hasHistory reports whether the state has exactly these cross-certificates and ended keys of the upstream.
func (u *upstreamLoop) hasHistory(chains, revoked, routine [][]byte) bool {
	stored := u.upstreamBundle()
	return slices.EqualFunc(stored.CrossChains, chains, bytes.Equal) &&
		slices.EqualFunc(stored.RevokedKeys, revoked, bytes.Equal) &&
		slices.EqualFunc(stored.RoutineKeys, routine, bytes.Equal)
}

// liveOr returns the roots that are unexpired or in known. If there are none it returns all, because an expired root is
// more informative than an empty bundle.
func liveOr(roots, known [][]byte, now time.Time) [][]byte {
	live, _, _ := identity.LiveRoots(roots, now)
	out := slices.DeleteFunc(slices.Clone(roots), func(der []byte) bool {
		return !contains(live, der) && !contains(known, der)
	})
	if len(out) == 0 {
		return roots
	}
	return out
}

// rootsEnded reports whether the state has a root that has expired since the upstream sent it, or lacks one because a
// clock was wrong.
func (u *upstreamLoop) rootsEnded(reported *identity.Above) bool {
	want, have := u.cfg.Compromised.Roots(liveOr(reported.X509, nil, u.cfg.Now())), u.upstreamBundle().X509
	return len(have) > 0 &&
		(len(want) != len(have) || slices.ContainsFunc(want, func(der []byte) bool { return !contains(have, der) }))
}

// upstreamBundle returns the state's copy of the upstream's bundle.
func (s *Service) upstreamBundle() identity.Foreign {
	for _, f := range s.cfg.State.Foreign() {
		if f.Source == identity.SourceUpstream {
			return f
		}
	}
	return identity.Foreign{}
}

// sameForeign reports whether the state's copy equals f. Expiry times that normalize assigned may differ while they are
// far off.
func (u *upstreamLoop) sameForeign(f identity.Foreign) bool {
	old := u.upstreamBundle()
	if len(old.X509) != len(f.X509) || len(old.JWT) != len(f.JWT) ||
		!u.hasHistory(f.CrossChains, f.RevokedKeys, f.RoutineKeys) {
		return false
	}
	for _, der := range f.X509 {
		if !contains(old.X509, der) {
			return false
		}
	}
	soon := u.cfg.Now().Add(upstreamKeyLife / 2)
	for _, k := range f.JWT {
		if !slices.ContainsFunc(old.JWT, func(o identity.JWTKey) bool {
			return o.ID == k.ID && bytes.Equal(o.PublicKey, k.PublicKey) &&
				(o.NotAfter.Equal(k.NotAfter) || o.NotAfter.After(soon) && k.NotAfter.After(soon))
		}) {
			return false
		}
	}
	return true
}

// storePending stores the upstream's last bundle. After a failure, the next step tries again.
func (u *upstreamLoop) storePending(ctx context.Context) {
	u.mu.Lock()
	reported, now := u.pending, u.latest
	u.mu.Unlock()
	if now == nil {
		return
	}
	allowed, held := u.withoutPostQuantum(now)
	if !slices.Equal(held, u.held) || u.rootsEnded(allowed) ||
		!u.hasHistory(now.CrossChains, u.revokedKeys(now), u.routineKeys(now)) {
		reported = now
	}
	if reported == nil {
		return
	}
	f := u.normalize(allowed, identity.Foreign{})
	err := error(nil)
	if !u.sameForeign(f) {
		if _, unknown := u.cfg.Clock.KnownTime(ctx); unknown != nil {
			f = u.normalize(allowed, u.upstreamBundle())
		}
		err = u.cfg.State.PutForeign(ctx, f)
	}
	switch {
	case err == nil:
		u.upstream.setStore(nil)
		if reported.Sequence > u.awaited || !slices.Equal(held, u.held) {
			u.awaited, u.awaitedOwn = max(u.awaited, reported.Sequence), u.cfg.State.Bundle().Sequence
		}
		u.held = held
		u.mu.Lock()
		if u.pending == reported {
			u.pending = nil
		}
		u.mu.Unlock()
	case ctx.Err() == nil:
		u.upstream.setStore(err)
	}
}

// forgetUpstream removes the upstream's bundle once no upstream is configured. Roots that authorities still use stay,
// because their records hold them.
func (u *upstreamLoop) forgetUpstream(ctx context.Context) {
	task.Task{
		Name: "remove the former upstream's roots",
		Log:  u.cfg.Log, Message: "cannot remove the former upstream's roots from the bundle; retrying",
		Backoff: retry.Backoff{Min: peers.RetryFirst, Max: upstreamRetryMost},
	}.Retry(ctx, func(ctx context.Context) error {
		if !slices.ContainsFunc(u.cfg.State.Foreign(),
			func(f identity.Foreign) bool { return f.Source == identity.SourceUpstream }) {
			return nil
		}
		rest := identity.Foreign{Source: identity.SourceUpstream, X509: u.rootsToKeep()}
		if err := u.cfg.State.PutForeign(ctx, rest); err != nil {
			return err
		}
		if len(rest.X509) > 0 {
			return errors.New("this cluster still trusts an authority that the former upstream signed. To see " +
				"which, run: `countersign authority list`")
		}
		u.cfg.Log.Info("removed the former upstream's roots and keys from the trust bundle, because no upstream is " +
			"configured")
		return nil
	})
}

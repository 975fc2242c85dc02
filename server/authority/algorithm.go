package authority

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/store/bundlesize"
	"countersign.io/countersign/store/featurelevel"
)

// This file decides the algorithm of each new authority, and guards a change of it.
//
// The state has no setting for the algorithm. A new authority gets that of the active one, unless an admin's rotation
// names another, so a rollback or a restore cannot leave a wrong choice behind. The gate is passed before that rotation
// is stored. A change that is not possible yet therefore never stands in the way of an emergency or of the schedule.

// changePrepareTime is how long a change of the algorithm may try to get its authority. An upstream CA that lacks the
// algorithm would otherwise hold up every renewal.
const changePrepareTime = 10 * time.Minute

// nextAlgorithm returns the algorithm for a new authority, and whether a running rotation has asked for it.
func (s *Service) nextAlgorithm(kind identity.AuthorityKind) (_ identity.Algorithm, asked bool) {
	if r, _ := s.rotation(kind); r.Algorithm != "" && activates(&r) {
		return r.Algorithm, true
	}

	configured := s.cfg.Keys.configured(kind)
	active, ok := s.findAuthority(kind, "", identity.AuthorityActive)
	switch {
	case !ok, configured == identity.RSA2048:
		return configured, false
	case !slices.Contains(identity.AuthorityAlgorithms(), active.Algorithm()): // RS256 is no longer configured
		return identity.P256, false
	}
	return active.Algorithm(), false
}

// withoutUnpublishedChange returns a rotation as an emergency takes it over. A change of the algorithm that has no
// authority yet may never get one, and an emergency must not wait for it.
func withoutUnpublishedChange(r identity.Rotation) identity.Rotation {
	if !r.Compromised && r.New == "" {
		r.Algorithm = ""
	}
	return r
}

// waitsForUpstream reports whether a rotation has yet to get its authority from the upstream. An admin may replace such
// a rotation to name an algorithm. Once the upstream signs with ML-DSA, no other rotation can succeed, and the leader
// would begin this one again after a rollback.
func (s *Service) waitsForUpstream(r *identity.Rotation) bool {
	return r.Kind == identity.AuthorityX509 && s.cfg.Upstream != nil && r.Phase == identity.RotationPrepare
}

// replacing returns an admin's rotation with the urgency of the one that it replaces, and with that one's revision.
func replacing(old, r identity.Rotation, req *adminv1.RotateRequest) identity.Rotation {
	r.Revision, r.Taint, r.Ignore = old.Revision, r.Taint || old.Taint, merged(old.Ignore, r.Ignore)
	if old.Compromised {
		r.Compromised, r.Why = true, old.Why
	}
	if old.Compromised && req.AckDeadline == nil {
		r.AckDeadline = old.AckDeadline
	}
	if req.UseDeadline == nil {
		r.UseDeadline = old.UseDeadline
	}
	return r
}

// hasOtherAlgorithm reports whether a prepared authority would change the algorithm unasked, or would fail to change
// it. A rollback can leave the first behind, and a renewal the second. Each member's settings decide about RSA and
// external keys, so those count only against an admin's choice.
func (s *Service) hasOtherAlgorithm(prepared *identity.Authority) bool {
	want, asked := s.nextAlgorithm(prepared.Kind)
	has := prepared.Algorithm()
	bySettings := prepared.KeyURI != "" || has == identity.RSA2048 || want == identity.RSA2048
	return has != want && (asked || !bySettings)
}

// dropUnasked removes the key of a change that was rolled back just while the leader was publishing that key.
func (s *Service) dropUnasked(ctx context.Context, kind identity.AuthorityKind) error {
	if a, ok := s.findAuthority(kind, "", identity.AuthorityPrepared); ok && s.hasOtherAlgorithm(a) {
		return s.dropAuthority(ctx, a)
	}
	return nil
}

// usesPostQuantum reports whether one of this cluster's own authorities of the kind has an ML-DSA key. Only then does
// the cluster take such keys into its bundle, from above or below, because an admin has then accepted what they break.
func (s *Service) usesPostQuantum(kind identity.AuthorityKind) bool {
	return slices.ContainsFunc(s.cfg.State.Authorities(), func(a identity.Authority) bool {
		return a.Kind == kind && a.State.Vouched() && a.Algorithm().PostQuantum()
	})
}

// postQuantumKinds returns the kinds whose active authority has an ML-DSA key.
func (s *Service) postQuantumKinds() (kinds []identity.AuthorityKind) {
	for _, kind := range []identity.AuthorityKind{identity.AuthorityX509, identity.AuthorityJWT} {
		if active, ok := s.findAuthority(kind, "", identity.AuthorityActive); ok && active.Algorithm().PostQuantum() {
			kinds = append(kinds, kind)
		}
	}
	return kinds
}

// chooseAlgorithm sets the algorithm of an admin's rotation if the request changes it, and refuses what this cluster
// cannot do at all.
func (s *Service) chooseAlgorithm(r *identity.Rotation, req *adminv1.RotateRequest, active *identity.Authority) error {
	alg := identity.Algorithm(req.Algorithm)
	switch {
	case alg == "":
		return nil
	case !slices.Contains(identity.AuthorityAlgorithms(), alg):
		return fmt.Errorf("%w: unknown algorithm %q. Use ec-p256, ec-p384 or ml-dsa-65",
			identity.ErrInvalid, rpc.ShortText(req.Algorithm))
	case r.Compromised:
		return fmt.Errorf("%w: an emergency rotation cannot change the algorithm. Change it afterwards",
			identity.ErrInvalid)
	case s.cfg.Keys.configured(r.Kind) == identity.RSA2048:
		return fmt.Errorf("%w: --algorithm contradicts ca.jwt_algorithm, which is RS256. Remove that setting from "+
			"every member first, unless a verifier such as Azure needs it", identity.ErrPrecondition)
	case alg == active.Algorithm():
		return nil
	case s.cfg.State.Level() < featurelevel.Algorithms:
		return fmt.Errorf("%w: a change of the algorithm needs feature level %d, but the cluster is at level %d. "+
			"Once all members are upgraded, run: `countersign cluster finish-upgrade`",
			identity.ErrPrecondition, featurelevel.Algorithms, s.cfg.State.Level())
	case alg.PostQuantum() && r.Kind == identity.AuthorityX509 && s.cfg.Keys.X509Key != nil:
		return errExternalPostQuantum
	case !alg.PostQuantum() && r.Kind == identity.AuthorityX509 && s.upstreamIsPostQuantum():
		return fmt.Errorf("%w: cannot change to %s, because the upstream CA has only ML-DSA roots. Move the upstream "+
			"to a classical algorithm first", identity.ErrPrecondition, alg)
	case alg.PostQuantum() && r.Kind == identity.AuthorityX509 && s.federatedBytes() > bundlesize.MaxTotalPostQuantum:
		return fmt.Errorf("%w: the bundles of federated trust domains take %d bytes, but beside ML-DSA a workload "+
			"has room for only %d. Delete the federations that you no longer need",
			identity.ErrPrecondition, s.federatedBytes(), bundlesize.MaxTotalPostQuantum)
	}

	r.Algorithm = alg
	if alg.PostQuantum() && req.AckDeadline == nil && !s.cfg.Rotating.Quick {
		// Whoever is left behind may never catch up, such as a downstream cluster whose admin has not followed. So the
		// wait lasts as long as that of a scheduled rotation.
		life := active.NotAfter.Sub(active.NotBefore)
		r.AckDeadline = max(time.Second, active.NotAfter.Sub(s.cfg.Now())-life/20).Truncate(time.Second)
	}
	return nil
}

// upstreamIsPostQuantum reports whether the upstream has no root under which a classical authority is accepted.
func (s *Service) upstreamIsPostQuantum() bool {
	classical, leftOut := ca.UsableRoots(s.upstreamBundle().X509, false)
	return s.cfg.Upstream != nil && len(classical) == 0 && errors.Is(leftOut, ca.ErrPostQuantum)
}

func (s *Service) federatedBytes() (total int) {
	for _, f := range s.cfg.State.Federations() {
		total += bundlesize.Share(&f)
	}
	return total
}

// checkExternalKey refuses a rotation before anything has changed, if ca.key has or gets the wrong algorithm. It leaves
// other failures of an ordinary rotation to the leader, which tries again.
func (s *Service) checkExternalKey(ctx context.Context, r *identity.Rotation) error {
	if r.Kind != identity.AuthorityX509 || s.cfg.Keys.X509Key == nil || s.cfg.Upstream != nil || r.Compromised {
		return nil
	}
	kept, _ := s.nextAlgorithm(r.Kind)
	// Only the leader makes a key in its token, because each member may have a token of its own.
	key, _, err := s.cfg.Keys.X509Key(ctx, "")
	switch {
	case err == nil:
		return checkKeyHas(key, cmp.Or(r.Algorithm, kept))
	case r.Algorithm == "" && kept.PostQuantum():
		return errExternalPostQuantum
	case r.Algorithm == "":
		return nil
	case errors.Is(err, identity.ErrNotFound):
		err = s.cfg.Keys.CheckCreate(r.Algorithm)
	}
	return outsideError(err)
}

// algorithmGate waits for the members, and for the connected agents, sidecars and proxies, that do not say that they
// can use the algorithm to which a rotation changes.
func (s *Gates) algorithmGate(ctx context.Context, r *identity.Rotation) gate {
	g := gate{at: s.cfg.Now()}
	if r.Algorithm == "" || r.Algorithm == identity.P256 || r.Compromised {
		return g
	}

	c := s.cfg.Census.Lacking(ctx, r.Algorithm)
	g.agents = s.cfg.Holders.Agents()
	g.members(c, func(m presence.Report) string { return m.NoKey })
	for id, p := range c.Parties {
		if p.Proxy == "" {
			g.wait(time.Time{}, id, "its version %s does not say that it can use %s. Upgrade it",
				p.Version, r.Algorithm)
		} else {
			g.wait(time.Time{}, id, "the proxy of %s does not say that it can use %s. Upgrade that program, or "+
				"replace its pod", p.Proxy, r.Algorithm)
		}
	}
	return g
}

// judgeChange returns whom a change of the algorithm may break, and why it must not begin. The result has only the
// fields for that.
func (s *Service) judgeChange(ctx context.Context, r *identity.Rotation, accept bool) *adminv1.Rotation {
	out := &adminv1.Rotation{}
	if r.Algorithm.PostQuantum() {
		connected := s.cfg.Gates.cfg.Census.Take(ctx, r.Kind, "").Parties
		unasked := s.cfg.Gates.cfg.Holders.Unasked(r.Kind, connected, s.cfg.Now())
		out.Holders = s.holdersToWire(countAgents(unasked, maxNamed), false)
		for _, h := range out.Holders {
			h.Agents = 0 // the rotation's own report counts them
		}
		if !accept {
			out.Refusal = "ML-DSA breaks the programs that do not support it, and the cluster cannot ask them all. " +
				"Check those that --dry-run lists (docs/operate/algorithms.md), and then add --accept"
		}
	}

	if g := s.cfg.Gates.algorithmGate(ctx, r).ignoring(r.Ignore); !g.open() {
		out.Gate = g.toWire()
		out.Refusal = fmt.Sprintf("cannot change to %s yet, because of %s. To see all that are not ready, add "+
			"--dry-run. To skip one, add --ignore NAME", r.Algorithm, g.describe())
	}
	return out
}

// changeIsStuck reports whether a change of the algorithm has not got its authority in time.
func (s *Service) changeIsStuck(r *identity.Rotation) bool {
	over, _ := s.overdue(r, changePrepareTime)
	return over && r.Algorithm != "" && !r.Compromised
}

// abandonChange ends such a change, and keeps the last failure as the reason.
func (s *Service) abandonChange(ctx context.Context, r identity.Rotation) error {
	why := fmt.Sprintf("no authority with %s could be made", r.Algorithm)
	if problem := s.rotations.problemOf(r.Kind); problem != "" {
		why += ": " + strings.ToValidUTF8(problem[:min(len(problem), 1000)], "")
	}
	_, err := s.abandon(ctx, r, why, false)
	return err
}

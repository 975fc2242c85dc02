package authority

import (
	"context"
	"fmt"
	"slices"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/rootban"
)

// The leader believes the roots that its own files name, so a member whose files were forgotten would bring a stolen
// root back as soon as it leads. This file enforces and stores the bans of package rootban, which prevent that. An
// upstream cluster decides about its own roots (stolenroot.go).

func (s *Service) bans() *rootban.View {
	return rootban.Read(s.cfg.State, s.cfg.Compromised, s.cfg.Now())
}

// ownBans is bans, but is empty below an upstream cluster.
func (s *Service) ownBans() *rootban.View {
	if above, _ := s.upstream.lastBundle(); s.belowCluster() || (above != nil && above.Sequence > 0) {
		return new(rootban.View)
	}
	return s.bans()
}

// leftRoot returns the stored record of a pin, or a new one.
func (s *Service) leftRoot(pin string) identity.LeftRoot {
	for _, r := range s.cfg.State.LeftRoots() {
		if r.Pin == pin {
			return r
		}
	}
	return identity.LeftRoot{Pin: pin}
}

// rejectedPins returns the pins of the roots that must not return.
func (s *Service) rejectedPins() []string {
	bans := s.ownBans()
	return merged(bans.Banned(), bans.Leaving())
}

// bannedIn returns the pin of a banned key in an authority's chain, or nothing.
func (s *Service) bannedIn(a *identity.Authority) string {
	banned := s.ownBans().Banned()
	for _, der := range rootban.Above(a) {
		if pin := pinOf(der); slices.Contains(banned, pin) {
			return pin
		}
	}
	return ""
}

// checkUnbanned refuses an authority whose chain contains a banned key. Neither an emergency nor --force overrides it,
// because such a chain makes the stolen authority valid again, and proxies may reject every SVID below it.
func (s *Service) checkUnbanned(a *identity.Authority) error {
	if pin := s.bannedIn(a); pin != "" {
		return fmt.Errorf("%w: the authority's chain contains the key of a root that the cluster banned after a theft "+
			"(CA pin %s). Give the upstream CA a chain without that key. If nothing was stolen, allow the root "+
			"instead (%s)", identity.ErrPrecondition, pin, allowRootGuide)
	}
	return nil
}

// mustNotSign reports whether a prepared authority has to be replaced because of its chain or its algorithm.
func (s *Service) mustNotSign(prepared *identity.Authority) bool {
	lost := slices.Contains(s.upstreamView().lost, prepared.ID)
	return lost || s.rootWithdrawn(prepared) || s.distrustsChain(prepared) || s.hasOtherAlgorithm(prepared)
}

// distrustsChain reports whether a key above an authority is tainted, revoked or banned.
func (s *Service) distrustsChain(a *identity.Authority) bool {
	return s.upstreamView().taintAbove(a).id != "" || s.bannedIn(a) != ""
}

// recordLeftRoots makes the rejection of a root outlast the authorities below it.
func (s *Service) recordLeftRoots(ctx context.Context) error {
	seen := s.cfg.State.Revision()
	for _, pin := range s.ownBans().Banned() {
		r := s.leftRoot(pin)
		if recorded := r.Revision != 0 && !r.Allowed; recorded || r.Revision > seen { // an admin may just have acted
			continue
		}
		r.Allowed = false
		if err := s.cfg.State.PutLeftRoot(ctx, r); err != nil {
			return fmt.Errorf("recording that the root with the CA pin %s must not return: %w", pin, err)
		}
		s.cfg.Log.Info("the cluster has left a root after a theft, and rejects that root from now on", "pin", pin)
	}
	return nil
}

// acceptedRoots returns the roots that are not rejected. If it has left one out, it also returns an error.
func (s *Service) acceptedRoots(roots [][]byte) (accepted [][]byte, err error) {
	rejected := s.rejectedPins()
	for _, root := range roots {
		if pin := pinOf(root); slices.Contains(rejected, pin) {
			err = fmt.Errorf("this member's ca.upstream has a root that the cluster left after a compromise (CA pin "+
				"%s). The cluster rejects that root, so remove it from the upstream (docs/fix/stolen-authority.md)",
				pin)
		} else {
			accepted = append(accepted, root)
		}
	}
	return accepted, err
}

// receiveAccepted is receive without the rejected roots. It returns an error if the bundle had one.
func (u *upstreamLoop) receiveAccepted(f *identity.Above, err error) (rejection error) {
	if err == nil && f != nil && f.Sequence == 0 {
		f = new(*f)
		f.X509, rejection = u.acceptedRoots(f.X509)
		if len(f.X509) == 0 {
			err = rejection
		}
	}
	u.receive(f, err)
	return rejection
}

// AllowRoot lets the upstream CA bring back a root that the cluster has left after a compromise.
func (s *Service) AllowRoot(ctx context.Context, req *adminv1.AllowRootRequest) (*adminv1.AllowRootResponse, error) {
	if err := node.CheckPin(req.Pin); err != nil {
		return nil, err
	}
	if err := s.checkChangeable(ctx); err != nil {
		return nil, err
	}
	rotation, _ := s.rotation(identity.AuthorityX509)
	switch {
	case !slices.Contains(s.rejectedPins(), req.Pin):
		return nil, fmt.Errorf("%w: the cluster rejects no root with the CA pin %s. If the upstream has a rejected "+
			"root, this command shows its pin: `countersign check`", identity.ErrNotFound, req.Pin)
	case rotation.Taint && !rotation.Ended(): // its next step would reject the root again
		return nil, fmt.Errorf("%w: a root cannot be allowed while a rotation with a taint is in progress. To see "+
			"its progress, run: `countersign bundle status`", identity.ErrPrecondition)
	}
	if !req.DryRun {
		r := s.leftRoot(req.Pin)
		r.Allowed = true
		if err := s.cfg.State.PutLeftRoot(ctx, r); err != nil {
			return nil, fmt.Errorf("allowing the root: %w", err)
		}
	}
	return &adminv1.AllowRootResponse{Pin: req.Pin, DryRun: req.DryRun}, nil
}

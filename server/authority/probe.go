package authority

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/internal/task/probe"
)

// Dependency describes the upstream CA. Only the leader uses it, so a follower's outdated files or credentials would
// otherwise show only after an election.
func (s *Service) Dependency(up probe.UpstreamCA) probe.Dependency {
	return probe.Dependency{
		ID: probe.UpstreamID(), Local: up.Local,
		Version: fmt.Sprint(up.Version, livePins(s.upstreamBundle().X509, s.cfg.Now()), s.rejectedPins()),
		Try:     func(ctx context.Context) error { return s.tryUpstream(ctx, up) },
	}
}

func (s *Service) tryUpstream(ctx context.Context, up probe.UpstreamCA) error {
	// The leader's stream from an upstream cluster needs the same SVID and entry as a signature. No other upstream
	// asks for the right to sign before it tells its roots.
	if above, connected := s.upstream.lastBundle(); connected && above != nil && above.Sequence > 0 {
		return nil
	}
	if up.Try == nil {
		return cmp.Or(s.upstream.followError(), probe.NotVerified.Because("this kind of upstream CA has no probe"))
	}
	roots, err := up.Try(ctx)
	if err != nil && !errors.Is(err, probe.NotVerified) {
		return err
	}
	// A root that is left out stops no renewal, so it must not hide the other failures.
	return cmp.Or(probe.Differs.On(s.compareRoots(roots)), s.upstream.followError(),
		probe.Differs.On(s.checkAllPublished(roots)), err)
}

// checkAllPublished names the first unexpired root that is left out of the bundle.
func (s *Service) checkAllPublished(roots [][]byte) error {
	postQuantum := s.takesPostQuantum(identity.AuthorityX509)
	if _, err := ca.UsableRoots(liveOr(roots, nil, s.cfg.Now()), postQuantum); err != nil {
		return probe.Certain.On(fmt.Errorf("one of the upstream CA's roots is left out of the trust bundle, so "+
			"replace it or remove it from the upstream: %w", err))
	}
	return nil
}

// compareRoots compares the upstream's roots, as this member sees them, with those that the leader has stored.
func (s *Service) compareRoots(roots [][]byte) error {
	if _, err := s.acceptedRoots(roots); err != nil {
		return probe.Certain.On(err)
	}
	current, now := s.upstreamBundle().X509, s.cfg.Now()
	current, _ = ca.UsableRoots(current, true) // a leader of an earlier release may have stored others
	roots, _ = ca.UsableRoots(roots, s.takesPostQuantum(identity.AuthorityX509))
	same := slices.Equal(livePins(roots, now), livePins(current, now))
	if s.belowCluster() { // its roots change by themselves, and one shared root shows that it is the same cluster
		same = slices.ContainsFunc(roots, func(root []byte) bool { return rootcert.KeyIn(root, current...) })
	}
	if same || len(current) == 0 {
		return nil
	}
	return errors.New("this member's ca.upstream has other roots than the leader's, so one of the two is out of " +
		"date. A change of leader would change the trusted roots, and possibly the CA pin")
}

// livePins returns the sorted pins of the unexpired roots.
func livePins(roots [][]byte, now time.Time) (pins []string) {
	for _, root := range liveOr(roots, nil, now) {
		pins = append(pins, pinOf(root))
	}
	return merged(pins, nil)
}

// noteFollow records whether the leader gets the upstream's roots, and reports whether a failure has just begun.
func (s *Service) noteFollow(err error) (began bool) {
	recovered := err == nil && s.upstream.followError() != nil
	began = s.upstream.setFollow(err, s.cfg.Now())
	if began || recovered {
		s.cfg.Probes.Retry(probe.UpstreamID())
	}
	return began
}

// followError returns why the leader does not get the upstream's roots. Only an outage may be a restart.
func (h *upstreamHealth) followError() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if errors.Is(h.follow, identity.ErrUnavailable) {
		return h.follow
	}
	return probe.Certain.On(h.follow)
}

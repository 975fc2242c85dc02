package authority

import (
	"fmt"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
)

// longWait plus the longest SVID lifetime is how long a phase may take before it needs attention.
const longWait = 2 * time.Hour

// waitsLong says, on the leader, which rotations have waited for long, and for whom.
func (s *Service) waitsLong() []string {
	if !s.rotates() {
		return nil
	}
	var out []string
	now := s.cfg.Now()
	s.rotations.mu.Lock()
	defer s.rotations.mu.Unlock()
	for _, r := range s.cfg.State.Rotations() {
		since, _ := s.cfg.Clock.EventTime(phaseOf(&r), r.PhaseAt, now)
		since = times.Later(since, r.NotBefore)
		if waits := s.rotations.waits[r.Kind]; !r.Ended() && waits != "" &&
			now.Sub(since) > longWait+s.cfg.Gates.usualWait(r.Kind) {
			out = append(out, fmt.Sprintf("the rotation of the %s authority has waited in phase %s since %s for %s. "+
				"You can skip one with \"countersign bundle change --kind %s --ignore NAME\". To list them, run: "+
				"`countersign bundle status`",
				r.Kind, r.Phase, since.UTC().Format(time.RFC3339), waits, r.Kind))
		}
	}
	return out
}

// upstreamHealth holds the leader's errors with the upstream. It is empty on other members.
type upstreamHealth struct {
	mu                           sync.Mutex
	follow, sign                 error
	store                        error     // why the upstream's last bundle could not be stored
	followFailedAt, signFailedAt time.Time // when the errors began

	bundle *identity.Above // the upstream's last; nil: none has arrived
	lost   []string        // belowLostRoots of that bundle
	// keySince holds when this leader first saw each JWT key of that bundle, by ID. It is zero for a key known earlier.
	keySince map[string]time.Time
}

func (h *upstreamHealth) setBundle(b *identity.Above, lost ...string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.bundle, h.lost = b, lost
}

// noteKeys records when the upstream's JWT keys appeared.
func (h *upstreamHealth) noteKeys(keys []identity.JWTKey, knownEarlier func(id string) bool, now time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	since := make(map[string]time.Time, len(keys))
	for _, k := range keys {
		at, seen := h.keySince[k.ID]
		if !seen && !knownEarlier(k.ID) {
			at = now
		}
		since[k.ID] = at
	}
	h.keySince = since
}

// publishedAt returns when a JWT key appeared in the upstream's bundle; zero: it is not there, or was known earlier.
func (h *upstreamHealth) publishedAt(id string) time.Time {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.keySince[id]
}

// lastBundle returns the upstream's last bundle, or nil, and whether the leader still follows the upstream.
func (h *upstreamHealth) lastBundle() (b *identity.Above, connected bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.bundle, h.follow == nil
}

func (h *upstreamHealth) setStore(err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.store = err
}

func (h *upstreamHealth) setFollow(err error, now time.Time) (began bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	began = err != nil && h.follow == nil
	if began {
		h.followFailedAt = now
	}
	h.follow = err
	return began
}

func (h *upstreamHealth) setSign(err error, now time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.sign == nil {
		h.signFailedAt = now
	}
	h.sign = err
}

// failure returns why no authority is signed, or else why the upstream's bundle is not stored.
func (h *upstreamHealth) failure() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case h.sign != nil:
		return fmt.Errorf("cannot get a new authority signed by the upstream CA: %w", h.sign)
	case h.store != nil:
		return fmt.Errorf("storing the upstream's roots and keys: %w", h.store)
	}
	return nil
}

// troubles describes the errors for operators.
func (h *upstreamHealth) troubles() []string { return h.describe(true) }

func (h *upstreamHealth) describe(withFollow bool) []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	var out []string
	if h.sign != nil {
		out = append(out, fmt.Sprintf("getting a new authority from the upstream CA has been failing since %s: %v",
			h.signFailedAt.UTC().Format(time.RFC3339), h.sign))
	}
	if h.follow != nil && withFollow {
		out = append(out, fmt.Sprintf("fetching the upstream CA's roots has been failing since %s: %v",
			h.followFailedAt.UTC().Format(time.RFC3339), h.follow))
	}
	if h.store != nil {
		out = append(out,
			fmt.Sprintf("the upstream's roots and keys cannot be stored, and the leader keeps trying: %v", h.store))
	}
	return out
}

// Degraded lists the problems with the upstream, the authorities, the time and rotations, the most urgent first.
func (s *Service) Degraded() []string {
	out := s.upstream.troubles()
	now := s.cfg.Now()
	for _, a := range s.cfg.State.Authorities() {
		if a.State != identity.AuthorityActive {
			continue
		}
		c := firstAbove(&a)
		reported := s.nearsEnd(c, now)
		if reported {
			out = append(out, endOfAbove(c, now)+". To fix this, "+s.renewalAdvice(&a, now))
		}
		life, left := a.NotAfter.Sub(a.NotBefore), a.NotAfter.Sub(now)
		switch {
		case reported && !a.NotAfter.Before(c.NotAfter): // the authority expires with that certificate
		case a.Upstream != "" && left < life/3:
			out = append(out, fmt.Sprintf(
				"the %s authority %s (upstream CA %s) expires at %s and has not been renewed. To see why, read the "+
					"leader's log, or run this on the leader: `countersign status`",
				a.Kind, a.ID, a.Upstream, a.NotAfter.UTC().Format(time.RFC3339)))
		case whyUnusable(&a, now) != "":
			out = append(out, fmt.Sprintf("the %s authority %s cannot sign, because it is only valid from %s to %s. "+
				"Unless \"countersign bundle status\" shows a rotation in progress, run: `countersign bundle rotate "+
				"--kind %s`",
				a.Kind, a.ID, a.NotBefore.UTC().Format(time.RFC3339), a.NotAfter.UTC().Format(time.RFC3339), a.Kind))
		case a.Upstream == "" && left < life/10:
			out = append(out, fmt.Sprintf("the %s authority %s expires at %s. Unless \"countersign bundle status\" "+
				"shows a rotation in progress, run: `countersign bundle rotate --kind %s`",
				a.Kind, a.ID, a.NotAfter.UTC().Format(time.RFC3339), a.Kind))
		}
	}
	out = append(out, s.cfg.Clock.Doubts()...)
	return append(out, s.waitsLong()...)
}

// SigningTrouble reports that this member cannot renew its issuing certificate.
func (s *Service) SigningTrouble() []string {
	ends, why := s.cfg.CA.Trouble()
	if why == nil {
		return nil
	}
	return []string{
		fmt.Sprintf("this member cannot renew its issuing certificate, which expires at %s. The member keeps "+
			"retrying after this error: %v",
			ends.UTC().Format(time.RFC3339), why),
	}
}

// upstreamError is why the upstream has signed nothing yet, if that is known.
func (s *Service) upstreamError() error {
	if problems := s.upstream.troubles(); len(problems) > 0 {
		return fmt.Errorf("%w: %s", identity.ErrUnavailable, problems[0])
	}
	return nil
}

// noAuthority returns an error while the upstream has not signed the first authority.
func (s *Service) noAuthority() error {
	if s.cfg.Upstream == nil || s.hasActive(identity.AuthorityX509) {
		return nil
	}
	if problems := s.upstream.troubles(); len(problems) > 0 {
		return fmt.Errorf("%w: there is no x509 authority yet, because %s", identity.ErrUnavailable, problems[0])
	}
	return fmt.Errorf("%w: there is no x509 authority yet. The leader is asking the upstream CA (%s) to sign one",
		identity.ErrUnavailable, s.cfg.Upstream)
}

// UpstreamTroubles returns the part of Degraded that concerns the connection to the upstream. It leaves a failure to
// fetch the roots to the Dependency.
func (s *Service) UpstreamTroubles() []string { return s.upstream.describe(false) }

// CheckSigning returns why this member cannot sign, or nil.
func (s *Service) CheckSigning() error {
	err := s.cfg.CA.Ready()
	if err == nil {
		return nil
	}
	if why := s.noAuthority(); why != nil {
		return why
	}
	if ended := s.aboveEnded(); ended != "" {
		return fmt.Errorf("%w: this member cannot sign, because %s", identity.ErrUnavailable, ended)
	}
	reasons := strings.NewReplacer(identity.ErrUnavailable.Error()+": ", "", "\n", "; ").Replace(err.Error())
	return fmt.Errorf("%w: this member cannot sign yet (%s)", identity.ErrUnavailable, reasons)
}

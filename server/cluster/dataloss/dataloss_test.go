package dataloss

import (
	"context"
	"errors"
	"math"
	"testing"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
)

// restarted returns a member that has taken five writes since its restart, and its position before that.
func restarted(t *testing.T) (*servertest.Member, *Service, epoch.Position) {
	m := servertest.NewMember(t).WithAuthorities()
	m.Now = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	before := m.State.History().Now
	m.State.Must(m.State.BeginEpoch(t.Context(), epoch.Break{Cause: epoch.Restart, At: m.Now}))
	for range 5 {
		m.State.Must(m.State.RaiseSequence(t.Context(), 0))
	}
	return m, New(Config{
		State: m.State, ReadBarrier: func(context.Context) error { return nil },
		Now: m.Self.Now, Uptime: m.Uptime, Log: m.Self.Log,
	}), before
}

func severities(s *Service) (all string) {
	var x checks.Report
	s.Examine(&x)
	for _, f := range x.Findings {
		all += f.Severity
	}
	return all
}

func seen(p epoch.Position, bundles, writes uint64) *nodev1.Hello {
	return &nodev1.Hello{SeenSequence: p.Sequence + bundles, SeenRevision: p.Revision + writes}
}

func highest(p epoch.Position, bundles, writes uint64) *nodev1.Hello {
	return &nodev1.Hello{BundleSequence: p.Sequence + bundles, Revision: p.Revision + writes}
}

func TestClaims(t *testing.T) {
	first, _, before := restarted(t)
	h := first.State.History()
	for name, c := range map[string]struct {
		hello              *nodev1.Hello
		reported, followed bool
	}{
		"a new agent":                 {hello: &nodev1.Hello{}},
		"nothing was lost":            {hello: seen(before, 0, 0)},
		"up to date":                  {hello: seen(h.Now, 0, 0)},
		"overtaken":                   {seen(before, 0, 1), true, false},
		"a lost epoch":                {seen(before, identity.RecoveredBy, 0), true, false},
		"a lost epoch of just before": {&nodev1.Hello{SeenSequence: h.Now.Sequence - 1}, true, true},
		"one write ahead":             {seen(h.Now, 0, 1), true, true},
		"a minute ahead":              {seen(h.Now, 60e6, 0), true, true},
		"a revocation ahead":          {&nodev1.Hello{HighestMark: uint64(h.Mark) + 1}, true, true},
		"an incredible sequence":      {hello: &nodev1.Hello{SeenSequence: math.MaxUint64}},
		"an incredible mark":          {hello: &nodev1.Hello{HighestMark: math.MaxUint64}},
		"highest, a missed bundle":    {hello: highest(before, 0, 3)},
		"highest, a lost bundle":      {highest(before, 1, 3), true, false},
		"highest, ahead":              {highest(before, 0, 100), true, false},
	} {
		m, s, _ := restarted(t)
		s.Hear("a", c.hello)
		s.Hear("b", c.hello)
		m.State.Must(s.settleAll(t.Context()))
		after := m.State.History()
		if got := severities(s); (got == "warning") != c.reported || (len(after.Epochs) == 2) != c.followed {
			t.Errorf("%s: findings %q and %+v, want reported %t, followed %t", name, got, after, c.reported, c.followed)
		}
		s.Hear("c", c.hello)
		if len(s.pending) > 0 {
			t.Errorf("%s: claims are left: %+v", name, s.pending)
		}
	}
}

func TestClaimWaitsForALeader(t *testing.T) {
	m, s, before := restarted(t)
	leader := s.cfg.ReadBarrier
	s.cfg.ReadBarrier = func(context.Context) error { return identity.ErrUnavailable }
	s.Hear("a", seen(before, 0, 1))
	if err := s.settleAll(t.Context()); err == nil || severities(s) != "" {
		t.Errorf("without a leader: %v and findings %q, want an error and none", err, severities(s))
	}
	s.Hear("a", seen(m.State.History().Now, 0, 0))
	s.cfg.ReadBarrier = leader
	m.State.Must(s.settleAll(t.Context()))
	reported := m.Now
	for age, want := range map[time.Duration]string{0: "warning", warnFor: "notice", showFor: ""} {
		m.Now = reported.Add(age)
		if got := severities(s); got != want {
			t.Errorf("after %v the findings are %q, want %q", age, got, want)
		}
	}
}

func TestLaggingMemberReportsNothing(t *testing.T) {
	m, s, _ := restarted(t)
	s.Hear("a", seen(m.State.History().Now, 0, 1))
	s.cfg.ReadBarrier = func(ctx context.Context) error { return m.State.RaiseSequence(ctx, 0) }
	if err := s.settleAll(t.Context()); err != nil || severities(s) != "" {
		t.Errorf("%v and findings %q, want none", err, severities(s))
	}
}

func TestLiarBuysOneEpoch(t *testing.T) {
	m, s, _ := restarted(t)
	lie := func() error {
		s.Hear("a", seen(m.State.History().Now, 1, 0))
		return s.settleAll(t.Context())
	}
	m.State.Must(lie())
	revision := m.State.Revision()
	if err := lie(); !errors.Is(err, errPaused) || m.State.Revision() != revision {
		t.Errorf("a second lie: %v and %d writes, want a pause and none", err, m.State.Revision()-revision)
	}
}

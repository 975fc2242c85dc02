package clock

import (
	"errors"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/newest"
	"countersign.io/countersign/server/peers"
)

// started returns a member that was off for that long; zero: it starts for the first time.
func started(t *testing.T, off time.Duration, level uint32) *rotor {
	r := &rotor{Member: newest.Member(t).WithAuthorities()}
	r.State.ForceLevel(level)
	source := Source{Uptime: r.Uptime, Keep: func(time.Time) error { return nil }}
	if off != 0 {
		source.Seen = r.Now.Add(-off)
	}
	r.srv = New(Config{Self: r.Self, State: r.State, Cluster: r.Cluster.View(), Source: source})
	return r
}

func (r *rotor) run(d time.Duration) {
	for ; d > 0; d -= checkInterval {
		r.Now = r.Now.Add(checkInterval)
		r.srv.watchResumption()
	}
}

// lead takes the leader's step twice, and returns the sequence.
func (r *rotor) lead() (uint64, error) {
	err := errors.Join(r.srv.raiseSequence(r.T.Context()), r.srv.raiseSequence(r.T.Context()))
	return r.State.Bundle().Sequence, err
}

func TestSequenceAfterAStartOrAPause(t *testing.T) {
	follow := func(d time.Duration) func(*rotor) {
		return func(r *rotor) {
			own := r.Cluster.Members
			r.Cluster.Members = func() []peers.MemberStatus { return []peers.MemberStatus{{ID: "m2", Leader: true}} }
			r.run(d)
			r.Cluster.Members = own
		}
	}
	for name, c := range map[string]struct {
		off    time.Duration
		level  uint32
		before func(*rotor)
		raised bool
	}{
		"the first start":          {0, levelSequence, func(r *rotor) { r.run(time.Hour) }, false},
		"a restart":                {time.Second, levelSequence, func(*rotor) {}, true},
		"a day without power":      {24 * time.Hour, levelSequence, func(*rotor) {}, true},
		"an hour without a leader": {time.Second, levelSequence, func(r *rotor) { r.run(time.Hour) }, true},
		"a pause":                  {0, levelSequence, func(r *rotor) { r.Now = r.Now.Add(time.Minute) }, true},
		"a clock that catches up":  {0, levelSequence, func(r *rotor) { r.Jump(time.Hour) }, true},
		"a clock that is set back": {0, levelSequence, func(r *rotor) { r.Jump(-time.Hour) }, false},
		"older members":            {time.Second, levelSequence - 1, func(*rotor) {}, false},
		"a leader that soon fails": {time.Second, levelSequence, follow(checkInterval), true},
		"a leader that has lasted": {time.Second, levelSequence, follow(2 * followTime), false},
	} {
		r := started(t, c.off, c.level)
		want := r.State.Bundle().Sequence
		if c.before(r); c.raised {
			want = uint64(r.Now.UnixMicro())
		}
		if got, err := r.lead(); err != nil || got != want {
			t.Errorf("%s: the sequence is %d, want %d: %v", name, got, want, err)
		}
	}
}

func TestSequenceGoesByTheMajority(t *testing.T) {
	for _, wrong := range []time.Duration{year, -year} {
		r := started(t, time.Second, levelSequence)
		r.Crowd(nil)
		want := uint64(r.Now.UnixMicro())
		r.Jump(wrong)
		if got, err := r.lead(); err != nil || got != want {
			t.Errorf("with a clock that is off by %v, the sequence is %d, want %d: %v", wrong, got, want, err)
		}
	}
}

// Without a trusted clock the sequence jumps once, and follows the clock later.
func TestSequenceWaitsForATrustedClock(t *testing.T) {
	apart, alone := started(t, time.Second, levelSequence), started(t, year, levelSequence)
	apart.Crowd(map[string]time.Duration{"m2": year}, "m3")
	for name, c := range map[string]struct {
		*rotor
		settle func()
	}{
		"the clocks differ":  {apart, func() { apart.Crowd(nil) }},
		"alone after a year": {alone, func() { alone.run(SettingTime) }},
	} {
		want := c.State.Bundle().Sequence + identity.RecoveredBy
		if got, err := c.lead(); err == nil || got != want {
			t.Errorf("%s: the sequence is %d, want %d and an error: %v", name, got, want, err)
		}
		c.settle()
		if got, err := c.lead(); err != nil || got != uint64(c.Now.UnixMicro()) {
			t.Errorf("%s: later the sequence is %d, want the time: %v", name, got, err)
		}
	}
}

func TestSequenceAheadOfTheClockStillJumps(t *testing.T) {
	r := started(t, time.Second, levelSequence)
	ahead := uint64(r.Now.Add(time.Hour).UnixMicro())
	r.State.Must(r.State.RaiseSequence(t.Context(), ahead))
	if got, err := r.lead(); err != nil || got != ahead+identity.RecoveredBy {
		t.Errorf("the sequence went from %d to %d: %v", ahead, got, err)
	}
}

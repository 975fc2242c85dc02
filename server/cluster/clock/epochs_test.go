package clock

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/featurelevel"
	"countersign.io/countersign/store/txn"
)

// started returns a member that was off for that long; zero: it starts for the first time.
func started(t *testing.T, off time.Duration) *rotor {
	r := &rotor{Member: servertest.NewMember(t).WithAuthorities()}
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
		before func(*rotor)
		raised bool
	}{
		"the first start":          {0, func(r *rotor) { r.run(time.Hour) }, false},
		"a restart":                {time.Second, func(*rotor) {}, true},
		"a day without power":      {24 * time.Hour, func(*rotor) {}, true},
		"an hour without a leader": {time.Second, func(r *rotor) { r.run(time.Hour) }, true},
		"a pause":                  {0, func(r *rotor) { r.Now = r.Now.Add(time.Minute) }, true},
		"a clock that catches up":  {0, func(r *rotor) { r.Jump(time.Hour) }, true},
		"a clock that is set back": {0, func(r *rotor) { r.Jump(-time.Hour) }, false},
		"a leader that soon fails": {time.Second, follow(checkInterval), true},
		"a leader that has lasted": {time.Second, follow(2 * followTime), false},
	} {
		r := started(t, c.off)
		want := r.State.Bundle().Sequence
		c.before(r)
		if c.raised {
			want = uint64(r.Now.UnixMicro())
		}
		if got, err := r.lead(); err != nil || got != want {
			t.Errorf("%s: the sequence is %d, want %d: %v", name, got, want, err)
		}
	}
}

func TestSequenceGoesByTheMajority(t *testing.T) {
	for _, wrong := range []time.Duration{year, -year} {
		r := started(t, time.Second)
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
	apart, alone := started(t, time.Second), started(t, year)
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
	r := started(t, time.Second)
	ahead := uint64(r.Now.Add(time.Hour).UnixMicro())
	r.State.Must(r.State.RaiseSequence(t.Context(), ahead))
	if got, err := r.lead(); err != nil || got != ahead+identity.RecoveredBy {
		t.Errorf("the sequence went from %d to %d: %v", ahead, got, err)
	}
}

func (r *rotor) wantEpochs(when string, want ...epoch.Cause) {
	r.T.Helper()
	var got []epoch.Cause
	for _, e := range r.State.History().Epochs {
		got = append(got, e.Cause)
	}
	if !slices.Equal(got, want) {
		r.T.Errorf("%s: the epochs are %v, want %v", when, got, want)
	}
}

func (r *rotor) writeTwice(ctx context.Context) {
	r.State.Must(errors.Join(r.srv.BeforeWrite(ctx), r.srv.BeforeWrite(ctx)))
}

func TestEpochBeginsBeforeAWrite(t *testing.T) {
	r := started(t, 0)
	sequence := r.State.Bundle().Sequence
	r.writeTwice(t.Context())
	r.wantEpochs("at the first start", epoch.First)
	if h := r.State.History(); h.Now.Sequence != sequence || int64(h.Mark>>20) != r.Now.Unix() {
		t.Errorf("history = %+v, want sequence %d and the mark of %v", h, sequence, r.Now)
	}
	r.Now = r.Now.Add(time.Minute)
	r.writeTwice(txn.Trial(t.Context())) // the options of the write do not apply to the epoch
	r.wantEpochs("after a pause", epoch.First, epoch.Pause)
}

// A cluster that is too old for epochs may have been put back as well, so its first epoch must not be left for later.
func TestEpochWaitsOnlyForTheLevel(t *testing.T) {
	r := started(t, time.Second)
	r.State.ForceLevel(featurelevel.Epochs - 1)
	r.writeTwice(t.Context())
	r.wantEpochs("below the level")

	r.State.ForceLevel(featurelevel.Oldest)
	r.writeTwice(t.Context())
	r.wantEpochs("after the level has risen", epoch.Restart)
}

func TestWritesDoNotWaitForTheTime(t *testing.T) {
	r := started(t, time.Second)
	r.Crowd(map[string]time.Duration{"m2": year}, "m3")
	r.writeTwice(t.Context())
	r.wantEpochs("while the clocks differ", epoch.Restart)
	r.Crowd(nil)
	r.srv.resumed.due = dueEpoch{} // as at the next leader
	if got, err := r.lead(); err != nil || got != uint64(r.Now.UnixMicro()) {
		t.Errorf("later the sequence is %d, want the time: %v", got, err)
	}
	r.wantEpochs("once they agree", epoch.Restart, epoch.Restart)
}

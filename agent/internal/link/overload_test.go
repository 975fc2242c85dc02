package link

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/agent/internal/fault"
)

func TestConnectTimeout(t *testing.T) {
	for rounds, want := range map[int]time.Duration{
		0: AttemptTimeout, 1: 2 * AttemptTimeout, 2: 4 * AttemptTimeout, 3: MaxConnectTimeout, 1000: MaxConnectTimeout,
	} {
		if got := ConnectTimeout(rounds); got != want {
			t.Errorf("after %d rounds in vain: %v, want %v", rounds, got, want)
		}
	}
}

func TestAttestTimeout(t *testing.T) {
	for name, c := range map[string]struct {
		fleet              uint32
		rounds, slowRounds int
		want               time.Duration
	}{
		"an outage of a small fleet": {100, 20, 0, AttemptTimeout},
		"an outage of a large fleet": {5000, 20, 0, MaxConnectTimeout},
		"a large fleet's first try":  {5000, 0, 0, AttemptTimeout},
		"slow members":               {100, 20, 2, 4 * AttemptTimeout},
	} {
		l := New(Config{})
		l.SetFleetSize(c.fleet)
		if got := l.AttestTimeout(c.rounds, c.slowRounds); got != c.want {
			t.Errorf("%s: %v, want %v", name, got, c.want)
		}
	}
}

// TestProbeTimeout: the timeout grows when several members in a row seem to hang.
func TestProbeTimeout(t *testing.T) {
	l := New(Config{})
	for i, want := range []time.Duration{
		probeTimeout, probeTimeout, 2 * probeTimeout, 4 * probeTimeout, 8 * probeTimeout, CallTimeout, CallTimeout,
	} {
		if got := l.probeTimeout(); got != want {
			t.Errorf("after %d that hung: %v, want %v", i, got, want)
		}
		s := &Session{cancel: func(error) {}, done: make(chan struct{})}
		l.set(s, nil)
		l.Fail(s, errHung)
		l.Fail(s, errHung) // once for each session
	}
	other := &Session{cancel: func(error) {}, done: make(chan struct{})}
	l.set(other, nil)
	l.Fail(other, fault.ErrBadResponse)
	if l.hung != 7 {
		t.Errorf("counted %d", l.hung)
	}
	l.hungAt = l.hungAt.Add(-forgetHungAfter - time.Second)
	if got := l.probeTimeout(); got != probeTimeout {
		t.Errorf("long after: %v", got)
	}
}

// TestBackoff: however large the fleet, every agent notices soon that members are back.
func TestBackoff(t *testing.T) {
	l := New(Config{})
	for _, agents := range []uint32{0, 1000, 5000, 1 << 31} {
		l.SetFleetSize(agents)
		if d := l.Backoff(0); d > 100*time.Millisecond {
			t.Errorf("%d agents, the first wait: %v", agents, d)
		}
		for range 100 {
			if d := l.Backoff(1000); d < maxBackoff/2 || max(d, l.UntilNextRound(1000)) > maxBackoff {
				t.Errorf("%d agents: %v, want up to %v", agents, d, maxBackoff)
			}
		}
	}
}

// TestReconnectsAreSpreadEvenly: agents that all failed at one moment are spread over the whole period, and keep their
// slots.
func TestReconnectsAreSpreadEvenly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const agents = 1000
		var fifths [5]int
		var l *Link
		for range agents {
			l = New(Config{})
			l.SetFleetSize(5000)
			fifths[5*(l.UntilNextRound(100)-1)/maxBackoff]++
		}
		if slices.Min(fifths[:]) < agents/10 {
			t.Errorf("agents per fifth of the period: %v", fifths)
		}
		time.Sleep(l.UntilNextRound(100) + time.Second)
		if got := l.UntilNextRound(101); got != maxBackoff-time.Second {
			t.Errorf("a second after its slot the agent waits %v", got)
		}
		if got := l.UntilNextRound(1); got > time.Second {
			t.Errorf("after one failed round the agent waits %v", got)
		}
	})
}

func TestAgentThatServesRetriesSooner(t *testing.T) {
	for fleet, soon := range map[uint32]bool{0: false, 10: true, smallFleet: true, 5000: false} {
		var longest time.Duration
		for range 100 {
			l := New(Config{}) // each agent of a large fleet has its own moment
			l.SetFleetSize(fleet)
			longest = max(longest, l.UntilNextRoundServing(20))
		}
		if (longest <= servingBackoff) != soon {
			t.Errorf("with %d agents it waits up to %v", fleet, longest)
		}
	}
}

package rpc

import (
	"fmt"
	"io"
	"log/slog"
	"net/netip"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/origins"
)

func TestLimitsTotal(t *testing.T) {
	l, err := newLimits(Limits{GuestRate: 0.001, GuestBurst: 1, TotalRate: 0.001, TotalBurst: 2})
	if err != nil {
		t.Fatal(err)
	}
	addr := func(i int) error { return l.allow(identity.OriginOf(stringAddr(fmt.Sprintf("10.0.0.%d:1", i)))) }
	if err := addr(1); err != nil {
		t.Fatal(err)
	}
	for range 5 { // over its own limit: must not use up the total
		if err := addr(1); err == nil {
			t.Fatal("not limited")
		}
	}
	if err := addr(2); err != nil {
		t.Fatal(err)
	}
	if err := addr(3); err == nil || !strings.Contains(err.Error(), identity.ErrUnavailable.Error()) {
		t.Fatalf("error %v: want the total to say unavailable", err)
	}
}

type stringAddr string

func (stringAddr) Network() string  { return "tcp" }
func (s stringAddr) String() string { return string(s) }

// Strangers must not fill the log. It still shows refusals of agents, internal faults, and how many lines it left out.
func TestStrangersDoNotFillTheLog(t *testing.T) {
	w := newWorld(t)
	now := time.Now()
	w.srv.cfg.Now = func() time.Time { return now } // no time passes
	denied := fmt.Errorf("%w: no", identity.ErrDenied)
	lines := func(kind Kind, level string) int {
		n := 0
		for line := range strings.Lines(w.log.String()) {
			if strings.Contains(line, "call refused") && strings.Contains(line, "level="+level) &&
				strings.Contains(line, "caller=\""+kind.String()) {
				n++
			}
		}
		return n
	}
	const calls = 10 * strangerBurst
	for range calls {
		for _, k := range []Kind{Guest, Workload, Agent} {
			if err := w.srv.Report(Caller{Kind: k}, "/x", denied); err == nil {
				t.Fatal("a refusal became a success")
			}
		}
	}
	if n := lines(Guest, "INFO") + lines(Workload, "INFO"); n != strangerBurst {
		t.Errorf("%d lines about strangers: want %d", n, strangerBurst)
	}
	if n := lines(Agent, "INFO"); n != calls {
		t.Errorf("%d lines about agents: want all %d", n, calls)
	}
	for range calls {
		w.srv.Report(Caller{Kind: Guest}, "/x", io.EOF)
	}
	if n := lines(Guest, "ERROR"); n != strangerBurst {
		t.Errorf("%d lines about faults: want %d, whatever was refused before", n, strangerBurst)
	}
	now = now.Add(time.Second)
	w.srv.Report(Caller{Kind: Guest}, "/x", denied)
	if want := fmt.Sprintf("left_out_before=%d", 2*calls-strangerBurst); !strings.Contains(w.log.String(), want) {
		t.Errorf("the log does not say %s", want)
	}
}

func TestCallsOfASharedAddress(t *testing.T) {
	policy := origins.New([]netip.Prefix{netip.MustParsePrefix("192.0.2.1/32")}, slog.New(slog.DiscardHandler))
	l, err := newLimits(Limits{GuestRate: 1e-6, Origins: policy})
	if err != nil {
		t.Fatal(err)
	}
	for addr, want := range map[string]int{"192.0.2.1": 1600, "192.0.2.2": 100} {
		n := 0
		for l.allow(netip.MustParseAddr(addr)) == nil {
			n++
		}
		if n != want {
			t.Errorf("%s made %d calls, want %d", addr, n, want)
		}
	}
	if n := policy.Count(origins.Calls); n != 2 {
		t.Errorf("%d refusals were reported", n)
	}
}

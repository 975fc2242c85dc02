package vaultapi

import (
	"log/slog"
	"net/netip"
	"testing"
	"time"

	"countersign.io/countersign/internal/network/origins"
)

func TestCallsOfASharedAddress(t *testing.T) {
	policy := origins.New([]netip.Prefix{netip.MustParsePrefix("192.0.2.1/32")}, slog.New(slog.DiscardHandler))
	l, now := newLimits(policy), time.Now()
	for addr, want := range map[string]int{"192.0.2.1": 1600, "192.0.2.2": 100} {
		n := 0
		for l.countStranger(netip.MustParseAddrPort(addr+":1"), now) == nil {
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

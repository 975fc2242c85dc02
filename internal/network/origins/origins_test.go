package origins

import (
	"log/slog"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestFactor(t *testing.T) {
	p := New([]netip.Prefix{netip.MustParsePrefix("192.0.2.0/28"), netip.MustParsePrefix("2001:db8::7/128")}, nil)
	for origin, want := range map[string]int{
		"192.0.2.15": sharedFactor, "192.0.2.16": 1, "2001:db8::": sharedFactor, "2001:db8:0:1::": 1,
	} {
		if got := p.Factor(netip.MustParseAddr(origin)); got != want {
			t.Errorf("%s: factor %d, want %d", origin, got, want)
		}
	}
}

func TestWarnsOnceAMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		p := New(nil, slog.New(slog.NewTextHandler(&log, nil)))
		for range 90 {
			p.Reached(Calls, netip.MustParseAddr("192.0.2.1"))
			time.Sleep(time.Second)
		}
		if strings.Count(log.String(), "address=192.0.2.1") != 2 || p.Count(Calls) != 90 || p.Count(Connections) != 0 {
			t.Errorf("counted %d calls and logged:\n%s", p.Count(Calls), &log)
		}
	})
}

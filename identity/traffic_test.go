package identity

import (
	"errors"
	"math"
	"strings"
	"testing"
	"time"
)

func TestNormalizeTraffic(t *testing.T) {
	now, long := time.Unix(1e9, 0), "spiffe://example.org/"+strings.Repeat("a", 2048)
	odd := Traffic{
		Flow: Flow{
			Kind: TrafficRequest, From: long, To: "spiffe://example.org/a", Port: 1, Method: "g\n", Path: "/?k=v",
		},
		Count: math.MaxUint64, Last: now.Add(time.Hour),
	}
	got, err := NormalizeTraffic(odd, now)
	if got.Add(&got); err != nil || got.From+got.Method+got.Path != "***" || got.Count != MaxTrafficCount ||
		!got.Last.Equal(now) || now.Sub(got.First) != MaxTrafficAge {
		t.Errorf("%+v, %v", got, err)
	}
	for i, spoil := range []func(*Traffic){
		func(t *Traffic) { t.Kind = "" },
		func(t *Traffic) { t.To = Folded },
		func(t *Traffic) { t.To = long },
		func(t *Traffic) { t.From = "web" },
		func(t *Traffic) { t.From, t.Port = "", 0 },
		func(t *Traffic) { t.Count = 0 },
		func(t *Traffic) { t.Peer = "shop/web" },
		func(t *Traffic) { t.From, t.Peer, t.Port = "", "shop/web", 0 },
		func(t *Traffic) { t.Rule = "a b" },
		func(t *Traffic) { t.ShadowRule = strings.Repeat("a", 65) },
		func(t *Traffic) { t.Reason = "\x1b[2J" },
		func(t *Traffic) { t.Address = "host:1" },
		func(t *Traffic) { t.Address = "[::1%\n]:1" },
	} {
		bad := odd
		spoil(&bad)
		if _, err := NormalizeTraffic(bad, now); !errors.Is(err, ErrInvalid) {
			t.Errorf("case %d: %v", i, err)
		}
	}
}

func TestPeersAreBounded(t *testing.T) {
	longest := strings.Repeat("a", 63) + "/" + strings.Repeat("a", 253)
	for peer, want := range map[string]string{
		"shop/web": "shop/web", "db.legacy": "db.legacy", "192.0.2.1": "192.0.2.1", "192.0.2.1:4000": "192.0.2.1",
		"[fe80::1%\n]:1": "fe80::1", "::ffff:192.0.2.1": "192.0.2.1", "": Folded, Folded: Folded, "a b": Folded,
		"spiffe://example.org/a": Folded, "\x1b[2J": Folded, "--flag": Folded, strings.Repeat("a", 254): Folded,
		longest: longest, "a" + longest: Folded, longest + "a": Folded,
	} {
		f := Flow{Kind: TrafficOutside, To: "spiffe://example.org/a", Peer: peer, Port: 1}
		got, err := NormalizeTraffic(Traffic{Flow: f, Count: 1}, time.Unix(1e9, 0))
		if again, _ := NormalizeTraffic(got, got.Last); err != nil || got.Peer != want || again != got {
			t.Errorf("%q: %+v, %v", peer, got, err)
		}
	}
}

package rules

import (
	"fmt"
	"strings"
	"testing"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/server/usage"
)

func TestCountEnforcers(t *testing.T) {
	agents := map[string]*memberv1.DeliveriesResponse_Agent{
		"a": nil, "b": {TooOld: true}, "c": {Proxies: 5}, "d": {Has: true, Proxies: 2, OldProxies: []string{"web"}},
	}
	got := countEnforcers(agents)
	if got.Agents != 1 || got.Proxies != 2 || got.BehindCount != 4 {
		t.Fatalf("got %+v", got)
	}
	for i, want := range []string{"agent a  it is disc", "agent b  its version", "agent c  it is conn", "proxy web d"} {
		if !strings.HasPrefix(fmt.Sprint(got.Behind[i]), "{"+want) {
			t.Errorf("got %v, want %s", got.Behind[i], want)
		}
	}
	for i := range usage.MaxLaggards {
		agents[fmt.Sprint(i)] = nil
	}
	if got := countEnforcers(agents); len(got.Behind) != usage.MaxLaggards || got.BehindCount != usage.MaxLaggards+4 {
		t.Errorf("%d of %d are named", len(got.Behind), got.BehindCount)
	}
}

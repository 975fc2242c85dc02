package intentions

import (
	"context"
	"fmt"
	"strings"
	"testing"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/server/authority/livesvids"
)

func TestCountEnforcers(t *testing.T) {
	agents := map[string]*memberv1.DeliveriesResponse_Agent{
		"a": nil, "c": {Proxies: 5}, "d": {Has: true, Proxies: 2, OldProxies: []string{"web"}},
	}
	got := countEnforcers(agents)
	if got.Agents != 1 || got.Proxies != 2 || got.BehindCount != 3 {
		t.Fatalf("got %+v", got)
	}
	for i, want := range []string{"agent a  it is disc", "agent c  it is conn", "proxy web d"} {
		if !strings.HasPrefix(fmt.Sprint(got.Behind[i]), "{"+want) {
			t.Errorf("got %v, want %s", got.Behind[i], want)
		}
	}
	for i := range livesvids.MaxLaggards {
		agents[fmt.Sprint(i)] = nil
	}
	if got := countEnforcers(agents); len(got.Behind) != livesvids.MaxLaggards ||
		got.BehindCount != livesvids.MaxLaggards+3 {
		t.Errorf("%d of %d are named", len(got.Behind), got.BehindCount)
	}
}

func TestManyAgentsAreDescribedInParts(t *testing.T) {
	s := &Service{}
	s.cfg.Enforcement = func(context.Context, uint64) []livesvids.Enforcement {
		return make([]livesvids.Enforcement, agentChunk+1)
	}

	parts := 0
	err := s.sendEnforcement(t.Context(), anyRevision, func(*memberv1.DeliveriesResponse) error {
		parts++
		return nil
	})
	if err != nil || parts != 2 {
		t.Errorf("got %d parts and the error %v, want 2 and none", parts, err)
	}
}

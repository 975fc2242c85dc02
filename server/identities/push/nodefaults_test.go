package push

import (
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
)

func TestNodeFaultsBecomeWarnings(t *testing.T) {
	h := hubWithoutState(nil, time.Now)
	report := func(agent string, faults ...string) (x checks.Report) {
		s, err := h.OpenSession(rpc.Caller{}, agent, "test")
		if err != nil {
			t.Fatal(err)
		}
		s.setNodeFaults(faults)
		h.ExamineNodes(&x)
		return x
	}
	report("b", "cannot `mount`")
	const want = `the agent on "a", like 1 other agent, reports that it cannot "mount"`
	if got := report("a", "cannot `mount`").Findings; len(got) != 1 || got[0].What != want {
		t.Errorf("got %v, want only %q", got, want)
	}
	report("b")
	if got := report("a").Findings; len(got) != 0 {
		t.Errorf("after the repair, got %v, want nothing", got)
	}
	flood := strings.Fields(strings.Repeat("a", 1<<20) + " b c d e f g h i j")
	if got := report("a", flood...).Findings; len(got) != maxNodeFaults || len(got[0].What) > 600 {
		t.Errorf("got %d findings, want %d short ones", len(got), maxNodeFaults)
	}
}

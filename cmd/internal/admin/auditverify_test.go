package admin

import (
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/audit/anchor"
)

func TestAdviceAfterALoss(t *testing.T) {
	found := time.Date(2027, 1, 2, 3, 4, 5, 0, time.UTC)
	lost := func(member, acknowledgedBy string) anchor.Log {
		return anchor.Log{
			Member: member, Heads: []anchor.Head{{Seq: 20}},
			Loss: &anchor.Loss{FoundAt: found, AcknowledgedBy: acknowledgedBy},
		}
	}

	for name, c := range map[string]struct {
		logs    []anchor.Log
		fault   uint64
		advised bool
	}{
		"an acknowledged loss":  {[]anchor.Log{lost("ca-1", "root"), {Member: "ca-1"}}, 1, true},
		"an open alarm":         {[]anchor.Log{lost("ca-1", ""), lost("ca-1", "root")}, 1, false},
		"another member's loss": {[]anchor.Log{lost("ca-2", "root")}, 1, false},
		"a later fault":         {[]anchor.Log{lost("ca-1", "root")}, 21, false},
	} {
		rep := &audit.Report{Member: "ca-1", Faults: []audit.Fault{{Seq: c.fault, Kind: audit.Dropped}}}
		got := adviceAfterLoss(rep, &anchor.Rules{Set: &anchor.Set{Logs: c.logs}})
		if strings.Contains(got, "--since 2027-01-02T03:04:05Z") != c.advised {
			t.Errorf("%s: the advice is %q, want advice: %t", name, got, c.advised)
		}
	}
}

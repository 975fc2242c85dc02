package membership

import (
	"testing"

	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
)

func TestStalenessIsNotBlamedForALifetime(t *testing.T) {
	member := func(staleHours int64, ttl string) peers.MemberInfo {
		return peers.MemberInfo{MaxStaleness: staleHours * 3600, Settings: map[string]string{"x509_ttl": ttl}}
	}
	s := &Service{}
	s.cfg.MemberID = "a"

	for name, c := range map[string]struct {
		other peers.MemberInfo
		want  int
	}{
		"the same":                  {member(12, "12h"), 0},
		"another x509_ttl":          {member(1, "1h"), 0},
		"another max_staleness":     {member(1, "12h"), 1},
		"both differ":               {member(2, "1h"), 1},
		"a member of release 0.9.0": {member(1, ""), 1},
	} {
		x := &checks.Report{Infos: map[string]peers.MemberInfo{"a": member(12, "12h"), "b": c.other}}
		s.ExamineStaleness(t.Context(), x)
		if len(x.Findings) != c.want {
			t.Errorf("%s: findings = %v, want %d", name, x.Findings, c.want)
		}
	}
}

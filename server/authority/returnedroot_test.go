package authority

import (
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checkup"
)

func TestCheckNamesAReturnedRoot(t *testing.T) {
	warning, notice := []string{checkup.Warning}, []string{checkup.Notice}
	for name, c := range map[string]struct {
		roots        string // of each authority, oldest first; "!" marks a taint
		belowCluster bool
		age          time.Duration
		want         []string
	}{
		"after two rotations":         {"a! b! c! a", true, 0, warning},
		"renewed since":               {"a! b c a a", true, 0, warning},
		"two days later":              {"a! b c a", true, 48 * time.Hour, notice},
		"after one rotation":          {"a! b! a", true, 0, notice},
		"below another kind of CA":    {"a! b a", false, 0, warning},
		"left without a taint":        {"a b! c! a", true, 0, nil},
		"tainted long before it left": {"a! a b c a", true, 0, nil},
		"never left":                  {"a! a! a", true, 0, nil},
		"never returned":              {"a! b! c", true, 0, nil},
	} {
		now := time.Now()
		var all []identity.Authority
		for root := range strings.FieldsSeq(c.roots) {
			now = now.Add(time.Hour)
			a := identity.Authority{
				Kind: x509Kind, State: identity.AuthorityRevoked, Roots: [][]byte{{root[0]}},
				ActivatedAt: now, RevokedAt: now.Add(90 * time.Minute),
			}
			if strings.HasSuffix(root, "!") {
				a.TaintedAt = now.Add(time.Hour)
			}
			all = append(all, a)
		}
		all[len(all)-1].State = identity.AuthorityActive
		x := &checkup.Report{Now: now.Add(c.age)}
		examineReturnedRoot(x, all, c.belowCluster)
		var got []string
		for _, f := range x.Findings {
			got = append(got, f.Severity)
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: got findings of severity %v, want %v", name, got, c.want)
		}
	}
}

func TestCheckWarnsOfARestoreAfterTwoLostRoots(t *testing.T) {
	s := newSite(t)
	agent, key := s.connect(s.Node("a")), s.up.Key
	follow := func(wantWarning bool) {
		t.Helper()
		s.publish()
		for range 30 {
			s.says(agent)
			s.run(time.Second)
		}
		x := &checkup.Report{Now: s.Now}
		s.srv.ExamineRotations(t.Context(), x)
		warned := false
		for _, f := range x.Findings {
			warned = warned || (f.Severity == checkup.Warning && strings.Contains(f.Todo, "mesh/revoked.json"))
		}
		if warned != wantWarning {
			t.Errorf("got the findings %v, want a warning about a returned root = %t", x.Findings, wantWarning)
		}
	}
	for range 2 {
		s.up.Rotate(t)
		follow(false)
	}
	s.up.Root, s.up.Key = s.root, key
	follow(true)
}

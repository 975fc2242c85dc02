package presence

import (
	"slices"
	"strconv"
	"testing"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
)

func TestSharedNames(t *testing.T) {
	web := identity.Agent{Kind: node.KindJoin, Name: "web"}
	db := identity.Agent{Kind: node.KindJoin, Name: "db"}
	unnamed := identity.Agent{Kind: node.KindJoin}
	certified := identity.Agent{Kind: node.KindX509Pop, Name: "web"}
	for name, c := range map[string]struct {
		agents []identity.Agent
		want   int
	}{
		"rebuilt":                    {[]identity.Agent{web, db, web}, 1},
		"rebuilt with a certificate": {[]identity.Agent{web, certified}, 1},
		"rebuilt many times":         {slices.Repeat([]identity.Agent{web}, 50), maxSharedNames + 1},
		"two names":                  {[]identity.Agent{web, db}, 0},
		"no names":                   {[]identity.Agent{unnamed, unnamed}, 0},
		"a renewed certificate":      {[]identity.Agent{certified, certified}, 0},
	} {
		for i := range c.agents {
			c.agents[i].ID, c.agents[i].Revision = strconv.Itoa(i), uint64(i)
		}
		x := &checks.Report{}
		examineSharedNames(x, Result{}, c.agents)

		if len(x.Findings) != c.want {
			t.Fatalf("%s: the findings are %v, want %d", name, x.Findings, c.want)
		}
		if c.want == 0 {
			continue
		}
		if f := x.Findings[0]; f.Severity != checks.Notice || f.Command != "countersign agent show 0" {
			t.Errorf("%s: the first finding is %v, want a notice about the earliest agent", name, f)
		}
	}
}

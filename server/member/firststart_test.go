package member

import (
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/simnet"
	"countersign.io/countersign/server/checks"
)

func TestFirstStartSettings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := simnet.New(1, time.Millisecond)
		other, m := startVirtual(t, network, 1, ""), startVirtual(t, network, 2, "")
		foreign, own := other.memberTokenFile(t), m.memberTokenFile(t)
		old := other.memberTokenFile(t)
		if err := os.Chtimes(old, time.Time{}, time.Now().Add(-24*time.Hour)); err != nil {
			t.Fatal(err)
		}
		joinedWith := func(token string) func(*firstStart) {
			return func(f *firstStart) { f.config.JoinTokenFile, f.bootstrapped = token, false }
		}
		belowItsRoot := func(members int) func(*firstStart) {
			return func(f *firstStart) {
				f.config.JoinTokenFile, f.members = foreign, make([]identity.Member, members)
				f.authorities = []identity.Authority{{Kind: identity.AuthorityX509}}
				for _, a := range other.store.Authorities() {
					f.authorities[0].Roots = append(f.authorities[0].Roots, a.Cert)
				}
			}
		}
		for name, row := range map[string]struct {
			change func(*firstStart)
			want   string
		}{
			"no token":      {func(*firstStart) {}, ""},
			"foreign token": {func(f *firstStart) { f.config.JoinTokenFile = foreign }, "another cluster"},
			"own token":     {func(f *firstStart) { f.config.JoinTokenFile = own }, ""},
			"deleted token": {func(f *firstStart) { f.config.JoinTokenFile = own + ".gone" }, ""},
			"a device":      {func(f *firstStart) { f.config.JoinTokenFile = os.DevNull }, ""},
			"token of a forgotten root": {func(f *firstStart) {
				f.config.JoinTokenFile = foreign
				f.members = []identity.Member{{ID: other.c.Name, Address: other.c.Advertise}}
			}, ""},
			"root and members forgotten": {joinedWith(old), ""},
			"foreign token after a join": {joinedWith(foreign), "another cluster"},
			"token that was never used":  {func(f *firstStart) { f.config.JoinTokenFile = old }, "another cluster"},
			"alone below the same root":  {belowItsRoot(1), "another cluster"},
			"first of three below it":    {belowItsRoot(3), ""},

			"ignored backup":  {func(f *firstStart) { f.config.Backup.Restore = "monday" }, "not restored"},
			"restored backup": {func(f *firstStart) { f.config.Backup.Restore, f.bootstrapped = "monday", false }, ""},
			"newest backup":   {func(f *firstStart) { f.config.Backup.Restore = config.RestoreNewest }, ""},
			"first algorithm": {func(f *firstStart) { f.config.CA.Algorithm = "ec-p384" }, "only for a new CA"},
			"other algorithm": {func(f *firstStart) { f.config.CA.JWTAlgorithm = "RS256" }, "signs with ES256"},
		} {
			f := firstStart{new(*m.c), true, m.store.Members(), m.store.Authorities()}
			row.change(&f)
			var x checks.Report
			f.examine(t.Context(), &x)
			got := ""
			for _, found := range x.Findings {
				got += found.What
			}
			if (got == "") != (row.want == "") || !strings.Contains(got, row.want) {
				t.Errorf("%s: found %q, want %q", name, got, row.want)
			}
		}
	})
}

package server_test

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/identities/federations"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/store/storetest"
)

func TestExamineFindsNothing(t *testing.T) {
	x := world.NewExamined(t)
	x.SetHealth(world.ThreeSay(nil), nil)
	if got := x.Examine(t); len(got) != 0 {
		t.Errorf("found %q", got)
	}
}

func TestExamine(t *testing.T) {
	x := world.NewExamined(t)
	for name, row := range map[string]struct {
		health []peers.MemberHealth
		want   []string // each of them in one finding, and there are no others
	}{
		"one is down": {
			world.ThreeSay(func(h *peers.MemberHealth, _ *peers.MemberInfo) {
				h.Reachable, h.Problem = false, "no route"
			}),
			[]string{
				"error members member m3: the member cannot be reached: no route",
				"warning members cluster: if one more member fails",
			},
		},
		"no leader": {
			[]peers.MemberHealth{
				world.MemberSays("m1", func(h *peers.MemberHealth, _ *peers.MemberInfo) { h.Leader = false }),
				world.MemberSays("m2", nil), world.MemberSays("m3", nil),
			}, []string{"error members cluster: the cluster has no leader"},
		},
		"one alone": {
			[]peers.MemberHealth{world.MemberSays("m1", nil)},
			[]string{"notice members cluster: the cluster has only one voting member"},
		},
		"two": {
			[]peers.MemberHealth{world.MemberSays("m1", nil), world.MemberSays("m2", nil)},
			[]string{"notice members cluster: the cluster has an even number of voters, and 2 members tolerate"},
		},
		"does not issue": {
			world.ThreeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) {
				i.Issuing, i.NotIssuingBecause = false, "its disk"
			}), []string{"error members member m3: the member is not issuing SVIDs: its disk"},
		},
		"behind": {world.ThreeSay(func(h *peers.MemberHealth, _ *peers.MemberInfo) {
			h.Applied, h.Commit = 1, 1
		}), nil},
		"clock ahead": {
			world.ThreeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) {
				i.Now = time.Now().Add(4 * time.Second)
			}),
			[]string{"warning clock member m3: this member's clock is"},
		},
		"clock far behind": {
			world.ThreeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.Now = time.Now().Add(-time.Minute) }),
			[]string{"error clock member m3: this member's clock is 1m0"},
		},
		"tells no time": {world.ThreeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) {
			i.Now = time.Time{}
		}), nil},
		"mixed versions": {
			world.ThreeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.Version = "older" }),
			[]string{"warning versions cluster: members run different versions: older on m3; test on m1, m2"},
		},
		"a member from before the last release": {
			world.ThreeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.Version, i.Level = "older", 9 }),
			[]string{
				"warning versions cluster: members run different versions",
				"error versions member m3: the member is too old to run beside this release",
			},
		},
		"disk": {
			world.ThreeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.DiskFree = 5 << 30 }),
			[]string{"warning disk member m3: the member's disk has only 5% free"},
		},
		"key beside data": {
			world.ThreeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) {
				i.KEK = "file:/var/lib/countersign/kek"
			}),
			[]string{"notice kek member m3: the member's seal key is a local file"},
		},
		"old backup": {
			world.ThreeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) {
				i.BackupAt = time.Now().Add(-3 * time.Hour)
			}),
			[]string{"error backups member m3: the member's newest backup is 3 hours old"},
		},
		"no backup, started": {
			world.ThreeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.BackupAt = time.Time{} }), nil,
		},
		"no backup": {world.ThreeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) {
			i.BackupAt, i.StartedAt = time.Time{}, time.Now().Add(-9*time.Hour)
		}), []string{"error backups member m3: the member has made no backup"}},
		"other admins": {
			world.ThreeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.Admins = strings.Repeat("ab", 16) }),
			[]string{"warning admins member m3: admin.ids"},
		},
	} {
		x.SetHealth(row.health, nil)
		got := x.Examine(t)
		for _, want := range row.want {
			if !slices.ContainsFunc(got, func(s string) bool { return strings.HasPrefix(s, want) }) {
				t.Errorf("%s: %q is not in %q", name, want, got)
			}
		}
		if len(got) != len(row.want) {
			t.Errorf("%s: found %q", name, got)
		}
	}
	none := func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.BackupEvery = 0 }
	x.SetHealth([]peers.MemberHealth{world.MemberSays("m1", none), world.MemberSays("m2", none), world.MemberSays("m3",
		none)}, nil)
	if got := x.Examine(t); len(got) != 1 ||
		!strings.HasPrefix(got[0], "notice backups cluster: no member has scheduled backups") {
		t.Errorf("found %q", got)
	}
	x.SetHealth(nil, fmt.Errorf("%w: nobody answers", identity.ErrUnavailable))
	if got := x.Examine(t); len(got) != 1 ||
		!strings.HasPrefix(got[0], "error members cluster: cannot get the status of the members") {
		t.Errorf("found %q", got)
	}
}

func TestExamineAuthorities(t *testing.T) {
	trust := &world.MutedTrust{}
	x := world.NewExamined(t, func(c *server.Config) {
		trust.State, c.State = world.StoreOf(c), trust
		c.Sealing.TermOf = func(sealed []byte) (uint32, bool) { return 1, strings.HasPrefix(string(sealed), "sealed") }
	})
	x.SetHealth(world.ThreeSay(nil), nil)
	if got := x.Examine(t); len(got) != 0 {
		t.Fatalf("found %q", got)
	}
	trust.Muted.Store(true) // the CA keeps its good authority, so the only findings are about the records
	set := func(edit func(*identity.Authority)) {
		x.State.EditAuthorities(func(a *identity.Authority) {
			if a.Kind == identity.AuthorityX509 {
				edit(a)
			}
		})
	}
	life := func(before, left time.Duration) func(*identity.Authority) {
		return func(a *identity.Authority) { a.NotBefore, a.NotAfter = time.Now().Add(-before), time.Now().Add(left) }
	}
	for _, row := range []struct {
		edit func(*identity.Authority)
		want string
	}{
		{life(90*24*time.Hour, 10*24*time.Hour), "warning authorities x509 authority "},
		{life(97*24*time.Hour, 3*24*time.Hour), "error authorities x509 authority "},
		{life(9*24*time.Hour, 20*time.Hour), "error authorities x509 authority "},
		{life(100*24*time.Hour, -time.Hour), "error authorities x509 authority "},
		{life(time.Hour, 23*time.Hour), ""}, // a short one, and new
		{func(a *identity.Authority) { a.SealedKey = []byte("plain") }, "error authorities x509 authority "},
		{func(a *identity.Authority) { a.SealedKey = nil }, "error authorities x509 authority "},
		{func(a *identity.Authority) { a.SealedKey, a.KeyURI = nil, "pkcs11:x" }, ""},
		{func(a *identity.Authority) {
			a.State = identity.AuthorityRetiring
		}, "error authorities cluster: there is no active x509 authority"},
	} {
		set(row.edit)
		got := x.Examine(t)
		if (len(got) == 1) != (row.want != "") || row.want != "" && !strings.HasPrefix(got[0], row.want) {
			t.Errorf("found %q, want %q", got, row.want)
		}
	}
}

// An agent gets time to acknowledge, and is reported after that.
func TestExamineAgents(t *testing.T) {
	t.Parallel()
	x := world.NewExamined(t)
	x.SetHealth(world.ThreeSay(nil), nil)
	a, _ := x.Agent(t, "slow", "")
	s, err := x.Services.Push.OpenSession(rpc.Caller{}, a.ID, "test")
	if err != nil {
		t.Fatal(err)
	}
	defer x.Services.Push.RemoveSession(s)
	if got := x.Examine(t); len(got) != 1 ||
		!strings.HasPrefix(got[0], "warning agents agent "+a.ID+
			": the current trust bundle has not been acknowledged (has sequence 0,") {
		t.Errorf("found %q", got)
	}
}

func TestExamineTellsNotTooMuch(t *testing.T) {
	x := world.NewExamined(t)
	x.SetHealth([]peers.MemberHealth{world.MemberSays("m1", nil)}, nil)
	for i := range 40 {
		x.SetHealth(append(x.Health, world.MemberSays(fmt.Sprintf("n%02d", i),
			func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.DiskFree = 1 << 30 })), nil)
	}
	got := x.Examine(t)
	if len(got) != checks.MaxFindings+1 || !strings.Contains(got[len(got)-1], "20 similar findings") {
		t.Errorf("found %d: %q", len(got), got)
	}
}

// A long-absent agent is reported, unless a member that might serve it does not answer.
func TestExamineAbsentAgents(t *testing.T) {
	x := world.NewExamined(t)
	x.SetHealth(world.ThreeSay(nil), nil)
	gone, _ := x.Agent(t, "gone", "")
	banned, _ := x.Agent(t, "banned", "")
	if err := x.State.BanAgent(servertest.Context(t), banned.ID); err != nil {
		t.Fatal(err)
	}
	if got := x.Examine(t); len(got) != 0 {
		t.Errorf("one that has just been attested: %q", got)
	}
	x.Ahead.Store(int64(30 * time.Minute))
	x.SetHealth(world.ThreeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.Now = time.Time{} }), nil)
	absent := func() (n int) {
		for _, f := range x.Examine(t) {
			if strings.Contains(f, "connected to any member") {
				n++
				if !strings.HasPrefix(f, "warning agents agent "+gone.ID) {
					t.Errorf("found %q", f)
				}
			}
		}
		return n
	}
	if n := absent(); n != 1 {
		t.Errorf("%d are absent", n)
	}
	if err := x.State.PutMember(servertest.Context(t), identity.Member{ID: "m2", Address: "127.0.0.1:1"}); err != nil {
		t.Fatal(err)
	}
	if n := absent(); n != 0 {
		t.Errorf("m2 cannot be asked, and %d are absent", n)
	}
}

// An expired root, or one that expires soon without a successor, is reported, both in our bundle and in a partner's.
func TestExamineRoots(t *testing.T) {
	w, f := world.NewFederatedWorld(t)
	now := time.Now()
	fresh, old, gone := servertest.RootUntil(t, now.Add(900*time.Hour)), servertest.RootUntil(t, now.Add(20*time.Hour)),
		servertest.RootUntil(t, now.Add(-time.Hour))
	name := regexp.MustCompile(`"CN=root [^"]*" `)
	examine := func() (out []string) {
		x := &checks.Report{Now: time.Now()}
		all := w.Server.Checks()
		all[slices.IndexFunc(all, func(c checks.Runnable) bool { return c.Name == "roots" })].Run(t.Context(), x)
		for _, found := range x.Findings {
			if found.Todo == "" {
				t.Errorf("%v says not what to do", found)
			}
			out = append(out, found.Severity+" "+found.Where+": "+name.ReplaceAllString(found.What, ""))
		}
		return out
	}
	expect := func(what string, want ...string) {
		t.Helper()
		got := examine()
		slices.Sort(got) // the bundle is sorted by the bytes of its roots, which are random
		slices.Sort(want)
		if len(got) != len(want) {
			t.Fatalf("%s: found %q, want %q", what, got, want)
		}
		for i := range want {
			if !strings.HasPrefix(got[i], want[i]) {
				t.Errorf("%s: found %q, want %q", what, got[i], want[i])
			}
		}
	}
	expect("its own authority alone")
	publish := func(roots ...[]byte) {
		w.State.Install(func(s *storetest.Snapshot) {
			clear(s.Authorities)
			s.PutAuthority(identity.Authority{
				ID: "a", Kind: identity.AuthorityX509, State: identity.AuthorityActive, Upstream: "disk:x",
				Roots: roots[:1],
			})
		})
		w.State.Commit("put_foreign", now, identity.Foreign{Source: identity.SourceUpstream, X509: roots})
	}
	publish(old, fresh, gone)
	expect("below an upstream",
		`warning trust bundle: the root expires at`, `warning trust bundle: the root expired at`)
	publish(fresh)
	expect("a root that lasts")

	for _, row := range []struct {
		roots [][]byte
		want  []string
	}{
		{[][]byte{fresh}, nil},
		{[][]byte{old, fresh}, nil},  // it rotates
		{[][]byte{gone, fresh}, nil}, // the next fetch drops the expired root
		{[][]byte{gone, old}, []string{`warning trust domain other.org: the trust domain's last root expires at`}},
		{[][]byte{gone}, []string{`error trust domain other.org: the trust domain's last root expired at`}},
	} {
		f.Keep(identity.Federation{TrustDomain: "other.org", Bundle: &identity.FederatedBundle{X509: row.roots}})
		expect("a partner", row.want...)
	}
}

// An unreadable partner is first a notice, because the next attempt may succeed.
func TestExaminePartners(t *testing.T) {
	w, f := world.NewFederatedWorld(t) // not started: the test sets the partners' status
	examine := func() (out []string) {
		x := &checks.Report{Now: time.Now()}
		w.Services.Federations.ExamineEndpoints(servertest.Context(t), x)
		for _, found := range x.Findings {
			out = append(out, found.Severity+" "+found.Where+": "+found.What)
		}
		return out
	}
	if got := examine(); len(got) != 0 {
		t.Errorf("without partners: %q", got)
	}
	f.Keep(identity.Federation{TrustDomain: "other.org"})
	if got := examine(); len(got) != 1 ||
		!strings.HasPrefix(got[0], "error trust domain other.org: this cluster has no bundle") {
		t.Errorf("without a bundle: %q", got)
	}
	f.Keep(identity.Federation{
		TrustDomain: "other.org",
		Bundle:      &identity.FederatedBundle{Sequence: 3, X509: [][]byte{world.ForeignRoot(t, "other.org")}},
	})
	for _, row := range []struct {
		status identity.FederationStatus
		want   string
	}{
		{identity.FederationStatus{LastSuccess: time.Now()}, ""},
		{
			identity.FederationStatus{Failures: 1, LastError: "no route"},
			"notice trust domain other.org: cannot read the bundle endpoint (1 failure,",
		},
		{
			identity.FederationStatus{Failures: 7, LastError: "no route", LastSuccess: time.Now().Add(-time.Hour)},
			"warning trust domain other.org: cannot read the bundle endpoint (7 failures in a row, last read at",
		},
		{
			identity.FederationStatus{Warning: "its sequence went back"},
			"warning trust domain other.org: the trust domain's published bundle has a problem",
		},
	} {
		f.Mu.Lock()
		f.Statuses["other.org"] = row.status
		f.Mu.Unlock()
		got := examine()
		if (len(got) == 1) != (row.want != "") || row.want != "" && !strings.HasPrefix(got[0], row.want) {
			t.Errorf("%+v: found %q", row.status, got)
		}
		if n := w.Server.PartnersUnread(); n != min(1, row.status.Failures) {
			t.Errorf("%+v: %d are counted as unread", row.status, n)
		}
		long := slices.ContainsFunc(w.Server.Degraded(), func(line string) bool {
			return strings.Contains(line, "federation with other.org")
		})
		if long != (row.status.Failures >= federations.ToleratedFailures) {
			t.Errorf("%+v: degraded by it: %t", row.status, long)
		}
	}
}

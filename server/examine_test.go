package server

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/federations"
	"countersign.io/countersign/server/peers"
	"countersign.io/countersign/server/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/storetest"
)

// examined is a world whose members' health the test sets.
type examined struct {
	*world
	healthMu sync.Mutex // the leader's background tasks read the health too
	health   []peers.MemberHealth
	err      error
}

func (x *examined) setHealth(health []peers.MemberHealth, err error) {
	x.healthMu.Lock()
	defer x.healthMu.Unlock()
	x.health, x.err = health, err
}

// madeAt returns the time that the members report in a health.
func madeAt(all []peers.MemberHealth) time.Time {
	for _, h := range all {
		if info, err := peers.ParseMemberInfo(h.Info); err == nil && h.ID == "m1" {
			return info.Now
		}
	}
	return time.Time{}
}

// asOf moves a health's times to now, so that a delayed test does not find wrong clocks.
func asOf(now time.Time, all []peers.MemberHealth) []peers.MemberHealth {
	late := now.Sub(madeAt(all))
	out := slices.Clone(all)
	for i, h := range out {
		info, err := peers.ParseMemberInfo(h.Info)
		if err != nil || info.Now.IsZero() {
			continue
		}
		info.Now = info.Now.Add(late)
		if raw, err := info.Marshal(); err == nil {
			out[i].Info = raw
		}
	}
	return out
}

// memberSays returns a healthy member's health with an edited info.
func memberSays(id string, edit func(*peers.MemberHealth, *peers.MemberInfo)) peers.MemberHealth {
	h := peers.MemberHealth{
		MemberStatus: peers.MemberStatus{ID: id, Voter: true, Leader: id == "m1"}, Reachable: true,
		Applied: 10, Commit: 10,
	}
	info := peers.MemberInfo{
		Version: "test", Level: store.Level, IssuerRenamed: true,
		StartedAt: time.Now().Add(-time.Hour), DiskFree: 50 << 30, DiskTotal: 100 << 30,
		Issuing: true, KEK: "pkcs11:x", Now: time.Now().UTC(),
		BackupEvery: 3600, BackupAt: time.Now().Add(-time.Minute),
	}
	if edit != nil {
		edit(&h, &info)
	}
	raw, err := info.Marshal()
	if err != nil {
		panic(err)
	}
	if h.Reachable {
		h.Info = raw
	}
	return h
}

func newExamined(t *testing.T, edits ...func(*Config)) *examined {
	x := &examined{}
	x.world = newWorld(t, append(edits, func(c *Config) {
		c.Cluster.Health = func(context.Context) ([]peers.MemberHealth, error) {
			x.healthMu.Lock()
			defer x.healthMu.Unlock()
			return asOf(time.Now(), x.health), x.err
		}
	})...).start(t)
	return x
}

func (x *examined) examine(t *testing.T) (out []string) {
	t.Helper()
	res, err := adminv1.NewCheckupClient(dialWith(t, x.socket, insecure.NewCredentials())).
		Examine(servertest.Context(t), &adminv1.ExamineRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if res.MemberId != "m1" || res.TrustDomain != "example.org" || len(res.Examined) < 8 {
		t.Errorf("examined %v at %s of %s", res.Examined, res.MemberId, res.TrustDomain)
	}
	for _, f := range res.Findings {
		if f.Where == "" || f.What == "" || f.Todo == "" {
			t.Errorf("a finding that does not say all: %v", f)
		}
		out = append(out, f.Severity+" "+f.Check+" "+f.Where+": "+f.What)
	}
	return out
}

func threeSay(edit func(*peers.MemberHealth, *peers.MemberInfo)) []peers.MemberHealth {
	return []peers.MemberHealth{memberSays("m1", nil), memberSays("m2", nil), memberSays("m3", edit)}
}

func TestExamineFindsNothing(t *testing.T) {
	x := newExamined(t)
	x.setHealth(threeSay(nil), nil)
	if got := x.examine(t); len(got) != 0 {
		t.Errorf("found %q", got)
	}
}

func TestExamine(t *testing.T) {
	x := newExamined(t)
	for name, row := range map[string]struct {
		health []peers.MemberHealth
		want   []string // each of them in one finding, and there are no others
	}{
		"one is down": {
			threeSay(func(h *peers.MemberHealth, _ *peers.MemberInfo) { h.Reachable, h.Problem = false, "no route" }),
			[]string{
				"error members member m3: the member cannot be reached: no route",
				"warning members cluster: if one more member fails",
			},
		},
		"no leader": {
			[]peers.MemberHealth{
				memberSays("m1", func(h *peers.MemberHealth, _ *peers.MemberInfo) { h.Leader = false }),
				memberSays("m2", nil), memberSays("m3", nil),
			}, []string{"error members cluster: the cluster has no leader"},
		},
		"one alone": {
			[]peers.MemberHealth{memberSays("m1", nil)},
			[]string{"notice members cluster: the cluster has only one voting member"},
		},
		"two": {
			[]peers.MemberHealth{memberSays("m1", nil), memberSays("m2", nil)},
			[]string{"notice members cluster: the cluster has an even number of voters, and 2 members tolerate"},
		},
		"does not issue": {
			threeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) {
				i.Issuing, i.NotIssuingBecause = false, "its disk"
			}), []string{"error members member m3: the member is not issuing SVIDs: its disk"},
		},
		"behind": {threeSay(func(h *peers.MemberHealth, _ *peers.MemberInfo) { h.Applied, h.Commit = 1, 1 }), nil},
		"clock ahead": {
			threeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.Now = time.Now().Add(4 * time.Second) }),
			[]string{"warning clock member m3: this member's clock is"},
		},
		"clock far behind": {
			threeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.Now = time.Now().Add(-time.Minute) }),
			[]string{"error clock member m3: this member's clock is 1m0"},
		},
		"tells no time": {threeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.Now = time.Time{} }), nil},
		"mixed versions": {
			threeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.Version = "older" }),
			[]string{"warning versions cluster: members run different versions: older on m3; test on m1, m2"},
		},
		"a member from before the last release": {
			threeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.Version, i.Level = "older", 9 }),
			[]string{
				"warning versions cluster: members run different versions",
				"error versions member m3: the member is too old to run beside this release",
			},
		},
		"disk": {
			threeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.DiskFree = 5 << 30 }),
			[]string{"warning disk member m3: the member's disk has only 5% free"},
		},
		"key beside data": {
			threeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.KEK = "file:/var/lib/countersign/kek" }),
			[]string{"notice kek member m3: the member's key-encryption key is a local file"},
		},
		"old backup": {
			threeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.BackupAt = time.Now().Add(-3 * time.Hour) }),
			[]string{"error backups member m3: the member's newest backup is 3 hours old"},
		},
		"no backup, started": {
			threeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.BackupAt = time.Time{} }), nil,
		},
		"no backup": {threeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) {
			i.BackupAt, i.StartedAt = time.Time{}, time.Now().Add(-9*time.Hour)
		}), []string{"error backups member m3: the member has made no backup"}},
		"other admins": {
			threeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.Admins = strings.Repeat("ab", 16) }),
			[]string{"warning admins member m3: admin.ids"},
		},
	} {
		x.setHealth(row.health, nil)
		got := x.examine(t)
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
	x.setHealth([]peers.MemberHealth{memberSays("m1", none), memberSays("m2", none), memberSays("m3", none)}, nil)
	if got := x.examine(t); len(got) != 1 ||
		!strings.HasPrefix(got[0], "notice backups cluster: no member has scheduled backups") {
		t.Errorf("found %q", got)
	}
	x.setHealth(nil, fmt.Errorf("%w: nobody answers", identity.ErrUnavailable))
	if got := x.examine(t); len(got) != 1 ||
		!strings.HasPrefix(got[0], "error members cluster: cannot get the status of the members") {
		t.Errorf("found %q", got)
	}
}

// mutedTrust keeps changes from its watcher once muted is set.
type mutedTrust struct {
	*storetest.State
	muted atomic.Bool
}

func (m *mutedTrust) Watch(ctx context.Context, f func([]identity.Change)) error {
	return m.State.Watch(ctx, func(changes []identity.Change) {
		if !m.muted.Load() {
			f(changes)
		}
	})
}

func TestExamineAuthorities(t *testing.T) {
	trust := &mutedTrust{}
	x := newExamined(t, func(c *Config) {
		trust.State, c.State = storeOf(c), trust
		c.Sealing.TermOf = func(sealed []byte) (uint32, bool) { return 1, strings.HasPrefix(string(sealed), "sealed") }
	})
	x.setHealth(threeSay(nil), nil)
	if got := x.examine(t); len(got) != 0 {
		t.Fatalf("found %q", got)
	}
	trust.muted.Store(true) // the CA keeps its good authority, so the only findings are about the records
	set := func(edit func(*identity.Authority)) {
		x.state.EditAuthorities(func(a *identity.Authority) {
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
		got := x.examine(t)
		if (len(got) == 1) != (row.want != "") || row.want != "" && !strings.HasPrefix(got[0], row.want) {
			t.Errorf("found %q, want %q", got, row.want)
		}
	}
}

// An agent gets time to acknowledge, and is reported after that.
func TestExamineAgents(t *testing.T) {
	t.Parallel()
	x := newExamined(t)
	x.setHealth(threeSay(nil), nil)
	a, _ := x.agent(t, "slow", "")
	s, err := x.srv.push.OpenSession(rpc.Caller{}, a.ID, "test")
	if err != nil {
		t.Fatal(err)
	}
	defer x.srv.push.RemoveSession(s)
	if got := x.examine(t); len(got) != 1 ||
		!strings.HasPrefix(got[0], "warning agents agent "+a.ID+
			": the current trust bundle has not been acknowledged (has sequence 0,") {
		t.Errorf("found %q", got)
	}
}

func TestExamineTellsNotTooMuch(t *testing.T) {
	x := newExamined(t)
	x.setHealth([]peers.MemberHealth{memberSays("m1", nil)}, nil)
	for i := range 40 {
		x.setHealth(append(x.health, memberSays(fmt.Sprintf("n%02d", i),
			func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.DiskFree = 1 << 30 })), nil)
	}
	got := x.examine(t)
	if len(got) != checks.MaxFindings+1 || !strings.Contains(got[len(got)-1], "20 similar findings") {
		t.Errorf("found %d: %q", len(got), got)
	}
}

// A long-absent agent is reported, unless a member that might serve it does not answer.
func TestExamineAbsentAgents(t *testing.T) {
	x := newExamined(t)
	x.setHealth(threeSay(nil), nil)
	gone, _ := x.agent(t, "gone", "")
	banned, _ := x.agent(t, "banned", "")
	if err := x.state.BanAgent(servertest.Context(t), banned.ID); err != nil {
		t.Fatal(err)
	}
	if got := x.examine(t); len(got) != 0 {
		t.Errorf("one that has just been attested: %q", got)
	}
	x.ahead.Store(int64(30 * time.Minute))
	x.setHealth(threeSay(func(_ *peers.MemberHealth, i *peers.MemberInfo) { i.Now = time.Time{} }), nil)
	absent := func() (n int) {
		for _, f := range x.examine(t) {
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
	if err := x.state.PutMember(servertest.Context(t), identity.Member{ID: "m2", Address: "127.0.0.1:1"}); err != nil {
		t.Fatal(err)
	}
	if n := absent(); n != 0 {
		t.Errorf("m2 cannot be asked, and %d are absent", n)
	}
}

// An expired root, or one that expires soon without a successor, is reported, both in our bundle and in a partner's.
func TestExamineRoots(t *testing.T) {
	w, f := newFederatedWorld(t)
	now := time.Now()
	fresh, old, gone := servertest.RootUntil(t, now.Add(900*time.Hour)), servertest.RootUntil(t, now.Add(20*time.Hour)),
		servertest.RootUntil(t, now.Add(-time.Hour))
	name := regexp.MustCompile(`"CN=root [^"]*" `)
	examine := func() (out []string) {
		x := &checks.Report{Now: time.Now()}
		all := w.srv.checks()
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
		w.state.Install(func(s *storetest.Snapshot) {
			clear(s.Authorities)
			s.PutAuthority(identity.Authority{
				ID: "a", Kind: identity.AuthorityX509, State: identity.AuthorityActive, Upstream: "disk:x",
				Roots: roots[:1],
			})
		})
		w.state.Commit("put_foreign", now, identity.Foreign{Source: identity.SourceUpstream, X509: roots})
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
		f.keep(identity.Federation{TrustDomain: "other.org", Bundle: &identity.FederatedBundle{X509: row.roots}})
		expect("a partner", row.want...)
	}
}

// An unreadable partner is first a notice, because the next attempt may succeed.
func TestExaminePartners(t *testing.T) {
	w, f := newFederatedWorld(t) // not started: the test sets the partners' status
	examine := func() (out []string) {
		x := &checks.Report{Now: time.Now()}
		w.srv.partners.ExamineEndpoints(servertest.Context(t), x)
		for _, found := range x.Findings {
			out = append(out, found.Severity+" "+found.Where+": "+found.What)
		}
		return out
	}
	if got := examine(); len(got) != 0 {
		t.Errorf("without partners: %q", got)
	}
	f.keep(identity.Federation{TrustDomain: "other.org"})
	if got := examine(); len(got) != 1 ||
		!strings.HasPrefix(got[0], "error trust domain other.org: this cluster has no bundle") {
		t.Errorf("without a bundle: %q", got)
	}
	f.keep(identity.Federation{
		TrustDomain: "other.org",
		Bundle:      &identity.FederatedBundle{Sequence: 3, X509: [][]byte{foreignRoot(t, "other.org")}},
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
		f.mu.Lock()
		f.status["other.org"] = row.status
		f.mu.Unlock()
		got := examine()
		if (len(got) == 1) != (row.want != "") || row.want != "" && !strings.HasPrefix(got[0], row.want) {
			t.Errorf("%+v: found %q", row.status, got)
		}
		if n := w.srv.partners.Unread(); n != min(1, row.status.Failures) {
			t.Errorf("%+v: %d are counted as unread", row.status, n)
		}
		long := slices.ContainsFunc(w.srv.Degraded(), func(line string) bool {
			return strings.Contains(line, "federation with other.org")
		})
		if long != (row.status.Failures >= federations.ToleratedFailures) {
			t.Errorf("%+v: degraded by it: %t", row.status, long)
		}
	}
}

package store

import (
	"context"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func TestJoinToken(t *testing.T) {
	s, w, _ := newStore(t)
	ctx := t.Context()
	tok := token("t1", identity.JoinAgent, now.Add(time.Minute))
	tok.KubeCluster, tok.KubeNode = "prod", "node-1"
	tok.UsedAt = now // the store overrides this
	if err := w.CreateJoinToken(ctx, tok); err != nil {
		t.Fatal(err)
	}
	if err := w.CreateJoinToken(ctx, token("t2", identity.JoinServer, now.Add(time.Minute))); err != nil {
		t.Fatal(err)
	}
	use := func(at time.Time, secret, purpose string) (identity.JoinToken, error) {
		return w.UseJoinToken(ctx, at, hashOf(secret), purpose)
	}

	_, err := use(now, "t1", identity.JoinServer)
	wantErr(t, err, identity.ErrDenied, "t1", "agent", "server")
	_, err = use(now, "guess", identity.JoinAgent)
	wantErr(t, err, identity.ErrUnauthenticated, "unknown join token")
	_, err = w.UseJoinToken(ctx, now, nil, identity.JoinAgent)
	wantErr(t, err, identity.ErrUnauthenticated)
	_, err = use(now.Add(time.Minute), "t2", identity.JoinServer)
	wantErr(t, err, identity.ErrUnauthenticated, "t2", "expired")

	got := must[identity.JoinToken](t)(use(now.Add(time.Second), "t1", identity.JoinAgent)) // after the wrong purpose
	tok.UsedAt = now.Add(time.Second)
	if !reflect.DeepEqual(got, tok) {
		t.Fatalf("used %+v, want %+v", got, tok)
	}
	_, err = use(now.Add(2*time.Second), "t1", identity.JoinAgent)
	wantErr(t, err, identity.ErrPrecondition, "t1", "was already used at")
	_, err = use(now.Add(time.Hour), "t1", identity.JoinAgent)
	wantErr(t, err, identity.ErrPrecondition, "was already used at") // more telling than expired

	wantErr(t, w.CreateJoinToken(ctx, token("t1", identity.JoinAgent, now)), identity.ErrExists, "t1")
	other := token("t1", identity.JoinAgent, now.Add(time.Minute))
	other.Hash = hashOf("other secret") // the ID names an agent: it must not be given twice
	wantErr(t, w.CreateJoinToken(ctx, other), identity.ErrExists, "t1")
	for _, bad := range []identity.JoinToken{
		{}, {ID: "x", Hash: []byte("short"), Purpose: "agent", ExpiresAt: now},
		{ID: "x", Hash: hashOf("x"), Purpose: "root", ExpiresAt: now},
		{ID: "x", Hash: hashOf("x"), Purpose: "agent"},
		{ID: "a/b", Hash: hashOf("x"), Purpose: "agent", ExpiresAt: now},
	} {
		wantErr(t, w.CreateJoinToken(ctx, bad), identity.ErrInvalid)
	}
	checkConsistent(t, s)
}

func TestJoinTokenAdmitsOneOfMany(t *testing.T) {
	_, w, _ := newStore(t)
	if err := w.CreateJoinToken(t.Context(), token("t", identity.JoinAgent, now.Add(time.Minute))); err != nil {
		t.Fatal(err)
	}
	var admitted atomic.Int32
	var wg sync.WaitGroup
	for range 20 {
		wg.Go(func() {
			if _, err := w.UseJoinToken(t.Context(), now, hashOf("t"), identity.JoinAgent); err == nil {
				admitted.Add(1)
			}
		})
	}
	wg.Wait()
	if n := admitted.Load(); n != 1 {
		t.Errorf("%d were admitted", n)
	}
}

func TestAgents(t *testing.T) {
	s, w, _ := newStore(t)
	ctx := t.Context()
	in := agent("one")
	in.Banned, in.Revision = true, 9 // the store overrides this
	got := must[identity.Agent](t)(w.PutAgent(ctx, in))
	if got.Banned || got.Revision != 2 {
		t.Fatalf("put %+v", got)
	}
	if have, ok := s.Agent(in.ID); !ok || !reflect.DeepEqual(*have, got) {
		t.Fatalf("stored %+v", have)
	}
	if again := must[identity.Agent](t)(w.PutAgent(ctx, in)); again.Revision != 3 {
		t.Fatalf("put again: %+v", again)
	}
	if err := w.EvictAgent(ctx, in.ID); err != nil {
		t.Fatal(err)
	}
	if _, ok := s.Agent(in.ID); ok {
		t.Fatal("the evicted agent is still there")
	}
	must[identity.Agent](t)(w.PutAgent(ctx, in)) // an evicted agent may come again

	for range 2 { // banning again does nothing
		if err := w.BanAgent(ctx, in.ID); err != nil {
			t.Fatal(err)
		}
	}
	if have, ok := s.Agent(in.ID); !ok || !have.Banned || have.Revision != 6 {
		t.Fatalf("banned: %+v", have)
	}
	_, err := w.PutAgent(ctx, in)
	wantErr(t, err, identity.ErrDenied, in.ID, "banned")
	wantErr(t, w.EvictAgent(ctx, in.ID), identity.ErrPrecondition, "banned") // or the ban would be gone
	_, err = w.PutAgent(ctx, in)
	wantErr(t, err, identity.ErrDenied)
	wantErr(t, w.BanAgent(ctx, "spiffe://example.org/none"), identity.ErrNotFound)
	wantErr(t, w.EvictAgent(ctx, "spiffe://example.org/none"), identity.ErrNotFound)
	for _, id := range []string{
		"", "x", "spiffe://example.org/web", "spiffe://example.org/countersign/member/a",
		"spiffe://other.org/countersign/agent/join/x",
	} {
		_, err := w.PutAgent(ctx, identity.Agent{ID: id, Kind: "join_token"})
		wantErr(t, err, identity.ErrInvalid)
	}
	checkConsistent(t, s)
}

// A ban concerns the node too: its pods must not come without an agent. It outlives a restart.
func TestNodeBanned(t *testing.T) {
	s, w, _ := newStore(t)
	ctx := t.Context()
	in := agent("one")
	in.KubeCluster, in.KubeNode = "c", "n"
	must[identity.Agent](t)(w.PutAgent(ctx, in))
	must[identity.Agent](t)(w.PutAgent(ctx, agent("two"))) // of no node
	if s.NodeBanned("c", "n") || s.NodeBanned("", "") {
		t.Fatal("banned before anybody said so")
	}
	for _, name := range []string{"one", "two"} {
		if err := w.BanAgent(ctx, agent(name).ID); err != nil {
			t.Fatal(err)
		}
	}
	if !s.NodeBanned("c", "n") {
		t.Error("the banned agent's node is not banned")
	}
	if s.NodeBanned("c", "m") || s.NodeBanned("d", "n") || s.NodeBanned("", "") {
		t.Error("another node is banned")
	}
	checkConsistent(t, s)
	dir := s.dir
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	if s = openAt(t, dir); !s.NodeBanned("c", "n") {
		t.Error("forgotten over a restart")
	}
}

// A ban covers the machine's other agents, whichever attested first, except one that joined by token after the ban.
func TestBannedWith(t *testing.T) {
	s, w, _ := newStore(t)
	ctx := t.Context()
	put := func(name, kind, node, cn string) *identity.Agent {
		t.Helper()
		in := agent(name)
		if in.Kind = kind; node != "" {
			in.KubeCluster, in.KubeNode = "c", node
		}
		if cn != "" {
			in.Selectors = []identity.Selector{"agent:kind:x509pop", identity.Selector("agent:x509-cn:" + cn)}
		}
		out := must[identity.Agent](t)(w.PutAgent(ctx, in))
		return &out
	}
	banned, named := put("banned", "x509pop", "n", "n"), put("named", "x509pop", "", "host.example.org")
	joined := put("joined", "join_token", "n", "")
	with := map[string]*identity.Agent{
		"node": put("a", "x509pop", "n", "n"), "kind": put("b", "kube", "n", ""), "earlier token": joined,
		"name": put("d", "x509pop", "", "host.example.org"),
	}
	without := map[string]*identity.Agent{
		"other node": put("e", "x509pop", "m", "m"), "other name": put("f", "x509pop", "", "host"),
		"no name": put("g", "x509pop", "", ""), "no node": put("h", "join_token", "", ""),
	}
	check := func(s *Store) {
		t.Helper()
		for what, a := range with {
			if by, ok := s.BannedWith(a); !ok || by != banned.ID && by != named.ID {
				t.Errorf("%s: banned with %q, %t", what, by, ok)
			}
		}
		for what, a := range without {
			if by, ok := s.BannedWith(a); ok {
				t.Errorf("%s: banned with %s", what, by)
			}
		}
	}
	for _, a := range []*identity.Agent{banned, named} {
		if err := w.BanAgent(ctx, a.ID); err != nil {
			t.Fatal(err)
		}
	}
	without["later token"] = put("later", "join_token", "n", "")
	check(s)
	// The tombstones are enough for that. A lasting key that a lagging member reports after the ban does not make an
	// agent count as having joined later.
	if err := w.PutAgentKey(ctx, joined.ID, lastingKey(t)); err != nil {
		t.Fatal(err)
	}
	with["earlier token"], _ = s.Agent(joined.ID)
	if err := w.SeeAgents(ctx, now, nil); err != nil {
		t.Fatal(err)
	}
	must[int](t)(w.ForgetAgents(ctx, now.Add(time.Hour), now.Add(time.Minute)))
	if r, _ := s.Agent(named.ID); !isTombstone(r) {
		t.Errorf("%+v", r)
	}
	check(s)
	checkConsistent(t, s)
	dir := s.dir
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	check(openAt(t, dir))
}

// A ban from before level 3 covers one agent, even after an upgrade, until it is repeated. Ending it readmits all
// agents that it covered.
func TestBansFromBeforeLevel3(t *testing.T) {
	s, w, _ := newStoreAt(t, 2)
	ctx := t.Context()
	put := func(name, kind, node, cn string) *identity.Agent {
		t.Helper()
		in := agent(name)
		if in.Kind = kind; node != "" {
			in.KubeCluster, in.KubeNode = "c", node
		}
		if cn != "" {
			in.Selectors = sel("agent:kind:x509pop", "agent:x509-cn:"+cn)
		}
		out := must[identity.Agent](t)(w.PutAgent(ctx, in))
		return &out
	}
	named, onNode := put("named", "x509pop", "", "fleet"), put("node", "kube", "n", "")
	others := map[string]*identity.Agent{
		"of the name": put("a", "x509pop", "", "fleet"), "of the node": put("b", "x509pop", "n", "n"),
		"earlier token": put("c", "join_token", "n", ""),
	}
	check := func(what string, want bool) {
		t.Helper()
		for who, a := range others {
			if _, got := s.BannedWith(a); got != want {
				t.Errorf("%s: the one %s is shut out: %t", what, who, got)
			}
		}
		checkConsistent(t, s)
	}
	each := func(f func(context.Context, string) error) {
		t.Helper()
		for _, a := range []*identity.Agent{named, onNode} {
			if err := f(ctx, a.ID); err != nil {
				t.Fatal(err)
			}
		}
	}
	each(w.BanAgent)
	later := put("later", "join_token", "n", "")
	wantErr(t, w.EndBan(ctx, named.ID), identity.ErrPrecondition, "level 3")
	if err := w.SetLevel(ctx, 3); err != nil {
		t.Fatal(err)
	}
	check("after the upgrade", false)
	if !s.NodeBanned("c", "n") {
		t.Error("the node's pods need an agent no more")
	}
	// Repeating the ban on a tombstone extends it to the machine.
	if err := w.SeeAgents(ctx, now, nil); err != nil {
		t.Fatal(err)
	}
	must[int](t)(w.ForgetAgents(ctx, now.Add(time.Hour), now.Add(time.Minute)))
	check("forgotten", false)
	each(w.BanAgent)
	check("banned again", true)
	if by, ok := s.BannedWith(later); ok {
		t.Errorf("the one that a token has let in since is shut out with %s", by)
	}
	wantErr(t, w.EvictAgent(ctx, named.ID), identity.ErrPrecondition, "banned")
	each(w.EndBan)
	check("after its end", false)
	if s.NodeBanned("c", "n") {
		t.Error("the node is banned still")
	}
	put("named", "x509pop", "", "fleet")
}

// Replacing a kube cluster's keys evicts the agents that its tokens attested, and no others.
func TestReplaceKubeCluster(t *testing.T) {
	s, w, _ := newStore(t)
	ctx := t.Context()
	must[identity.KubeCluster](t)(w.PutKubeCluster(ctx, cluster("c"), false))
	put := func(name, kind, of string) string {
		t.Helper()
		in := agent(name)
		in.Kind, in.KubeCluster, in.KubeNode = kind, of, name
		return must[identity.Agent](t)(w.PutAgent(ctx, in)).ID
	}
	gone, stay := put("a", "kube", "c"),
		[]string{put("b", "kube", "d"), put("c", "x509pop", "c"), put("d", "join_token", "c")}
	k := cluster("c")
	k.Issuer = "https://other"
	if got := must[identity.KubeCluster](t)(w.ReplaceKubeCluster(ctx, k)); got.Issuer != k.Issuer {
		t.Errorf("%+v", got)
	}
	if _, ok := s.Agent(gone); ok {
		t.Error("an agent by the keys before is on record still")
	}
	for _, id := range stay {
		if _, ok := s.Agent(id); !ok {
			t.Errorf("%s is gone", id)
		}
	}
	checkConsistent(t, s)
}

func TestKubeClusters(t *testing.T) {
	s, w, _ := newStore(t)
	ctx := t.Context()
	must[identity.KubeCluster](t)(w.PutKubeCluster(ctx, cluster("b"), false))
	must[identity.KubeCluster](t)(w.PutKubeCluster(ctx, cluster("a"), true))
	_, err := w.PutKubeCluster(ctx, cluster("b"), false)
	wantErr(t, err, identity.ErrExists, "b")
	if k := must[identity.KubeCluster](t)(w.PutKubeCluster(ctx, cluster("b"), true)); k.Revision != 2 {
		t.Errorf("a replacement that changes nothing has revision %d", k.Revision)
	}
	changed := cluster("b")
	changed.Audience = "other"
	if k := must[identity.KubeCluster](t)(w.PutKubeCluster(ctx, changed, true)); k.Revision != 6 {
		t.Errorf("replaced: revision %d", k.Revision)
	}
	if k, ok := s.KubeCluster("b"); !ok || k.Audience != "other" {
		t.Errorf("stored %+v", k)
	}
	if all := s.KubeClusters(); len(all) != 2 || all[0].Name != "a" || all[1].Name != "b" {
		t.Errorf("listed %+v", all)
	}
	if err := w.DeleteKubeCluster(ctx, "a"); err != nil {
		t.Fatal(err)
	}
	wantErr(t, w.DeleteKubeCluster(ctx, "a"), identity.ErrNotFound, "a")
	_, err = w.PutKubeCluster(ctx, identity.KubeCluster{Name: "A_B"}, false)
	wantErr(t, err, identity.ErrInvalid, "A_B")
	checkConsistent(t, s)
}

// Several issuers need level 3, so they wait until the last member is upgraded.
func TestOtherIssuers(t *testing.T) {
	k := cluster("c")
	k.OtherIssuers = []string{"https://old"}
	_, w, _ := newStoreAt(t, level2)
	_, err := w.PutKubeCluster(t.Context(), k, false)
	wantErr(t, err, identity.ErrPrecondition, "several issuers", "every member")
	s, w, _ := newStore(t)
	must[identity.KubeCluster](t)(w.PutKubeCluster(t.Context(), k, false))
	if got, ok := s.KubeCluster("c"); !ok || !slices.Equal(got.Issuers(), []string{k.Issuer, "https://old"}) {
		t.Errorf("%+v", got)
	}
	for _, bad := range [][]string{{""}, {k.Issuer}, {"a", "a"}, slices.Repeat([]string{"a"}, 9)} {
		k.OtherIssuers = bad
		_, err := w.PutKubeCluster(t.Context(), k, true)
		wantErr(t, err, identity.ErrInvalid, "issuer")
	}
	checkConsistent(t, s)
}

// Entries that keep the default ID also need level 3.
func TestEntryBesideTheDefault(t *testing.T) {
	e := entryFor("e", "/e", "k8s:ns:e")
	e.KeepDefault = identity.DefaultFirst
	_, w, _ := newStoreAt(t, level2)
	_, err := w.CreateEntry(t.Context(), now, e)
	wantErr(t, err, identity.ErrPrecondition, "keeps the default ID", "every member")
	s, w, _ := newStore(t)
	must[identity.Entry](t)(w.CreateEntry(t.Context(), now, e))
	if got, ok := s.Entry("e"); !ok || got.KeepDefault != identity.DefaultFirst {
		t.Errorf("%+v", got)
	}
	checkConsistent(t, s)
}

// So do a common name and IP addresses, which an older member would drop.
func TestEntryWithSubject(t *testing.T) {
	_, before, _ := newStoreAt(t, level2)
	for _, edit := range []func(*identity.Entry){
		func(e *identity.Entry) { e.CommonName = "web" },
		func(e *identity.Entry) { e.IPAddresses = []string{"10.0.0.7"} },
		func(e *identity.Entry) { e.AllowChosenNames = true },
	} {
		e := entryFor("e", "/e", "k8s:ns:e")
		edit(&e)
		_, err := before.CreateEntry(t.Context(), now, e)
		wantErr(t, err, identity.ErrPrecondition, "common name or IP addresses", "every member")
	}
}

// Deleting a kube cluster evicts its agents, because another cluster may take its name.
func TestDeleteKubeClusterEvictsItsAgents(t *testing.T) {
	s, w, _ := newStore(t)
	ctx := t.Context()
	must[identity.KubeCluster](t)(w.PutKubeCluster(ctx, cluster("c"), false))
	put := func(kind, of, name string) string {
		a := identity.Agent{
			ID: "spiffe://example.org/countersign/agent/" + kind + "/of-" + of + "/" + name, Kind: kind,
			KubeCluster: of, AttestedAt: now,
		}
		if of != "" {
			a.KubeNode = name
		}
		return must[identity.Agent](t)(w.PutAgent(ctx, a)).ID
	}
	gone, banned := put("kube", "c", "n1"), put("kube", "c", "n2")
	stay := []string{put("kube", "d", "n1"), put("join_token", "c", "n1"), put("x509pop", "", "n1")}
	if err := w.BanAgent(ctx, banned); err != nil {
		t.Fatal(err)
	}
	next, _ := startWatch(t, s)
	next() // the reset
	if err := w.DeleteKubeCluster(ctx, "c"); err != nil {
		t.Fatal(err)
	}
	if _, ok := s.Agent(gone); ok {
		t.Error("the cluster is gone and its agent is not")
	}
	if a, ok := s.Agent(banned); !ok || !a.Banned || !s.NodeBanned("c", "n2") {
		t.Error("the ban went with the cluster")
	}
	for _, id := range stay {
		if _, ok := s.Agent(id); !ok {
			t.Errorf("%s was evicted", id)
		}
	}
	if notified := next(); len(notified) != 2 || notified[0].KubeCluster != "c" || !notified[1].AgentGone ||
		notified[1].Agent.ID != gone {
		t.Errorf("watchers were told %+v", notified)
	}
	checkConsistent(t, s)
}

// The sequence counts up exactly when the content changes (SPIFFE Trust Domain and Bundle, section 4.1.2).
func TestBundleSequence(t *testing.T) {
	s, w, _ := newStore(t)
	ctx := t.Context()
	step := func(what string, sequence uint64, x509, jwt int) {
		t.Helper()
		b := s.Bundle()
		if b.Sequence != sequence || len(b.X509) != x509 || len(b.JWT) != jwt || b.RefreshHint != 5*time.Minute ||
			b.TrustDomain != td {
			t.Fatalf("%s: %+v, want sequence %d with %d and %d keys", what, b, sequence, x509, jwt)
		}
	}
	step("empty", 0, 0, 0)
	first := must[identity.Authority](t)(w.CreateAuthority(ctx, authority(identity.AuthorityX509, "x1")))
	step("first", 1, 1, 0)
	again := must[identity.Authority](t)(w.CreateAuthority(ctx, authority(identity.AuthorityX509, "x2")))
	if !reflect.DeepEqual(first, again) {
		t.Fatalf("a second leader got %+v, not the first one's %+v", again, first)
	}
	step("again", 1, 1, 0)
	must[identity.Authority](t)(w.CreateAuthority(ctx, authority(identity.AuthorityJWT, "j1")))
	step("another kind", 2, 1, 1)
	must[identity.Entry](t)(w.CreateEntry(ctx, now, entryFor("e", "/e", "k8s:ns:x")))
	must[identity.Agent](t)(w.PutAgent(ctx, agent("a")))
	step("not its content", 2, 1, 1)
	if a := s.Authorities(); len(a) != 2 || a[0].Kind != identity.AuthorityJWT || a[1].ID != "x1" ||
		string(a[1].SealedKey) != "sealed" {
		t.Errorf("authorities %+v", a)
	}
	for _, bad := range []identity.Authority{{}, authority("wit", "w"), authority(identity.AuthorityX509, "a/b"),
		{
			ID: "x", Kind: identity.AuthorityX509, State: "revoked", PublicKey: []byte{1}, SealedKey: []byte{1},
			Cert: []byte{1},
		},
		{ID: "x", Kind: identity.AuthorityJWT, State: identity.AuthorityActive, PublicKey: []byte{1}}} {
		_, err := w.CreateAuthority(ctx, bad)
		wantErr(t, err, identity.ErrInvalid)
	}
	checkConsistent(t, s)
}

func TestMembers(t *testing.T) {
	s, w, _ := newStore(t)
	ctx := t.Context()
	for _, m := range []identity.Member{
		{ID: "b", Address: "h:1"}, {ID: "a", Address: "h:2"}, {ID: "b", Address: "h:3"},
	} {
		if err := w.PutMember(ctx, m); err != nil {
			t.Fatal(err)
		}
	}
	if got, want := s.Members(),
		[]identity.Member{{ID: "a", Address: "h:2"}, {ID: "b", Address: "h:3"}}; !reflect.DeepEqual(got, want) {
		t.Errorf("members %+v", got)
	}
	if err := w.RemoveMember(ctx, "a", now); err != nil {
		t.Fatal(err)
	}
	wantErr(t, w.RemoveMember(ctx, "a", now), identity.ErrNotFound, "a")
	wantErr(t, w.PutMember(ctx, identity.Member{ID: "a/b"}), identity.ErrInvalid, "a/b")
	checkConsistent(t, s)
}

// From level 2 on the store records an agent's first attestation, and ignores the caller's value.
func TestAgentFirstAt(t *testing.T) {
	for level, want := range map[uint32]time.Time{1: {}, 2: now.Add(time.Minute)} {
		_, w, _ := newStoreAt(t, 1)
		ctx := t.Context()
		if err := w.SetLevel(ctx, level); err != nil {
			t.Fatal(err)
		}
		in := agent("one")
		in.AttestedAt, in.FirstAt = now.Add(time.Minute), now.Add(-time.Hour)
		if got := must[identity.Agent](t)(w.PutAgent(ctx, in)); !got.FirstAt.IsZero() {
			t.Errorf("level %d, at first: %v", level, got.FirstAt)
		}
		for i := range 2 {
			in.AttestedAt = now.Add(time.Duration(i+2) * time.Minute)
			if got := must[identity.Agent](t)(w.PutAgent(ctx, in)); !got.FirstAt.Equal(want) {
				t.Errorf("level %d, again: %v, want %v", level, got.FirstAt, want)
			}
		}
	}
}

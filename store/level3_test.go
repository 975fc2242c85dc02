package store

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"fmt"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func lastingKey(t testing.TB) []byte {
	t.Helper()
	key := must[*ecdsa.PrivateKey](t)(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	return must[[]byte](t)(identity.LastingKey(&key.PublicKey))
}

func TestBelowLevel3(t *testing.T) {
	_, w, l := newStoreAt(t, 2)
	ctx, n := t.Context(), len(l.cmds)
	withKey := agent("a")
	withKey.Key = lastingKey(t)
	for name, err := range map[string]error{
		"admit member":   w.AdmitMember(ctx, identity.Member{ID: "m", Address: "m:1", Key: withKey.Key}, now),
		"put agent key":  w.PutAgentKey(ctx, withKey.ID, withKey.Key),
		"see agents":     w.SeeAgents(ctx, now, nil),
		"raise sequence": w.RaiseSequence(ctx, 7),
		"drop terms":     w.DropSealTerms(ctx, 1, 2),
		"move key":       w.MoveAuthorityKey(ctx, identity.AuthorityX509, "x", "uri", 0),
	} {
		t.Run(name, func(t *testing.T) { wantErr(t, err, identity.ErrPrecondition, "level 3") })
	}
	if n != len(l.cmds) {
		t.Errorf("proposed %d commands", len(l.cmds)-n)
	}

	// These commands are older than their keys, so it is Apply that refuses them.
	_, err := w.PutAgent(ctx, withKey)
	wantErr(t, err, identity.ErrPrecondition, "level 3")
	err = w.PutMember(ctx, identity.Member{ID: "m", Address: "m:1", Key: withKey.Key})
	wantErr(t, err, identity.ErrPrecondition, "level 3")
}

// A member's lasting key is on record once: only an admission replaces it.
func TestMemberKey(t *testing.T) {
	s, w, _ := newStore(t)
	ctx := t.Context()
	first, second := lastingKey(t), lastingKey(t)
	put := func(address string, key []byte) {
		t.Helper()
		if err := w.PutMember(ctx, identity.Member{ID: "m", Address: address, Key: key}); err != nil {
			t.Fatal(err)
		}
	}
	is := func(address string, key []byte) {
		t.Helper()
		if m := s.Members(); len(m) != 1 || m[0].Address != address || !bytes.Equal(m[0].Key, key) {
			t.Fatalf("members %+v", m)
		}
	}
	put("a:1", nil)
	is("a:1", nil)
	put("a:1", first)
	is("a:1", first)
	put("b:1", nil)
	is("b:1", first)
	put("b:1", second)
	is("b:1", first)
	if err := w.AdmitMember(ctx, identity.Member{ID: "m", Address: "c:1", Key: second}, now); err != nil {
		t.Fatal(err)
	}
	is("c:1", second)
	wantErr(t, w.AdmitMember(ctx, identity.Member{ID: "m", Address: "c:1", Key: []byte("x")}, now),
		identity.ErrInvalid, "persistent key")
	checkConsistent(t, s)
}

func TestAgentKey(t *testing.T) {
	s, w, _ := newStore(t)
	ctx := t.Context()
	a := must[identity.Agent](t)(w.PutAgent(ctx, agent("one")))
	first, second := lastingKey(t), lastingKey(t)
	wantErr(t, w.PutAgentKey(ctx, agent("two").ID, first), identity.ErrNotFound)
	for range 2 {
		if err := w.PutAgentKey(ctx, a.ID, first); err != nil {
			t.Fatal(err)
		}
	}
	wantErr(t, w.PutAgentKey(ctx, a.ID, second), identity.ErrExists, "different persistent key")
	if r, _ := s.Agent(a.ID); !bytes.Equal(r.Key, first) {
		t.Error("the key was replaced")
	}
	// An agent that attests again may bring a new key or keep the recorded one.
	if r := must[identity.Agent](t)(w.PutAgent(ctx, agent("one"))); !bytes.Equal(r.Key, first) {
		t.Error("the key is gone after another attestation")
	}
	again := agent("one")
	again.Key = second
	if r := must[identity.Agent](t)(w.PutAgent(ctx, again)); !bytes.Equal(r.Key, second) {
		t.Error("the new key was not taken")
	}
	if err := w.BanAgent(ctx, a.ID); err != nil {
		t.Fatal(err)
	}
	wantErr(t, w.PutAgentKey(ctx, a.ID, second), identity.ErrDenied, "banned")
	checkConsistent(t, s)
}

func TestForgetAgents(t *testing.T) {
	s, w, l := newStore(t)
	ctx := t.Context()
	const day, away = 24 * time.Hour, 90 * 24 * time.Hour
	for _, name := range []string{"there", "gone", "banned"} {
		must[identity.Agent](t)(w.PutAgent(ctx, agent(name)))
	}
	if err := w.BanAgent(ctx, agent("banned").ID); err != nil {
		t.Fatal(err)
	}
	forget := func(at time.Time, want int) {
		t.Helper()
		if n := must[int](t)(w.ForgetAgents(ctx, at, at.Add(-away))); n != want {
			t.Fatalf("forgot %d at %v, want %d", n, at, want)
		}
	}
	forget(now.Add(1000*day), 0) // no leader has tracked connections yet
	at := now
	for range 17 {
		at = at.Add(6 * day)
		if err := w.SeeAgents(ctx, at, []string{agent("there").ID, agent("unknown").ID}); err != nil {
			t.Fatal(err)
		}
	}
	forget(now.Add(90*day), 0)
	forget(at, 2)
	cmds := len(l.cmds)
	forget(at, 0)
	if len(l.cmds) != cmds {
		t.Error("proposed a command for nothing")
	}
	if _, ok := s.Agent(agent("gone").ID); ok {
		t.Error("an agent that is gone is on record")
	}
	if r, ok := s.Agent(agent("banned").ID); !ok || !r.Banned || !isTombstone(r) {
		t.Errorf("the banned one is %+v", r)
	}
	_, err := w.PutAgent(ctx, agent("banned"))
	wantErr(t, err, identity.ErrDenied, "banned")
	// The cluster was off for a year: nobody was absent.
	at = at.Add(365 * day)
	if err := w.SeeAgents(ctx, at, nil); err != nil {
		t.Fatal(err)
	}
	forget(at, 0)
	forget(at.Add(away), 0)
	forget(at.Add(away+time.Hour), 1)
	checkConsistent(t, s)
}

func TestRaiseSequence(t *testing.T) {
	s, w, _ := newStore(t)
	ctx := t.Context()
	must[identity.Authority](t)(w.CreateAuthority(ctx, authority(identity.AuthorityX509, "x1")))
	for _, row := range []struct{ to, want uint64 }{{1000, 1000}, {7, 1000}} {
		if err := w.RaiseSequence(ctx, row.to); err != nil || s.Bundle().Sequence != row.want {
			t.Errorf("raised to %d: %d, %v", row.to, s.Bundle().Sequence, err)
		}
	}
	must[identity.Authority](t)(w.CreateAuthority(ctx, authority(identity.AuthorityJWT, "j1")))
	if got := s.Bundle().Sequence; got != 1001 {
		t.Errorf("the next is %d", got)
	}
	checkConsistent(t, s)
}

func TestMoveAuthorityKey(t *testing.T) {
	s, w, _ := newStore(t)
	ctx := t.Context()
	elsewhere := authority(identity.AuthorityX509, "x1")
	elsewhere.SealedKey, elsewhere.KeyURI = nil, "kms:a"
	a := must[identity.Authority](t)(w.CreateAuthority(ctx, elsewhere))
	must[identity.Authority](t)(w.CreateAuthority(ctx, authority(identity.AuthorityJWT, "j1")))
	wantErr(t, w.MoveAuthorityKey(ctx, a.Kind, a.ID, "kms:a/1", a.Revision+9), identity.ErrPrecondition,
		"changed by someone else")
	wantErr(t, w.MoveAuthorityKey(ctx, identity.AuthorityJWT, "j1", "kms:a/1", 0),
		identity.ErrPrecondition, "cannot be moved")
	wantErr(t, w.MoveAuthorityKey(ctx, a.Kind, "x2", "kms:a/1", 0), identity.ErrNotFound)
	if err := w.MoveAuthorityKey(ctx, a.Kind, a.ID, "kms:a/1", a.Revision); err != nil {
		t.Fatal(err)
	}
	if got := s.Authorities()[1]; got.KeyURI != "kms:a/1" || got.State != a.State {
		t.Errorf("the authority is %+v", got)
	}
	checkConsistent(t, s)
}

// The saved trust applies until the state reaches its revision, whether by log entries or by a snapshot.
func TestKnown(t *testing.T) {
	s, w, l := newStore(t)
	ctx := t.Context()
	must[identity.Authority](t)(w.CreateAuthority(ctx, authority(identity.AuthorityX509, "old")))
	if err := w.PutMember(ctx, identity.Member{ID: "m", Address: "m:1"}); err != nil {
		t.Fatal(err)
	}
	early, earlyAt := snapshotOf(t, s), len(l.cmds)
	fresh := authority(identity.AuthorityX509, "new")
	fresh.State = identity.AuthorityPrepared
	must[identity.Authority](t)(w.PrepareAuthority(ctx, now, fresh))
	for _, err := range []error{
		w.ActivateAuthority(ctx, now, identity.AuthorityX509, "new", false),
		w.RevokeAuthority(ctx, now, identity.AuthorityX509, "old"),
		w.PutMember(ctx, identity.Member{ID: "m", Address: "m:2", Key: lastingKey(t)}),
	} {
		if err != nil {
			t.Fatal(err)
		}
	}
	must[identity.Entry](t)(w.CreateEntry(ctx, now, entryFor("e", "/e", "k8s:ns:x")))
	kept := s.Known()
	want := fmt.Sprint(s.Authorities(), s.Bundle(), s.Members())
	must[identity.Entry](t)(w.CreateEntry(ctx, now, entryFor("f", "/f", "k8s:ns:y")))

	for name, begin := range map[string]int{"from the log": 0, "from the snapshot": earlyAt} {
		t.Run(name, func(t *testing.T) {
			again := openAt(t, stateDir(t))
			if begin > 0 {
				if err := again.Restore(bytes.NewReader(early)); err != nil {
					t.Fatal(err)
				}
			}
			again.Know(kept)
			next, _ := startWatch(t, again)
			next() // the reset
			for i, e := range l.cmds[begin:] {
				if got := fmt.Sprint(again.Authorities(), again.Bundle(), again.Members()); got != want {
					t.Fatalf("after %d commands: %s, want %s", i, got, want)
				}
				if k := again.Known(); k.Revision < kept.Revision {
					t.Fatalf("after %d commands it would keep revision %d", i, k.Revision)
				}
				again.ApplyBatch(l.cmds[begin+i : begin+i+1])
				if notified := next(); e.Index == kept.Revision &&
					(!notified[len(notified)-1].Bundle || !notified[len(notified)-1].Members) {
					t.Errorf("caught up without a word: %+v", notified)
				}
			}
			if again.view.known != nil || fmt.Sprint(again.Authorities(), again.Bundle(), again.Members()) != want {
				t.Error("it has not caught up")
			}
			again.Know(kept) // older than the state now
			if again.view.known != nil {
				t.Error("it went back")
			}
		})
	}
	// A snapshot from a leader may pass what was known, or not reach it.
	again := openAt(t, stateDir(t))
	again.Know(kept)
	if err := again.Restore(bytes.NewReader(early)); err != nil || again.view.known == nil {
		t.Errorf("an old snapshot counts: %v", err)
	}
	if err := again.Restore(bytes.NewReader(snapshotOf(t, s))); err != nil || again.view.known != nil {
		t.Errorf("a new snapshot does not count: %v", err)
	}
}

// From level 3 on a downstream entry records when its power began. An older entry uses its creation time.
func TestDownstreamSince(t *testing.T) {
	s, w, _ := newStoreAt(t, 2)
	ctx := t.Context()
	at := func(minutes int) time.Time { return now.Add(time.Duration(minutes) * time.Minute) }
	update := func(minutes int, e identity.Entry) {
		t.Helper()
		must[identity.Entry](t)(w.UpdateEntry(ctx, at(minutes), e, 0))
	}
	gives := func(path string, issued int, want bool) {
		t.Helper()
		e, ok := s.Downstream("spiffe://example.org" + path)
		if !ok || e.Empowers(at(issued)) != want {
			t.Errorf("%s: an SVID of minute %d: want %t, of %+v", path, issued, want, e)
		}
	}
	old, plain := downstreamEntry("old", "/old"), entryFor("plain", "/plain", "k8s:cluster:main", "k8s:ns:plain")
	must[identity.Entry](t)(w.CreateEntry(ctx, at(0), old))
	must[identity.Entry](t)(w.CreateEntry(ctx, at(0), plain))
	if err := w.SetLevel(ctx, 3); err != nil {
		t.Fatal(err)
	}
	gives("/old", 1, true)
	old.Hint = "x"
	update(10, old)
	gives("/old", 1, true)
	gives("/old", -1, false)

	plain.Downstream = true
	update(10, plain)
	gives("/plain", 9, false)
	gives("/plain", 10, true)
	plain.ExpiresAt = at(20)
	update(11, plain)
	gives("/plain", 10, true)
	plain.ExpiresAt = at(60)
	update(21, plain) // before the sweep
	gives("/plain", 20, false)
	gives("/plain", 21, true)

	// With several entries each counts: the one that lasts longest is the first.
	other := entryFor("other", "/plain", "k8s:cluster:main", "k8s:ns:other")
	other.Downstream = true
	must[identity.Entry](t)(w.CreateEntry(ctx, at(30), other))
	gives("/plain", 29, false)
	if all := s.DownstreamEntries("spiffe://example.org/plain"); len(all) != 2 || all[0].ID != "other" ||
		!all[1].Empowers(at(29)) {
		t.Errorf("%+v", all)
	}
	checkConsistent(t, s)
}

// Records from before level 3 are distinguished from later ones: kube clusters by their keys, agents by their records.
func TestLater(t *testing.T) {
	s, w, _ := newStoreAt(t, 2)
	ctx := t.Context()
	put := func(k identity.KubeCluster, later bool) {
		t.Helper()
		if k = must[identity.KubeCluster](t)(w.PutKubeCluster(ctx, k, true)); k.Later != later {
			t.Errorf("kube cluster %s is later: %t", k.Name, k.Later)
		}
	}
	attest := func(name string, later bool) {
		t.Helper()
		if a := must[identity.Agent](t)(w.PutAgent(ctx, agent(name))); a.Later != later {
			t.Errorf("agent %s is later: %t", name, a.Later)
		}
	}
	old := cluster("old")
	put(old, false)
	put(cluster("gone"), false)
	attest("old", false)
	if err := w.SetLevel(ctx, 3); err != nil {
		t.Fatal(err)
	}
	put(cluster("new"), true)
	old.AgentAccounts = []string{"countersign/agent"}
	put(old, false)
	// credentials, and the same keys in other words
	old.Kubeconfig, old.JWKS = "/etc/countersign/renewed", []byte(`{"keys": []}`)
	put(old, false)
	if k := must[identity.KubeCluster](t)(w.ReplaceKubeCluster(ctx, old)); !k.Later {
		t.Error("a cluster with other keys is no later one")
	}
	put(old, true) // what was in between is not known
	attest("old", false)
	attest("new", true)
	attest("new", true)
	if err := w.DeleteKubeCluster(ctx, "gone"); err != nil {
		t.Fatal(err)
	}
	put(cluster("gone"), true)
	if err := w.EvictAgent(ctx, agent("old").ID); err != nil {
		t.Fatal(err)
	}
	attest("old", true)
	checkConsistent(t, s)
}

// An existing privileged entry with loose selectors stays, but a new one is refused.
func TestLooseEntries(t *testing.T) {
	s, w, l := newStore(t)
	ctx := t.Context()
	loose := entryFor("loose", "/boss", "k8s:ns:ops")
	loose.AdminRole = identity.AdminReader
	_, err := w.CreateEntry(ctx, now, loose)
	wantErr(t, err, identity.ErrInvalid, "k8s:cluster:NAME")
	// As a version before made it.
	cmd := must[[]byte](t)(encodeCommand(createEntry, now, loose))
	must[[]byte](t)(l.Propose(ctx, cmd))
	loose.Hint = "x"
	must[identity.Entry](t)(w.UpdateEntry(ctx, now, loose, 0))
	loose.AdminRole = identity.AdminOperator
	_, err = w.UpdateEntry(ctx, now, loose, 0)
	wantErr(t, err, identity.ErrInvalid, "k8s:cluster:NAME")
	loose.Selectors = append(loose.Selectors, "k8s:cluster:main")
	must[identity.Entry](t)(w.UpdateEntry(ctx, now, loose, 0))
	checkConsistent(t, s)
}

// The records that an older entry relies on stay valid through the upgrade, a repeated registration of the kube
// cluster, another attestation, an update of the entry, and a restore from before or after the upgrade.
func TestLooseEntriesStay(t *testing.T) {
	s, w, l := newStoreAt(t, 2)
	ctx := t.Context()
	loose := entryFor("loose", "/boss", "k8s:ns:ops")
	loose.AdminRole = identity.AdminReader
	must[[]byte](t)(l.Propose(ctx, must[[]byte](t)(encodeCommand(createEntry, now, loose)))) // as the release did
	must[identity.KubeCluster](t)(w.PutKubeCluster(ctx, cluster("old"), false))
	must[identity.Agent](t)(w.PutAgent(ctx, agent("old")))
	restore := func() error {
		var b bytes.Buffer
		if _, err := Rewrite(&b, bytes.NewReader(snapshotOf(t, s)),
			RewriteOptions{Now: restoreTime, Revision: s.Revision() + 1000, TrustDomain: td}); err != nil {
			return err
		}
		s = openAt(t, stateDir(t))
		if err := s.Restore(&b); err != nil {
			return err
		}
		w = s.Writer(&directLog{s: s, index: s.Revision()})
		return nil
	}
	for _, step := range []struct {
		name string
		do   func() error
	}{
		{"a backup from before the upgrade", restore},
		{"the upgrade", func() error { return w.SetLevel(ctx, 3) }},
		{"the same cluster again", func() error { _, err := w.PutKubeCluster(ctx, cluster("old"), true); return err }},
		{"its credentials", func() error {
			k := cluster("old")
			k.Kubeconfig = "/etc/countersign/renewed"
			_, err := w.PutKubeCluster(ctx, k, true)
			return err
		}},
		{"an attestation", func() error { _, err := w.PutAgent(ctx, agent("old")); return err }},
		{"a lasting key", func() error { return w.PutAgentKey(ctx, agent("old").ID, lastingKey(t)) }},
		{"a change", func() error { loose.Hint = "x"; _, err := w.UpdateEntry(ctx, now, loose, 0); return err }},
		{"fewer workloads", func() error {
			loose.Selectors = sel("k8s:ns:ops", "k8s:sa:boss")
			_, err := w.UpdateEntry(ctx, now, loose, 0)
			return err
		}},
		{"a backup", restore},
		{"a change after it", func() error {
			loose.Hint = "y"
			_, err := w.UpdateEntry(ctx, now, loose, 0)
			return err
		}},
	} {
		if err := step.do(); err != nil {
			t.Fatalf("%s: %v", step.name, err)
		}
		k, _ := s.KubeCluster("old")
		a, _ := s.Agent(agent("old").ID)
		if e := s.AdminEntries(loose.SPIFFEID); len(e) != 1 || k == nil || k.Later || a == nil || a.Later {
			t.Errorf("after %s: entries %v, kube cluster %+v, agent %+v", step.name, e, k, a)
		}
	}
	loose.Selectors = sel("k8s:ns:ops")
	_, err := w.UpdateEntry(ctx, now, loose, 0)
	wantErr(t, err, identity.ErrInvalid, "k8s:cluster:NAME")
	checkConsistent(t, s)
}

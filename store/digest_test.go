package store

import (
	"bytes"
	"fmt"
	"slices"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/secrets/secret"
)

func digestOf(t *testing.T, s *Store) raft.Digest {
	t.Helper()
	d, ok := s.DigestAt(s.Revision())
	if !ok {
		t.Fatal("no digest of the present state")
	}
	return d
}

// The digest at an index is the same however the state got there, and in every release.
func TestDigestOfReleasedLogs(t *testing.T) {
	for dir, want := range map[string]string{
		"level1": "5f261ff50fa5", "level2": "67d475d8265b", "level3": "09ee3849b0fd",
	} {
		log, _ := writtenLog(t, dir)
		whole, parts := openAt(t, stateDir(t)), openAt(t, stateDir(t))
		whole.ApplyBatch(log)
		for part := range slices.Chunk(log, 23) {
			parts.ApplyBatch(part)
			noErr(t, parts.Restore(bytes.NewReader(snapshotOf(t, parts)))) // computes it from the records
			if d, ok := whole.DigestAt(parts.Revision()); !ok || d != digestOf(t, parts) {
				t.Fatalf("%s: the digests at %d differ", dir, parts.Revision())
			}
		}
		noErr(t, whole.Close())
		if d := digestOf(t, openAt(t, whole.dir)); fmt.Sprintf("%x", d[:6]) != want || d != digestOf(t, parts) {
			t.Errorf("%s: the digest is %x, want %s: other releases would see a divergence", dir, d[:6], want)
		}
		for _, index := range []uint64{parts.Revision() - 1, parts.Revision() + 1} {
			if _, ok := parts.DigestAt(index); ok {
				t.Errorf("%s: a state that was restored at %d has a digest at %d", dir, parts.Revision(), index)
			}
		}
	}
}

func TestDigestChangesExactlyWhenTheStateDoes(t *testing.T) {
	log, _ := writtenLog(t, "level3")
	s := openAt(t, stateDir(t))
	for _, e := range log {
		before, saved := digestOf(t, s), snapshotOf(t, s)
		s.ApplyBatch([]raft.Entry{e})
		c := must[Comparison](t)(s.Compare(bytes.NewReader(saved)))
		changed := len(c.Differences) > 0 || c.CopySequence != s.Bundle().Sequence
		if changed != (before != digestOf(t, s)) {
			t.Fatalf("entry %d: the digest disagrees with %+v", e.Index, c)
		}
	}
}

func TestCompareNamesWhatWasLost(t *testing.T) {
	ctx := t.Context()
	minority, w, _ := newStore(t)
	must[identity.Agent](t)(w.PutAgent(ctx, agent("thief")))
	must[identity.Entry](t)(w.CreateEntry(ctx, now, entryFor("gone", "/gone", "k8s:ns:x")))
	majority := openAt(t, stateDir(t))
	noErr(t, majority.Restore(bytes.NewReader(snapshotOf(t, minority))))
	noErr(t, w.BanAgent(ctx, agent("thief").ID))
	noErr(t, w.DeleteEntry(ctx, "gone"))
	createEntries(t, minority, "extra")
	saved := snapshotOf(t, minority)
	want := []Difference{
		{Table: "agents", Name: agent("thief").ID, In: "both", Lost: "ban"},
		{Table: "entries", Name: "extra spiffe://example.org/extra", In: "copy"},
		{Table: "entries", Name: "gone spiffe://example.org/gone", In: "cluster"},
	}
	if c := must[Comparison](t)(majority.Compare(bytes.NewReader(saved))); !slices.Equal(c.Differences, want) {
		t.Errorf("got %+v, want %+v", c.Differences, want)
	}
	_, err := majority.Compare(bytes.NewReader(saved[:len(saved)-1]))
	wantErr(t, err, identity.ErrInvalid, "truncated")
}

func TestLost(t *testing.T) {
	retiring := &identity.Authority{State: identity.AuthorityRetiring}
	tainted := &identity.Authority{State: identity.AuthorityTainted}
	revoked := &identity.Authority{State: identity.AuthorityRevoked}
	one := &secret.Secret{Versions: []secret.Version{{ID: "a"}}}
	two := &secret.Secret{Versions: []secret.Version{{ID: "a"}, {ID: "b"}}}
	for _, c := range []struct {
		stricter, laxer any
		want            string
	}{
		{&identity.Agent{Banned: true}, &identity.Agent{}, "ban"}, {&identity.Agent{Banned: true}, nil, "ban"},
		{tainted, retiring, "revocation"}, {revoked, tainted, "revocation"},
		{&identity.JoinToken{UsedAt: now}, &identity.JoinToken{}, "revocation"},
		{retiring, nil, "key"}, {&identity.SealTerm{}, nil, "key"}, {one, nil, "secret"}, {two, one, "secret"},
		{&identity.Intention{}, nil, "rule"}, {&secret.Policy{}, nil, "rule"},
	} {
		if got, reverse := lost(c.stricter, c.laxer), lost(c.laxer, c.stricter); got != c.want || reverse != "" {
			t.Errorf("%+v against %+v: %q, and %q the other way round", c.stricter, c.laxer, got, reverse)
		}
	}
}

func TestResetKeepsOnlyTheTrust(t *testing.T) {
	log, _ := writtenLog(t, "level3")
	s, empty := openAt(t, stateDir(t)), openAt(t, stateDir(t))
	s.ApplyBatch(log)
	noErr(t, s.Reset())
	if !bytes.Equal(snapshotOf(t, s), snapshotOf(t, empty)) || len(s.Authorities()) == 0 || !s.Behind() {
		t.Errorf("revision %d, %d authorities", s.Revision(), len(s.Authorities()))
	}
	if s.ForgetKnown(); len(s.Authorities()) != 0 || s.Behind() {
		t.Error("the old trust is still in use")
	}
}

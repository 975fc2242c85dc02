package store

import (
	"bytes"
	"reflect"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func keyID(of string) []byte { return hashOf(of)[:sealKeyIDBytes] }

func putMembers(t testing.TB, w *Writer, ids ...string) {
	t.Helper()
	for _, id := range ids {
		if err := w.PutMember(t.Context(), identity.Member{ID: id, Address: id + ":1"}); err != nil {
			t.Fatal(err)
		}
	}
}

func TestSealTerms(t *testing.T) {
	s, w, _ := newStoreAt(t, level2) // TestDropSealTerms has the later command
	ctx := t.Context()
	drop := func(number uint32) error { return w.do(ctx, dropSealTerm, time.Time{}, sealTermData{number}) }
	states := func() (out []identity.SealState) {
		for _, r := range s.SealTerms() {
			out = append(out, r.State)
		}
		return out
	}
	ok := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	putMembers(t, w, "a", "b")
	wantErr(t, w.PutSealTerm(ctx, now, 0, keyID("1")), identity.ErrInvalid)
	wantErr(t, w.PutSealTerm(ctx, now, 1, []byte("short")), identity.ErrInvalid, "expected 16")
	next, _ := startWatch(t, s)
	next() // the reset
	ok(w.PutSealTerm(ctx, now, 1, keyID("1")))
	if notified := next(); len(notified) != 1 || !notified[0].Seal {
		t.Errorf("told %+v", notified)
	}
	if got := s.SealTerms(); len(got) != 1 ||
		!reflect.DeepEqual(got[0],
			identity.SealTerm{Number: 1, KeyID: keyID("1"), State: identity.SealPending, CreatedAt: now, Revision: 4}) {
		t.Fatalf("terms %+v", got)
	}
	ok(w.PutSealTerm(ctx, now.Add(time.Hour), 1, keyID("1"))) // the answer may have been lost
	if got := s.SealTerms(); got[0].Revision != 4 {
		t.Errorf("said again: %+v", got)
	}
	wantErr(t, w.PutSealTerm(ctx, now, 1, keyID("other")), identity.ErrPrecondition, "1 is still pending")
	wantErr(t, w.PutSealTerm(ctx, now, 2, keyID("2")), identity.ErrPrecondition, "1 is still pending")

	wantErr(t, w.ActivateSealTerm(ctx, 1), identity.ErrPrecondition, "a, b")
	wantErr(t, w.AckSealTerm(ctx, 2, "a"), identity.ErrNotFound, "2")
	wantErr(t, w.AckSealTerm(ctx, 1, "stranger"), identity.ErrNotFound, "stranger")
	ok(w.AckSealTerm(ctx, 1, "b"))
	wantErr(t, w.ActivateSealTerm(ctx, 1), identity.ErrPrecondition, "are running: a")
	ok(w.AckSealTerm(ctx, 1, "a"))
	ok(w.AckSealTerm(ctx, 1, "a"))
	ok(w.ActivateSealTerm(ctx, 1))
	ok(w.ActivateSealTerm(ctx, 1))
	if got := s.SealTerms(); got[0].State != identity.SealActive ||
		!reflect.DeepEqual(got[0].Holders, []string{"a", "b"}) {
		t.Fatalf("active: %+v", got)
	}
	wantErr(t, drop(1), identity.ErrPrecondition, "active")
	wantErr(t, w.PutSealTerm(ctx, now, 1, keyID("1")), identity.ErrPrecondition, "was created first")

	ok(w.PutSealTerm(ctx, now, 3, keyID("3")))
	ok(w.AckSealTerm(ctx, 3, "a"))
	ok(w.AckSealTerm(ctx, 3, "b"))
	putMembers(t, w, "c") // came meanwhile
	wantErr(t, w.ActivateSealTerm(ctx, 3), identity.ErrPrecondition, "are running: c")
	ok(w.AckSealTerm(ctx, 3, "c"))
	ok(w.ActivateSealTerm(ctx, 3))
	if got := states(); !reflect.DeepEqual(got, []identity.SealState{identity.SealRetired, identity.SealActive}) {
		t.Fatalf("states %v", got)
	}
	wantErr(t, w.ActivateSealTerm(ctx, 1), identity.ErrPrecondition, "retired")
	wantErr(t, w.PutSealTerm(ctx, now, 2, keyID("2")), identity.ErrPrecondition, "key 3")
	ok(drop(1))
	wantErr(t, drop(1), identity.ErrNotFound, "1")
	wantErr(t, w.ActivateSealTerm(ctx, 1), identity.ErrNotFound, "1")
	ok(w.PutSealTerm(ctx, now, 4, keyID("4")))
	ok(drop(4)) // a pending one
	if got := states(); !reflect.DeepEqual(got, []identity.SealState{identity.SealActive}) {
		t.Fatalf("states %v", got)
	}
	checkConsistent(t, s)
}

func TestSealTermWithoutMembers(t *testing.T) {
	_, w, _ := newStore(t)
	if err := w.PutSealTerm(t.Context(), now, 1, keyID("1")); err != nil {
		t.Fatal(err)
	}
	wantErr(t, w.ActivateSealTerm(t.Context(), 1), identity.ErrPrecondition)
}

// An acknowledgement of a dropped key does not count for the next key of that number.
func TestLateAckIsOfItsKey(t *testing.T) {
	s, w, l := newStore(t)
	ctx := t.Context()
	putMembers(t, w, "a")
	late, err := encodeCommand(ackSealTerm, now, ackSealTermData{Number: 1, KeyID: keyID("old"), Member: "a"})
	if err != nil {
		t.Fatal(err)
	}
	for _, id := range []string{"old", "new"} {
		if len(s.SealTerms()) > 0 {
			if err := w.DropSealTerms(ctx, 1); err != nil {
				t.Fatal(err)
			}
		}
		if err := w.PutSealTerm(ctx, now, 1, keyID(id)); err != nil {
			t.Fatal(err)
		}
	}
	res, err := l.Propose(ctx, late)
	if err != nil {
		t.Fatal(err)
	}
	wantErr(t, decodeResult(res, nil), identity.ErrPrecondition, "does not match")
	wantErr(t, w.ActivateSealTerm(ctx, 1), identity.ErrPrecondition, "are running: a")
}

// Removing a member withdraws its acknowledgements, because a successor of that name has another disk.
func TestRemovedMemberHoldsNothing(t *testing.T) {
	s, w, _ := newStore(t)
	ctx := t.Context()
	putMembers(t, w, "a", "b")
	if err := w.PutSealTerm(ctx, now, 1, keyID("1")); err != nil {
		t.Fatal(err)
	}
	for _, m := range []string{"a", "b"} {
		if err := w.AckSealTerm(ctx, 1, m); err != nil {
			t.Fatal(err)
		}
	}
	next, _ := startWatch(t, s)
	next() // the reset
	if err := w.RemoveMember(ctx, "b", now); err != nil {
		t.Fatal(err)
	}
	if notified := next(); len(notified) != 2 || !notified[0].Members || !notified[1].Seal {
		t.Errorf("told %+v", notified)
	}
	putMembers(t, w, "b")
	wantErr(t, w.ActivateSealTerm(ctx, 1), identity.ErrPrecondition, "are running: b")
	if err := w.RemoveMember(ctx, "b", now); err != nil {
		t.Fatal(err)
	}
	if err := w.ActivateSealTerm(ctx, 1); err != nil {
		t.Fatal(err)
	}
	checkConsistent(t, s)
}

func TestSealTermKeysSortAsNumbers(t *testing.T) {
	last := ""
	for _, n := range []uint32{0, 1, 2, 9, 10, 99, 100, 1 << 31, 1<<32 - 1} {
		if key := sealTermKey(n); key <= last || len(key) != 10 {
			t.Errorf("%d is %q, after %q", n, key, last)
		} else {
			last = key
		}
	}
	if bytes.Equal(keyID("a"), keyID("b")) {
		t.Error("the test's key IDs are the same")
	}
}

// sealedUnder looks as package seal's values do.
func sealedUnder(term byte) []byte {
	return append([]byte{1, 0, 0, 0, term}, "nonce, ciphertext and tag"...)
}

// A data key can be dropped only if no value is sealed under it, and no new value may use it afterwards.
func TestDropSealTerms(t *testing.T) {
	s, w, _ := newStore(t)
	ctx := t.Context()
	ok := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	numbers := func() (out []uint32) {
		for _, t := range s.SealTerms() {
			out = append(out, t.Number)
		}
		return out
	}
	putMembers(t, w, "a")
	for n := range uint32(4) {
		ok(w.PutSealTerm(ctx, now, n+1, keyID(string(rune('1'+n)))))
		ok(w.AckSealTerm(ctx, n+1, "a"))
		ok(w.ActivateSealTerm(ctx, n+1))
	}
	old := authority(identity.AuthorityJWT, "k1")
	old.SealedKey = sealedUnder(2)
	old = must[identity.Authority](t)(w.CreateAuthority(ctx, old))
	wantErr(t, w.DropSealTerms(ctx, 1, 2), identity.ErrPrecondition, "jwt/k1", "data key 2")
	wantErr(t, w.DropSealTerms(ctx, 1, 4), identity.ErrPrecondition, "4 is active")
	if got := numbers(); !reflect.DeepEqual(got, []uint32{1, 2, 3, 4}) {
		t.Fatalf("some were dropped where others could not be: %v", got)
	}
	ok(w.ResealAuthority(ctx, old.Kind, old.ID, sealedUnder(4), old.Revision))
	ok(w.DropSealTerms(ctx, 1, 2, 3))
	ok(w.DropSealTerms(ctx, 1, 2, 3)) // the answer may have been lost
	if got := numbers(); !reflect.DeepEqual(got, []uint32{4}) {
		t.Fatalf("terms %v", got)
	}
	// A member that has not heard of it seals as before.
	late := authority(identity.AuthorityJWT, "k2")
	late.State, late.SealedKey = identity.AuthorityPrepared, sealedUnder(3)
	_, err := w.PrepareAuthority(ctx, now, late)
	wantErr(t, err, identity.ErrPrecondition, "data key 3", "no longer has")
	wantErr(t, w.ResealAuthority(ctx, old.Kind, old.ID, sealedUnder(1), 0), identity.ErrPrecondition, "data key 1")
	late.SealedKey = sealedUnder(4)
	must[identity.Authority](t)(w.PrepareAuthority(ctx, now, late))
	// The numbers are not used again.
	for _, n := range []uint32{1, 3, 4} {
		wantErr(t, w.PutSealTerm(ctx, now, n, keyID("new")), identity.ErrPrecondition, "was created first")
	}
	checkConsistent(t, s)
}

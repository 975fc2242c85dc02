package store

import (
	"bytes"
	"errors"
	"math/big"
	"slices"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

func TestRevocations(t *testing.T) {
	ctx, now := t.Context(), time.Unix(1_800_000_000, 0).UTC()
	web := spiffeid.RequireFromPath(td, "/web")
	record := func(life time.Duration, holder uint32) revocation.Record {
		return revocation.Record{
			ID: web.String(), Holders: []uint32{holder}, Before: now.Add(life), BlockUntil: now.Add(life),
			ExpiresAt: now.Add(life),
		}
	}
	s, w, _ := newStoreAt(t, 1)
	covered := func(mark revocation.Mark) bool {
		return s.Revocations().Covers(&revocation.SVID{ID: web, Mark: mark, Own: true}, now) != nil
	}
	noErr(t, w.SetLevel(ctx, level4))
	if _, err := w.Revoke(ctx, record(time.Hour, 1)); !errors.Is(err, identity.ErrPrecondition) {
		t.Fatalf("at level 4: %v", err)
	}
	noErr(t, w.SetLevel(ctx, level5))
	first := must[revocation.Record](t)(w.Revoke(ctx, record(time.Hour, 1)))
	if !covered(first.Revision-1) || covered(revocation.Mark(s.Revision())) {
		t.Error("want just the SVIDs from before the revocation covered")
	}

	plain := record(time.Minute, 2)
	plain.BlockUntil = time.Time{}
	second := must[revocation.Record](t)(w.Revoke(ctx, plain))
	if !covered(first.Revision) || !slices.Equal(second.Holders, []uint32{1, 2}) || second.Before != first.Before ||
		second.BlockUntil != first.BlockUntil || second.ExpiresAt != first.ExpiresAt {
		t.Errorf("revoking again gives %+v: want it to cover more, and to shorten nothing", second)
	}

	if short := must[revocation.Record](t)(w.Revoke(ctx, record(time.Minute, 2))); !covered(second.Revision) ||
		short.BlockUntil != now.Add(time.Minute) || short.Before != short.BlockUntil ||
		short.ExpiresAt != first.ExpiresAt {
		t.Errorf("a shorter block gives %+v", short)
	}

	noErr(t, w.DeleteRevocation(ctx, web.String()))
	noErr(t, w.RestoreRevocation(ctx, second))
	if err := w.DeleteRevocation(ctx, web.String()); !errors.Is(err, identity.ErrNotFound) || covered(0) {
		t.Errorf("an old copy undoes a deletion: %v", err)
	}

	noErr(t, w.Sweep(ctx, now.Add(time.Hour-time.Second)))
	if s.Revocations().Len() != 1 {
		t.Error("the record is swept early")
	}
	noErr(t, w.Sweep(ctx, now.Add(time.Hour)))
	if s.Revocations().Len() != 0 {
		t.Error("the record is not swept")
	}
	checkConsistent(t, s)

	noErr(t, w.RestoreRevocation(ctx, second))
	if !covered(first.Revision) || covered(second.Revision) {
		t.Error("a restored record covers other SVIDs than it did")
	}
}

func TestRevocationQuotaOfAnAccount(t *testing.T) {
	ctx, now := t.Context(), time.Unix(1_800_000_000, 0)
	s, w, _ := newStore(t)
	revoke := func(serial int64, account string, life time.Duration) error {
		_, err := w.Revoke(ctx, revocation.Record{
			Serial: revocation.SerialOf(big.NewInt(serial)), Account: account, ExpiresAt: now.Add(life),
		})
		return err
	}
	for i := range int64(revocation.MaxPerAccount) {
		noErr(t, revoke(1+i, "edge", time.Minute))
	}
	noErr(t, s.Restore(bytes.NewReader(snapshotOf(t, s)))) // it counts the records anew
	if err := revoke(1000, "edge", time.Hour); !errors.Is(err, identity.ErrExhausted) {
		t.Errorf("beyond the quota: %v", err)
	}
	noErr(t, errors.Join(revoke(1, "edge", time.Hour), revoke(1001, "other", time.Hour), revoke(1002, "", time.Hour)))
	noErr(t, w.Sweep(ctx, now.Add(time.Minute)))
	noErr(t, revoke(1000, "edge", time.Hour))
	if n := s.Revocations().Len(); n != 3 {
		t.Errorf("%d records, want 3", n)
	}
}

func TestRevocationsAfterARollback(t *testing.T) {
	ctx, now := t.Context(), time.Unix(1_800_000_000, 0).UTC()
	web := spiffeid.RequireFromPath(td, "/web")
	s, w, _ := newStoreAt(t, 1)
	noErr(t, w.SetLevel(ctx, level5))
	revoke := func(r revocation.Record) revocation.Record { return must[revocation.Record](t)(w.Revoke(ctx, r)) }
	covers := func(set *revocation.Set, mark revocation.Mark) bool {
		return set.Covers(&revocation.SVID{ID: web, Mark: mark, Own: true}, now) != nil
	}
	mark := func() revocation.Mark { // as the members of level 5 have computed it
		if floor, ok := s.Revocation(revocation.FloorID); ok {
			return floor.Revision
		}
		return revocation.Mark(s.Revision())
	}
	lost := revocation.Earlier(web, now, time.Hour, 0)
	lost.Revision = revocation.Mark(s.Revision()) + 1000
	ofAgents := new(revocation.Set).With(lost)
	if !covers(ofAgents, mark()) {
		t.Fatal("the lost revocation covers nothing")
	}

	revoke(floorAt(now))
	before := mark()
	if covers(ofAgents, before) {
		t.Error("agents that remember a lost revocation refuse new SVIDs")
	}
	again := revoke(revocation.Earlier(web, now, time.Hour, 0))
	if again.LogIndex() != s.Revision() {
		t.Errorf("the log index is %d, want %d", again.LogIndex(), s.Revision())
	}
	revoke(floorAt(now.Add(-time.Hour))) // a clock that is behind lowers nothing
	noErr(t, w.Sweep(ctx, now.Add(time.Minute)))
	if _, err := summaryOf(bytes.NewReader(snapshotOf(t, s))); err != nil {
		t.Errorf("a backup would be refused: %v", err)
	}
	noErr(t, s.Restore(bytes.NewReader(snapshotOf(t, s))))
	for _, set := range []*revocation.Set{s.Revocations(), ofAgents.With(again)} {
		if !covers(set, lost.Revision) || !covers(set, before) {
			t.Error("an earlier mark escapes the new revocation")
		}
		if covers(set, mark()) {
			t.Error("a replacement is covered")
		}
	}
	noErr(t, w.DeleteRevocation(ctx, web.String()))
	if deleted, _ := s.Revocation(web.String()); covers(ofAgents.With(again, *deleted), 0) {
		t.Error("agents ignore the deletion")
	}
	noErr(t, w.Sweep(ctx, now.AddDate(1, 0, 0)))
	if mark() <= again.Revision {
		t.Error("the marks go back when the records expire")
	}
	checkConsistent(t, s)
}

// floorAt returns the record that a member at level 5 proposed for a rollback that it noticed at now.
func floorAt(now time.Time) revocation.Record {
	return revocation.Record{
		ID: revocation.FloorID, Deleted: true, Revision: revocation.Mark(now.Unix()) << 20, Before: now.UTC(),
		ExpiresAt: time.Date(2200, 1, 1, 0, 0, 0, 0, time.UTC),
	}
}

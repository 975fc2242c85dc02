package store

import (
	"bytes"
	"math"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/identity/revocation"
)

var epochTime = time.Unix(1_800_000_000, 0).UTC()

func revokeWeb(t *testing.T, w *Writer, at time.Time) revocation.Record {
	t.Helper()
	r := revocation.Earlier(spiffeid.RequireFromPath(td, "/web"), at, time.Hour, 0)
	return must[revocation.Record](t)(w.Revoke(t.Context(), r))
}

func TestEpochsAreRecordedAndBounded(t *testing.T) {
	ctx, restart := t.Context(), epoch.Break{Cause: epoch.Restart, At: epochTime}
	s, w, _ := newStoreAt(t, 1)
	noErr(t, w.SetLevel(ctx, level5))
	wantErr(t, w.BeginEpoch(ctx, restart), identity.ErrPrecondition)
	noErr(t, w.SetLevel(ctx, level6))
	wantErr(t, w.BeginEpoch(ctx, epoch.Break{Sequence: math.MaxUint64}), identity.ErrInvalid)
	noErr(t, w.RaiseSequence(ctx, 1))
	kept := s.History().Now
	noErr(t, w.BeginEpoch(ctx, restart))
	noErr(t, w.BeginEpoch(ctx, epoch.Break{Cause: epoch.First, At: epochTime}))
	lost := epoch.Position{Sequence: kept.Sequence, Revision: kept.Revision + 1}
	for _, l := range []epoch.Loss{{Agent: "a", Seen: kept}, {Agent: "b", Seen: lost}, {Agent: "c", Seen: lost}} {
		noErr(t, w.ReportLoss(ctx, l))
	}
	if all := s.History().Epochs; len(all) != 1 || all[0].Previous != kept || all[0].Loss.Agent != "b" {
		t.Errorf("epochs = %+v, want one after %v with the report of b", all, kept)
	}
	for range epoch.Max {
		noErr(t, w.BeginEpoch(ctx, restart))
	}
	if fate, _ := s.History().Judge(lost); fate != epoch.Unknown || len(s.History().Epochs) != epoch.Max {
		t.Errorf("%d epochs and a first that is %s, want %d and unknown", len(s.History().Epochs), fate, epoch.Max)
	}
	checkConsistent(t, s)
}

func TestMarksRiseAcrossLevelsAndEpochs(t *testing.T) {
	ctx := t.Context()
	s, w, _ := newStoreAt(t, 1)
	noErr(t, w.SetLevel(ctx, level5))
	noErr(t, w.RaiseSequence(ctx, revocation.SequenceAt(epochTime))) // as a leader did after a restart
	must[revocation.Record](t)(w.Revoke(ctx, floorAt(epochTime)))
	last := revokeWeb(t, w, epochTime).Revision
	if floor := floorAt(epochTime).Revision; last <= floor {
		t.Errorf("at level 5 a revocation after a restart has mark %d, want more than %d", last, floor)
	}
	rises := func(after string, at time.Time) {
		t.Helper()
		decided := s.Revision()
		r := revokeWeb(t, w, at)
		set := s.Revocations()
		if r.Revision <= last || set.Floor() != r.Revision || r.LogIndex() != s.Revision() {
			t.Errorf("after %s: %+v with floor %d, want the floor and more than %d", after, r, set.Floor(), last)
		}
		if set.MarkAt(decided) >= r.Revision || set.MarkAt(s.Revision()) != r.Revision {
			t.Errorf("after %s: want only what was decided earlier to be covered", after)
		}
		last = r.Revision
	}
	noErr(t, w.SetLevel(ctx, level6))
	rises("the upgrade", epochTime)

	kept := revokeWeb(t, w, epochTime)
	kept.Revision += 1000
	last = kept.Revision
	noErr(t, w.RestoreRevocation(ctx, kept))
	rises("a record was put back", epochTime)

	last = floorAt(epochTime.Add(time.Minute)).Revision // of a lost epoch
	noErr(t, w.BeginEpoch(ctx, epoch.Break{Cause: epoch.Restart}))
	rises("an epoch without a time", epochTime.Add(time.Hour))

	noErr(t, w.Sweep(ctx, epochTime.AddDate(1, 0, 0)))
	noErr(t, s.Restore(bytes.NewReader(snapshotOf(t, s))))
	rises("a sweep and a snapshot", epochTime)
	checkConsistent(t, s)
}

func TestRewriteBeginsAnEpoch(t *testing.T) {
	s, w, _ := newStoreAt(t, 1)
	noErr(t, w.SetLevel(t.Context(), level6))
	noErr(t, w.BeginEpoch(t.Context(), epoch.Break{Cause: epoch.Restart, At: epochTime}))
	backup, kept := snapshotOf(t, s), s.History().Now
	lost := revokeWeb(t, w, epochTime)

	var out bytes.Buffer
	options := RewriteOptions{Now: epochTime.Add(time.Minute), Revision: 1 << 40}
	must[Summary](t)(Rewrite(&out, bytes.NewReader(backup), options))
	restored := openAt(t, stateDir(t))
	noErr(t, restored.Restore(&out))
	h := restored.History()
	if fate, next := h.Judge(s.History().Now); fate != epoch.Lost || next.Start != h.Now {
		t.Errorf("a write after the backup is %s by %+v, want it lost at %v", fate, next, h.Now)
	}
	if fate, _ := h.Judge(kept); fate != epoch.Kept || h.Mark <= lost.Revision {
		t.Errorf("the backup is %s with mark %d, want it kept and more than %d", fate, h.Mark, lost.Revision)
	}
}

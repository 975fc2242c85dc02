package cache

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/identity"
)

func TestHarmlessEditLeavesAGracePeriodAlone(t *testing.T) {
	c, now := New(Config{}), clock.Now()
	w := issue(c, now)
	attach(t, c, w)
	c.EntriesEdited([]uint64{w.handle}, 21, now)
	c.EntriesChanged([]uint64{w.handle}, 20, now) // from a member that is a little behind
	c.EntriesEdited([]uint64{w.handle}, 22, now.Add(ChangedGrace/2))
	if c.Usable(w, now) {
		t.Error("the SVID is served, want it withheld")
	}

	c.expire(now.Add(ChangedGrace))
	if w.gone == nil {
		t.Error("the workload has outlasted its grace period")
	}
}

func TestHarmlessEditNeedsACurrentResponse(t *testing.T) {
	for revision, pending := range map[uint64]bool{19: true, 20: false} {
		c, now := New(Config{}), clock.Now()
		w := issue(c, now)
		c.EntriesEdited([]uint64{w.handle}, 20, now)
		if got := c.TakeWatch(1).Deferred; !slices.Equal(got, []uint64{w.handle}) {
			t.Errorf("deferred = %v, want the workload without a stream", got)
		}

		c.FinishFlight(w, c.BeginRenewal(w), "web", &Result{SVIDs: w.svids, Revision: revision}, now)
		if _, f, _ := c.Find("web", now, false); (f != nil) != pending || !c.Usable(w, now) {
			t.Errorf("after revision %d, a caller asks again: %t, want %t and a usable SVID",
				revision, f != nil, pending)
		}
	}
}

func TestHarmlessEditWaitsForAnSVIDThatHasStarted(t *testing.T) {
	for digest, keeps := range map[string]bool{"same": true, "other": false} {
		c, now := New(Config{}), clock.Now()
		w := issue(c, now)
		w.svids[0].EntryDigest = []byte("same")
		c.EntriesEdited([]uint64{w.handle}, 20, now)

		early := w.svids[0]
		early.EntryRevision, early.EntryDigest, early.NotBefore = 20, []byte(digest), now.Add(30*time.Second)
		c.FinishFlight(w, c.BeginRenewal(w), "web", &Result{SVIDs: []identity.X509SVID{early}, Revision: 20}, now)
		if kept := w.svids[0].EntryRevision != 20; kept != keeps {
			t.Errorf("with the %s digest, the valid SVID was kept: %t, want %t", digest, kept, keeps)
		}
	}
}

func TestSlowAgentRenewsEachWorkloadOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(Config{})
		answer := func(w *Workload) {
			svids := []identity.X509SVID{svidUnder("a", clock.Now().Add(time.Hour))}
			if f := c.BeginRenewal(w); f != nil {
				c.FinishFlight(w, f, w.key, &Result{SVIDs: svids, Revision: 20}, clock.Now())
			}
		}
		const workloads = 3 * renewWorkers
		for i := range workloads {
			w := c.add(fmt.Sprint(i))
			answer(w)
			attach(t, c, w)
		}
		c.AllChanged(20, clock.Now())

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		var renewals atomic.Int32
		c.Run(ctx, func(int) {}, func(_ context.Context, w *Workload) {
			renewals.Add(1)
			time.Sleep(2 * time.Second)
			answer(w)
		})
		if renewals.Load() != workloads || len(c.byKey) != workloads {
			t.Errorf("%d renewals left %d workloads, want %d of each", renewals.Load(), len(c.byKey), workloads)
		}
	})
}

func TestExpiryOfOneSVIDIsNoChange(t *testing.T) {
	c, now := New(Config{}), clock.Now()
	w, f, _ := c.Find("web", now, false)
	svids := []identity.X509SVID{svidUnder("a", now.Add(time.Hour)), svidUnder("a", now.Add(time.Minute))}
	c.FinishFlight(w, f, "web", &Result{SVIDs: svids, Revision: 10}, now)

	c.expire(now.Add(time.Minute))
	if reported := c.TakeWatch(1).Set[0].Entries; len(w.svids) != 1 || len(reported) != 2 {
		t.Errorf("%d SVIDs are served and %d entries reported, want 1 and 2", len(w.svids), len(reported))
	}
}

func TestRenewalOvertakesAHarmlessEdit(t *testing.T) {
	c, now := New(Config{}), clock.Now()
	w := issue(c, now)
	w.svids[0].EntryDigest = []byte("same")
	edited, epoch := w.svids[0], w.epoch
	edited.EntryRevision = 20

	for range 2 {
		c.FinishFlight(w, c.BeginRenewal(w), "web", &Result{SVIDs: []identity.X509SVID{edited}, Revision: 20}, now)
		if n := c.EditsOf(w); n != 1 || w.epoch != epoch {
			t.Errorf("%d edits in epoch %d, want 1 in epoch %d", n, w.epoch, epoch)
		}
	}
}

func TestChangeKeepsAQueuedWorkloadsTurn(t *testing.T) {
	c, now := New(Config{}), clock.Now()
	w := issue(c, now)
	attach(t, c, w)
	c.EntriesEdited([]uint64{w.handle}, 20, now)
	c.expire(now)
	c.FinishFlight(w, c.BeginRenewal(w), "web", &Result{SVIDs: w.svids, Revision: 20}, now) // a caller's request

	c.EntriesChanged([]uint64{w.handle}, 21, now)
	c.expire(now)
	var asked bool
	c.renewQueued(t.Context(), w, func(context.Context, *Workload) { asked = true })
	if !asked {
		t.Error("the workload's turn has passed without a request")
	}
}

func TestAddedIdentitiesMayStandAnywhereUnlessTheyChangeAChoice(t *testing.T) {
	// Each word is an entry's ID, which a colon and a hint may follow.
	svids := func(text string) (all []identity.X509SVID) {
		for word := range strings.FieldsSeq(text) {
			entry, hint, _ := strings.Cut(word, ":")
			all = append(all, identity.X509SVID{EntryID: entry, Hint: hint})
		}
		return all
	}
	for _, c := range []struct {
		had, now string
		want     bool
	}{
		{"a default", "a default", true},
		{"a default", "a default b", true},
		{"a default", "a b default", true},
		{"a default", "b a default", false},
		{"a default", "a b", false},
		{"a default", "a", false},
		{"a b c", "a c b", false},
		{"a c:h", "a b:i c:h", true},
		{"a c:h", "a b:h c:h", false},
		{"a:h c:h", "a:h b:h c:h", true},
	} {
		if got := stillGives(svids(c.had), svids(c.now)); got != c.want {
			t.Errorf("stillGives(%s; %s) = %t, want %t", c.had, c.now, got, c.want)
		}
	}
}

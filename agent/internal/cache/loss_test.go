package cache

import (
	"errors"
	"testing"
	"time"

	"countersign.io/countersign/agent/internal/clock"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

func TestOnlyANoticeAfterTheSendingOvertakes(t *testing.T) {
	for name, c := range map[string]struct {
		sentFirst bool
		want      error
	}{
		"while the request waits in a queue": {false, nil},
		"after it was sent":                  {true, ErrOvertaken},
	} {
		cache, now := New(Config{}), clock.Now()
		w := issue(cache, now)
		attach(t, cache, w)
		f := cache.BeginRenewal(w)
		res := &Result{SVIDs: w.svids, Revision: 10, Notices: cache.NoticesOf(w)}
		cache.EntriesChanged([]uint64{w.handle}, 10, now)
		if !c.sentFirst {
			res.Notices = cache.NoticesOf(w)
		}

		cache.FinishFlight(w, f, "web", res, now)
		if !errors.Is(f.Err, c.want) || cache.Usable(w, now) != (c.want == nil) {
			t.Errorf("a notice %s: got the error %v and a usable SVID: %t, want the error %v",
				name, f.Err, cache.Usable(w, now), c.want)
		}
	}
}

func TestOvertakenFirstRequestIsRepeated(t *testing.T) {
	c, now := New(Config{}), clock.Now()
	w, f, _ := c.Find("web", now, false)
	c.AllChanged(10, now)

	svids := []identity.X509SVID{svidUnder("a", now.Add(time.Hour))}
	c.FinishFlight(w, f, "web", &Result{SVIDs: svids, Revision: 10}, now)
	if !f.Outdated || c.Usable(w, now) {
		t.Errorf("the caller asks again: %t, and has an SVID: %t, want only the former", f.Outdated, c.Usable(w, now))
	}
}

// The member would take a missing entry for an added identity.
func TestLossStillReportsAnExpiredSVID(t *testing.T) {
	c, now := New(Config{}), clock.Now()
	var svids []identity.X509SVID
	for i, entry := range []string{"first", "lost", "brief"} {
		svids = append(svids, svidUnder("a", now.Add(time.Duration(3-i)*time.Minute)))
		svids[i].EntryID = entry
	}
	w, f, _ := c.Find("web", now, false)
	c.FinishFlight(w, f, "web", &Result{SVIDs: svids, Revision: 10}, now)
	c.expire(now.Add(time.Minute))

	c.DropEnded([]*nodev1.Changed_Loss{{Handle: w.handle, Entries: []string{"lost"}}}, 11)
	got := c.TakeWatch(1).Set[0].Entries
	if len(got) != 2 || got[0].Id != "first" || got[1].Id != "brief" || !got[1].Expired {
		t.Errorf("the agent reports %v, want the first entry and the expired one", got)
	}
	if c.EditsOf(w) == 0 {
		t.Error("the JWT-SVIDs of the expired SVID's entry are still current, want them to be checked")
	}
}

package cache

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

func svidUnder(authority string, until time.Time) identity.X509SVID {
	return identity.X509SVID{
		ID: spiffeid.RequireFromString("spiffe://example.org/web"), Authority: authority, NotAfter: until,
		Chain: [][]byte{[]byte(until.String())},
	}
}

// TestUsesAreCounted: both cached SVIDs and those of disconnected callers count.
func TestUsesAreCounted(t *testing.T) {
	now := time.Now()
	end := now.Add(time.Hour)
	type book struct {
		*Cache
		w *Workload
	}
	give := func(b book, authority string) { b.replace(b.w, []identity.X509SVID{svidUnder(authority, end)}) }
	open := func(b book) *Stream {
		s := &Stream{Wake: make(chan struct{}, 1)}
		if err := b.Attach(b.w, s); err != nil {
			t.Fatal(err)
		}
		return s
	}
	for _, c := range []struct {
		name string
		do   func(b book)
		want string
	}{
		{"nothing", func(book) {}, ""},
		{"held", func(b book) { give(b, "old") }, "old:1"},
		{"two at once", func(b book) {
			b.replace(b.w, []identity.X509SVID{svidUnder("old", end), svidUnder("old", end), svidUnder("other", end)})
		}, "old:2 other:1"},
		{"replaced for who listens", func(b book) { give(b, "old"); open(b); give(b, "new") }, "new:1"},
		{"replaced, and one had left", func(b book) {
			give(b, "old")
			s := open(b)
			open(b)
			b.Detach(b.w, s)
			give(b, "new")
		}, "new:1 old:0+"},
		{"replaced, and all had left", func(b book) {
			give(b, "old")
			b.Detach(b.w, open(b))
			give(b, "new")
		}, "new:1 old:0+"},
		{"replaced, and nobody ever had it", func(b book) { give(b, "old"); give(b, "new") }, "new:1"},
		{"replaced twice, and nobody had the second", func(b book) {
			give(b, "old")
			b.Detach(b.w, open(b))
			give(b, "new")
			give(b, "newer")
		}, "newer:1 old:0+"},
		{"dropped", func(b book) { give(b, "old"); open(b); b.drop(b.w, identity.ErrUnavailable) }, "old:0+"},
		{"dropped, and nobody had it", func(b book) { give(b, "old"); b.drop(b.w, identity.ErrUnavailable) }, ""},
		{"dropped twice", func(b book) {
			give(b, "old")
			open(b)
			b.drop(b.w, identity.ErrUnavailable)
			b.drop(b.w, identity.ErrUnavailable)
		}, "old:0+"},
		{"left, and dropped", func(b book) {
			give(b, "old")
			s := open(b)
			b.drop(b.w, identity.ErrUnavailable)
			b.Detach(b.w, s)
		}, "old:0+"},
		{"restored", func(b book) {
			b.Restore(&Snapshot{Key: "k", SVIDs: []identity.X509SVID{svidUnder("old", end)}}, now)
		}, "old:1+"},
	} {
		k := New(Config{})
		b := book{k, k.add("it")}
		c.do(b)
		if got := list(k, now); got != c.want {
			t.Errorf("%s: %q, want %q", c.name, got, c.want)
		}
		if got := list(k, end.Add(time.Second)); got != list(k, end.Add(time.Second)) || len(k.uses.detached) != 0 {
			t.Errorf("%s: after the end: %q, %v", c.name, got, k.uses.detached)
		}
		for id, n := range k.uses.held {
			if n <= 0 {
				t.Errorf("%s: %d of %s", c.name, n, id)
			}
		}
	}
}

// list is authority:held, with a + where others may have one.
func list(c *Cache, now time.Time) (out string) {
	uses, _ := c.ListUses(nil, now)
	for i, u := range uses {
		if i > 0 {
			out += " "
		}
		out += fmt.Sprintf("%s:%d", u.Authority, u.Svids)
		if u.Until != nil {
			out += "+"
		}
	}
	return out
}

// TestManyRenewalsFewMessages: whatever thousands of workloads do at once, the member is told now and then.
func TestManyRenewalsFewMessages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(Config{})
		c.watchWake = make(chan struct{}, 1)
		c.uses.ending = map[string]identity.Ending{"old": {ID: "old", Tainted: true}}
		var all []*Workload
		for i := range 5000 {
			w := c.add(fmt.Sprint("w-", i))
			c.replace(w, []identity.X509SVID{svidUnder("old", time.Now().Add(time.Hour))})
			w.streams, w.delivered = []*Stream{{}}, true
			all = append(all, w)
		}
		told := 0
		for i, w := range all {
			c.mu.Lock()
			c.replace(w, []identity.X509SVID{svidUnder("new", time.Now().Add(time.Hour))})
			c.mu.Unlock()
			if i%10 == 0 {
				time.Sleep(10 * time.Millisecond) // 5 seconds in all
				synctest.Wait()
			}
			if c.TakeUses() {
				told++
			}
		}
		if most := int(5*time.Second/UsesEvery) + 5; told > most {
			t.Errorf("told %d times in 5 s, want %d at the most", told, most)
		}
		if got := list(c, time.Now()); got != "new:5000" || !c.TakeUses() && told == 0 {
			t.Errorf("in the end %q", got)
		}
	})
}

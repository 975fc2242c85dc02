package main

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"
)

// soon is how quickly a workload's SVIDs must match its entries in a healthy cluster.
const soon = 10 * time.Second

const mostTold = 20

// account compares the SVIDs of the racks' workloads with their entries. Its methods may be called from any goroutine.
type account struct {
	say func(format string, args ...any)

	mu      sync.Mutex         // guards what follows
	entries map[string]fact    // by SPIFFE ID
	has     map[string]holding // by workload
	wrong   counts
	told    int // faults seen; one cause may produce hundreds
}

// counts holds the counters that must stay 0.
type counts struct{ taken, expired, stale int }

func (c counts) String() string {
	return fmt.Sprintf("%d live SVIDs taken from a workload, %d served after their end, "+
		"%d served for longer than max_staleness (%v) after their entry's end",
		c.taken, c.expired, c.stale, maxStaleness)
}

// fact is the known state of an entry. There is none during a creation or deletion, or after a lost answer.
type fact struct {
	who   string // the workload that it is for
	there bool
	since time.Time
}

// holding is the last update on a workload's stream.
type holding struct {
	ids         []string
	from, until time.Time // when all of those are live, by the node's clock
	open        bool      // the stream
}

func newAccount(say func(string, ...any)) *account {
	return &account{say: say, entries: map[string]fact{}, has: map[string]holding{}}
}

// tell prints a fault, up to a limit.
func (a *account) tell(format string, args ...any) {
	if a.told++; a.told <= mostTold {
		line, _, _ := strings.Cut(fmt.Sprintf(format, args...), "\n")
		a.say("      WRONG: %s", line)
	}
}

// knows notes that a workload's entry is there, or is not, from now on.
func (a *account) knows(who, id string, there bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.entries[id] = fact{who, there, time.Now()}
}

// doubts notes that nothing is known of an entry from now on, and reports whether it was known to be there.
func (a *account) doubts(id string) (there bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	there = a.entries[id].there
	delete(a.entries, id)
	return there
}

// take accounts for a rack's notice.
func (a *account) take(n notice) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch n.Event {
	case expired:
		a.wrong.expired++
		a.tell("%s was given %v %v after its end", n.Who, n.IDs, n.Now.Sub(n.Until))
	case given:
		a.old(n.Who, n.IDs, "was given")
	case has, lost:
		before := a.has[n.Who]
		for _, id := range before.ids {
			if a.entries[id].there && n.Now.After(before.from) && n.Now.Before(before.until) &&
				!slices.Contains(n.IDs, id) {
				a.wrong.taken++
				a.tell("%s has lost %s, which had %v to live: %s",
					n.Who, id, before.until.Sub(n.Now).Round(time.Second), n.Why)
			}
		}
		a.has[n.Who] = holding{n.IDs, n.From, n.Until, n.Event == has}
		a.old(n.Who, n.IDs, "was sent")
	}
}

// old counts SVIDs that are served though their entry has been gone for too long.
func (a *account) old(who string, ids []string, how string) {
	for _, id := range ids {
		if f, sure := a.entries[id]; sure && !f.there && time.Since(f.since) > maxStaleness {
			a.wrong.stale++
			a.tell("%s %s %s %v after its entry was deleted", who, how, id, time.Since(f.since).Round(time.Second))
			delete(a.entries, id) // counted once
		}
	}
}

// differs describes an SVID that a workload wrongly has or lacks, although the cluster has been healthy for a while.
func (a *account) differs() (why string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for who, h := range a.has {
		if h.open {
			a.old(who, h.ids, "still has")
		}
	}
	for id, f := range a.entries {
		h, since := a.has[f.who], time.Since(f.since)
		if held := h.open && slices.Contains(h.ids, id); held != f.there && since > soon {
			why = fmt.Sprintf("%s has %v, and for %v the entry of %s has been there: %v",
				f.who, h.ids, since.Round(time.Second), id, f.there)
		} else if !held && !f.there && since > 2*maxStaleness {
			delete(a.entries, id)
		}
	}
	return why
}

// stopped notes that nobody serves these workloads; with forget also that they have lost what they had, as in a reboot.
func (a *account) stopped(workloads []string, forget bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, who := range workloads {
		h := a.has[who]
		h.open = false
		if forget {
			h = holding{}
		}
		a.has[who] = h
	}
}

func (a *account) counts() counts {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.wrong
}

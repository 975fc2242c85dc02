package agent

import (
	"strings"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/internal/retry"
)

// selectorList holds a workload's selectors in one string, which takes half the memory of a slice. No selector has a
// control character.
type selectorList string

func packSelectors(all []string) selectorList { return selectorList(strings.Join(all, "\x00")) }

func (l selectorList) unpack() []string {
	if l == "" {
		return nil
	}
	return strings.Split(string(l), "\x00")
}

// watch notes that the member is to be told about a handle.
func (c *cache) watch(handle uint64) {
	c.unwatched[handle] = struct{}{}
	c.watchWake.Notify()
}

// watched reports whether a member is to say when the workload's entries change.
func (w *workload) watched() bool {
	return len(w.svids) > 0 || w.refused != nil && w.refused.watched
}

// watchAll marks all workloads to be reported to a new member.
func (c *cache) watchAll(w retry.Signal) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.watchWake = w
	c.unwatched = make(map[uint64]struct{}, len(c.byHandle))
	for h, w := range c.byHandle {
		if w.watched() {
			c.unwatched[h] = struct{}{}
		}
	}
	w.Notify()
}

// takeWatch removes and returns up to n handles to report to the member; nil: none.
func (c *cache) takeWatch(n int) *nodev1.Watch {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.unwatched) == 0 {
		return nil
	}
	out := &nodev1.Watch{}
	for h := range c.unwatched {
		if n--; n < 0 {
			break
		}
		delete(c.unwatched, h)
		w := c.byHandle[h]
		if w == nil || !w.watched() {
			out.Unset = append(out.Unset, h)
			continue
		}
		entries := make([]*nodev1.Watch_EntryRef, len(w.svids))
		for i := range w.svids {
			entries[i] = &nodev1.Watch_EntryRef{Id: w.svids[i].EntryID, Revision: w.svids[i].EntryRevision}
		}
		out.Set = append(out.Set, &nodev1.Watch_Workload{Handle: h, Selectors: w.selectors.unpack(), Entries: entries})
	}
	return out
}

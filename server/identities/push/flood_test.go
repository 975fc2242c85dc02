package push

import (
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
)

// edit edits an entry that nobody holds, so many times in each period, for d.
func (c *crowd) edit(perPeriod int, d time.Duration) {
	c.entries["unused"] = &identity.Entry{ID: "unused", Selectors: []identity.Selector{"k8s:ns:unused"}}
	for end := time.Now().Add(d); time.Now().Before(end); {
		for range perPeriod {
			c.change("unused", shorter)
		}
		time.Sleep(floodPeriod)
		synctest.Wait()
	}
}

func (c *crowd) floodState() (waiting int, counting bool) {
	c.h.mu.Lock()
	defer c.h.mu.Unlock()
	return len(c.h.flood.waiting), c.h.flood.counting
}

func (c *crowd) loneIsTold() bool { return len(c.lone.takeMail().changed) == 1 }

func TestMinorChangesGatherUntilAFloodEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(t, 3, 20)
		c.edit(floodEdits, time.Second)
		c.change("all", shorter)
		c.edit(floodEdits, time.Second)
		if _, n := c.read(); n != 0 {
			t.Errorf("%d workloads were told during the flood", n)
		}
		c.h.RemoveSession(c.sessions[0])
		if n, _ := c.floodState(); n != 2 {
			t.Errorf("%d streams wait, and two are open", n)
		}
		c.edit(0, floodPeriod)
		if _, n := c.read(); n != 2*20 {
			t.Errorf("%d workloads were told after the flood", n)
		}
		if _, counting := c.floodState(); counting {
			t.Error("the timer goes on")
		}
		if c.change("one", shorter); !c.loneIsTold() {
			t.Error("a change after the flood waits")
		}
	})
}

func TestSlowEditsAreNoFlood(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(t, 0, 0)
		c.edit(floodEdits-1, time.Minute)
		if c.change("one", shorter); !c.loneIsTold() {
			t.Error("the change waits")
		}
	})
}

func TestEndlessFloodStallsNoChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(t, 0, 0)
		for range 3 {
			c.edit(floodEdits, time.Second)
			c.change("one", shorter)
			if c.edit(floodEdits, maxGather/2); c.loneIsTold() {
				t.Error("it has not gathered")
			}
			if c.edit(floodEdits, maxGather/2); !c.loneIsTold() {
				t.Errorf("it is not told within %v", maxGather)
			}
			c.issue(c.lone, 0, "one")
		}
	})
}

func TestFloodDelaysNoNameOrRight(t *testing.T) {
	changes := map[string]func(*crowd){
		"deletion": func(c *crowd) { c.remove("one") },
		"kube cluster of a default ID": func(c *crowd) {
			c.entries["one"].ID = identity.DefaultEntryID("main")
			e := c.entries["one"]
			if err := c.h.setWatch(c.lone, 0, e.Selectors, []held{{id: e.ID, revision: e.Revision}}); err != nil {
				c.t.Fatal(err)
			}
			c.change("one", func(*identity.Entry) {})
		},
		"another entry matches too": func(c *crowd) {
			second := &identity.Entry{ID: "second", Selectors: c.entries["one"].Selectors}
			c.h.matching = func([]identity.Selector) ([]*identity.Entry, bool) {
				return []*identity.Entry{c.entries["one"], second}, true
			}
			c.h.Apply([]identity.Change{{NewEntry: second}})
		},
	}
	for name, how := range namesAndRights() {
		changes[name] = func(c *crowd) { c.change("one", how) }
	}
	for name, change := range changes {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCrowd(t, 0, 0)
				c.edit(floodEdits, time.Second)
				if c.change("one", shorter); c.loneIsTold() {
					t.Error("there is no flood")
				}
				if change(c); !c.loneIsTold() {
					t.Error("it waits for the end of the flood")
				}
			})
		})
	}
}

func TestGatheredChangesHoldUpNoOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(t, 200, 20)
		c.edit(floodEdits, time.Second)
		c.change("all", shorter)
		c.edit(0, floodPeriod)
		told, _ := c.read()
		e := c.entries["one"]
		// It has missed an edit while it was away, which may have been of its name.
		if err := c.h.setWatch(c.lone, 0, e.Selectors, []held{{id: e.ID, revision: e.Revision + 1}}); err != nil {
			t.Fatal(err)
		}
		if c.answer(told); !c.loneIsTold() || c.h.line.len() == 0 {
			t.Errorf("it is not told before the %d streams that are left", c.h.line.len())
		}
	})
}

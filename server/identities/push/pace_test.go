package push

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

// crowd is a hub with many workloads of the entry "all", and one of the entry "one" on a stream of its own.
type crowd struct {
	t        *testing.T
	h        *hub
	entries  map[string]*identity.Entry
	sessions []*Session
	lone     *Session
}

func newCrowd(t *testing.T, agents, each int) *crowd {
	c := &crowd{t: t, entries: map[string]*identity.Entry{}}
	c.h = hubWithoutState(func(sel []identity.Selector) ([]*identity.Entry, bool) {
		if e := c.entries[sel[0].Value()]; e != nil {
			return []*identity.Entry{e}, true
		}
		return nil, true
	}, time.Now)
	for _, id := range []string{"all", "one"} {
		c.entries[id] = &identity.Entry{ID: id, Selectors: []identity.Selector{identity.Selector("k8s:ns:" + id)}}
	}
	for i := range agents {
		s, _ := c.h.OpenSession(rpc.Caller{}, fmt.Sprint(i), "")
		c.sessions = append(c.sessions, s)
		for k := range each {
			c.issue(s, uint64(k), "all")
		}
	}
	c.lone, _ = c.h.OpenSession(rpc.Caller{}, "lone", "")
	c.issue(c.lone, 0, "one")
	return c
}

// issue reports that a workload has an SVID by the entry as it is now.
func (c *crowd) issue(s *Session, handle uint64, id string) {
	e := c.entries[id]
	if err := c.h.setWatch(s, handle, e.Selectors, []held{{id: id, revision: e.Revision}}); err != nil {
		c.t.Fatal(err)
	}
	c.h.proceed()
}

func (c *crowd) change(id string, how func(*identity.Entry)) {
	old, next := c.entries[id], *c.entries[id]
	next.Revision++
	how(&next)
	c.entries[id] = &next
	c.h.Apply([]identity.Change{{OldEntry: old, NewEntry: &next}})
}

func (c *crowd) remove(id string) {
	old := c.entries[id]
	delete(c.entries, id)
	c.h.Apply([]identity.Change{{OldEntry: old}})
}

// read empties the crowd's mailboxes.
func (c *crowd) read() (told map[*Session][]uint64, n int) {
	told = map[*Session][]uint64{}
	for _, s := range c.sessions {
		if m := s.takeMail(); len(m.changed) > 0 {
			told[s], n = handles(m.changed), n+len(m.changed)
		}
	}
	return told, n
}

func (c *crowd) answer(told map[*Session][]uint64) {
	for s, handles := range told {
		for _, handle := range handles {
			c.issue(s, handle, "all")
		}
	}
}

func shorter(e *identity.Entry) { e.X509TTL = time.Minute }

func TestMassChangeIsToldAsItIsAnswered(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const agents, each = 20, 150
		c := newCrowd(t, agents, each)
		c.change("all", shorter)
		total := 0
		for told, n := c.read(); n > 0; told, n = c.read() {
			if total += n; n >= maxTold+maxToldOfOne {
				t.Fatalf("%d workloads were told at once", n)
			}
			c.answer(told)
		}
		if total != agents*each || c.h.line.told != 0 || c.h.line.len() != 0 {
			t.Errorf("%d were told; %d still count, %d streams are in line", total, c.h.line.told,
				c.h.line.len())
		}
	})
}

func TestLossOfAnEntryDoesNotWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(t, 20, 150)
		c.change("all", shorter)
		if c.remove("one"); len(c.lone.takeMail().changed) != 1 {
			t.Error("it waits behind another change")
		}
		c.remove("all")
		if _, n := c.read(); n != 20*150 {
			t.Errorf("%d workloads were told", n)
		}
	})
}

func namesAndRights() map[string]func(*identity.Entry) {
	return map[string]func(*identity.Entry){
		"ID":          func(e *identity.Entry) { e.SPIFFEID = "other" },
		"DNS names":   func(e *identity.Entry) { e.DNSNames = []string{"other"} },
		"addresses":   func(e *identity.Entry) { e.IPAddresses = []string{"192.0.2.1"} },
		"common name": func(e *identity.Entry) { e.CommonName = "other" },
		"JWT claims":  func(e *identity.Entry) { e.JWTClaims = []string{"a=b"} },
		"unique JWTs": func(e *identity.Entry) { e.JWTUnique = true },
		"partners":    func(e *identity.Entry) { e.FederatesWith = []string{"other"} },
		"end":         func(e *identity.Entry) { e.ExpiresAt = time.Now().Add(time.Hour) },
		"hint":        func(e *identity.Entry) { e.Hint = "other" },
		"admin":       func(e *identity.Entry) { e.Admin = true },
		"role":        func(e *identity.Entry) { e.AdminRole = "other" },
		"power since": func(e *identity.Entry) { e.PowerSince = time.Now() },
		"downstream":  func(e *identity.Entry) { e.Downstream = true },
		"default ID":  func(e *identity.Entry) { e.KeepDefault = identity.DefaultFirst },
	}
}

func TestChangeOfNamesOrRightsGoesFirst(t *testing.T) {
	changes := namesAndRights()
	changes["lifetime"] = shorter
	for name, change := range changes {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCrowd(t, 100, 20)
				c.change("all", shorter)
				told, _ := c.read()
				c.change("one", change)
				c.answer(told)
				if first := c.loneIsTold(); first != (name != "lifetime") {
					t.Errorf("told before the others: %v", first)
				}
			})
		})
	}
}

func TestAgentsThatDoNotAnswerStallNoChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(t, 1, 2*maxTold)
		c.change("all", shorter)
		if c.change("one", shorter); len(c.lone.takeMail().changed) != 1 {
			t.Error("one agent has filled the line")
		}

		c = newCrowd(t, 4*maxTold, 1)
		c.change("all", shorter)
		told, first := c.read()
		for s := range told {
			c.h.RemoveSession(s)
		}
		if _, n := c.read(); n != first {
			t.Errorf("%d were told after %d had left", n, first)
		}
		time.Sleep(toldFor)
		synctest.Wait()
		if _, n := c.read(); n != first {
			t.Errorf("%d were told after %d had stayed silent", n, first)
		}
		c.h.EndAll(errReplaced, true)
		if c.h.line.told != 0 || c.h.line.len() != 0 {
			t.Error("streams that have ended are still in line")
		}
	})
}

func TestEndlessClaimsStallNoChange(t *testing.T) {
	for name, change := range map[string]func(*identity.Entry){
		"minor": shorter, "routine": shorter, "pressing": func(e *identity.Entry) { e.SPIFFEID = "other" },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, handle := newCrowd(t, 2*MaxSessions, 0), uint64(0)
				if name == "routine" { // the hub has not seen what the workload holds
					c.lone.watches[0].held[0] = held{id: "one"}
				}
				claim := func() { // workloads that have no identity yet, and never come back
					for _, s := range c.sessions {
						for range 2 * maxToldOfOne {
							handle++
							if err := c.h.setWatch(s, handle, c.entries["all"].Selectors, nil); err != nil {
								t.Fatal(err)
							}
						}
						c.h.proceed()
					}
				}
				claim()
				c.change("one", change)
				for range 2 {
					claim()
					time.Sleep(toldFor)
					synctest.Wait()
				}
				if len(c.lone.takeMail().changed) != 1 {
					t.Error("two agents keep all others from being told")
				}
				c.h.EndAll(errReplaced, true)
			})
		})
	}
}

func TestFullListsTakeTurns(t *testing.T) {
	var l line
	for _, how := range []priority{minor, routine, pressing} {
		l.lists[how].PushBack(&Session{place: place{in: how}})
	}
	for i, want := range []priority{pressing, routine, minor, pressing, routine, minor} {
		if got := l.next().place.in; got != want {
			t.Errorf("turn %d went to list %d, want %d", i, got, want)
		}
	}
}

package push

import (
	"testing"
	"testing/synctest"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/identities/entrydigest"
)

// expectNotice requires a notice for the lone workload, which older agents must find among the handles too.
func (c *crowd) expectNotice(when string, harmless bool) {
	c.t.Helper()
	m := c.lone.takeMail()
	got := m.notices()
	if len(got) != 1 || len(got[0].Handles) != 1 || (len(got[0].Harmless) == 1) != harmless || got[0].Losses != nil {
		c.t.Errorf("%s: the notices are %v, want one handle that is harmless: %t", when, got, harmless)
	}
}

func (c *crowd) report(s *Session, w *nodev1.Watch) {
	if err := (&Service{hub: c.h}).HandleWatch(s, w); err != nil {
		c.t.Fatal(err)
	}
}

func TestOnlyAMinorChangeIsHarmless(t *testing.T) {
	changes := namesAndRights()
	changes["lifetime"] = shorter
	for name, change := range changes {
		synctest.Test(t, func(t *testing.T) {
			c := newCrowd(t, 0, 0)
			digest := entrydigest.Of(c.entries["one"])
			c.change("one", change)
			c.expectNotice(name, name == "lifetime")

			for _, reported := range [][]byte{nil, digest[:8], digest[:]} {
				c.h.RemoveSession(c.lone)
				c.lone, _ = c.h.OpenSession(rpc.Caller{}, "lone", "")
				c.report(c.lone, &nodev1.Watch{Set: []*nodev1.Watch_Workload{{
					Selectors: []string{"k8s:ns:one"}, Entries: []*nodev1.Watch_EntryRef{{Id: "one", Digest: reported}},
				}}})
				c.expectNotice(name+", after a reconnection", name == "lifetime" && len(reported) == len(digest))
			}

			c.remove("one")
			c.expectNotice(name+", and then a deletion", false)
		})
	}
}

func TestStricterNoticeWins(t *testing.T) {
	for where, agents := range map[string]int{"in the mailbox": 0, "in the line": 30} {
		synctest.Test(t, func(t *testing.T) {
			c := newCrowd(t, agents, 20)
			c.change("all", shorter)
			for _, hint := range []string{"", "other", ""} {
				c.change("one", func(e *identity.Entry) { e.Hint = hint })
			}

			told, _ := c.read()
			c.answer(told)
			c.expectNotice(where, false)
		})
	}
}

func TestDeferredWorkloadsHoldUpNobody(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const agents, each = 10, 150
		c, total := newCrowd(t, agents, each), 0
		c.change("all", shorter)
		for told, n := c.read(); n > 0; told, n = c.read() {
			total += n
			for s, handles := range told {
				c.report(s, &nodev1.Watch{Deferred: handles})
			}
		}
		if total != agents*each {
			t.Errorf("%d workloads were told without a wait, want %d", total, agents*each)
		}
	})
}

func TestWithdrawalWhileLabelsAreUnknown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(t, 0, 0)
		c.h.matching = func([]identity.Selector) ([]*identity.Entry, bool) { return nil, false }
		c.h.entry = func(id string) (*identity.Entry, bool) { return c.entries[id], c.entries[id] != nil }

		c.report(c.lone, &nodev1.Watch{Set: []*nodev1.Watch_Workload{{
			Handle: 1, Entries: []*nodev1.Watch_EntryRef{{Id: identity.DefaultEntryID("main")}},
		}}})
		c.change("one", shorter)
		if m := c.lone.takeMail(); len(m.changed) > 0 {
			t.Errorf("notices for %v, want none for a default entry or another lifetime", m.changed)
		}

		c.change("one", func(e *identity.Entry) { e.SPIFFEID = "spiffe://example.org/other" })
		c.expectNotice("another ID", false)
		c.remove("one")
		c.expectNotice("a deletion", false)
	})
}

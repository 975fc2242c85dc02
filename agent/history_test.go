package agent

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

// at returns the member that the agent is connected to, and the others.
func (c *cluster) at(a *Agent) (is *member, others []*member) {
	on := a.Status().Member
	c.locked(func() {
		for _, m := range c.members {
			if m.addr == on {
				is = m
			} else {
				others = append(others, m)
			}
		}
	})
	return is, others
}

// renewNow starts the renewal of these callers' workloads, as their timers would.
func renewNow(t *testing.T, a *Agent, callers ...attestor.Func) {
	t.Helper()
	for _, attest := range callers {
		wl := must(attest(t.Context()))
		w, pending, _ := a.cache.Find(cache.Key(wl.Key, wl.Evidence.Token), clock.Now(), true)
		if pending != nil {
			t.Fatalf("%s has no live SVID", wl.Key)
		}
		a.renew(t.Context(), w)
	}
}

// sessionOf returns the agent's current session.
func sessionOf(t *testing.T, a *Agent) *link.Session {
	s := must(a.link.Acquire(t.Context()))
	a.link.Release(s)
	return s
}

// A member that lags does not know the entry of a workload yet. As long as there is another, that is the one to ask.
func TestMemberThatLagsIsNotUsed(t *testing.T) {
	c := newCluster(t)
	for _, name := range []string{"a", "b", "c"} {
		c.member(name)
	}
	a := run(t, c.config())
	currentErr(t, a.Agent, caller("web"), identity.ErrDenied)
	c.grant("web", web())
	eventually(t, "the push has ended the cached refusal", func() bool {
		_, err := a.Current(t.Context(), caller("web"))
		return err == nil
	})
	w := watchUpdates(t, a.Agent, caller("web"))
	w.next()
	is, others := c.at(a.Agent)
	others[0].set(func() { others[0].lag, others[0].past = 5, map[string][]testGrant{} })
	is.stop()
	eventually(t, "it is at the other one", func() bool { return a.Status().Member == others[1].addr })
	if u := current(t, a.Agent, caller("web")); len(u.SVIDs) != 1 {
		t.Fatalf("got %+v", u)
	}
	w.quiet()
}

// If only a lagging member is left, it renews the entries that it knows. It neither removes newer identities nor
// restores ended ones.
func TestOnlyMemberThatLags(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.memoryMember("b")
		c.grant("old", testGrant{entry: "e-old", id: "spiffe://example.org/old"})
		c.grant("gone", testGrant{entry: "e-gone", id: "spiffe://example.org/gone"})
		a := run(t, c.config())
		old := watchUpdates(t, a.Agent, caller("old"))
		old.next()
		current(t, a.Agent, caller("gone"))
		is, others := c.at(a.Agent)
		lags := others[0]
		lags.set(func() {
			lags.lag, lags.past = 3,
				map[string][]testGrant{
					"old": c.grants["old"], "gone": c.grants["gone"],
					"replaced": {{entry: "e-1", revision: 2, id: "spiffe://example.org/before", ttl: time.Hour}},
				}
		})
		c.grant("new", testGrant{entry: "e-new", id: "spiffe://example.org/new"})
		c.grant("replaced", testGrant{entry: "e-2", id: "spiffe://example.org/after"})
		c.grant("gone")
		fresh, replaced := watchUpdates(t, a.Agent, caller("new")), watchUpdates(t, a.Agent, caller("replaced"))
		fresh.next()
		replaced.next()
		eventually(t, "all are watched", func() (ok bool) { c.locked(func() { ok = len(c.watched) == 4 }); return ok })
		c.pushChanged(false) // of all: one of them has no identity any more
		old.next()
		fresh.next()
		replaced.next()
		currentErr(t, a.Agent, caller("gone"), identity.ErrDenied)

		is.stop()
		eventually(t, "it uses the one that lags", func() bool { return a.Status().Member == lags.addr })
		asked := a.Status().RenewalFailed
		renewNow(t, a.Agent, caller("old"), caller("new"), caller("replaced"))
		old.next()
		eventually(t, "it has asked for all", func() bool { return a.Status().RenewalFailed >= asked+1 })
		synctest.Wait()
		eventually(t, "nobody is there who could say", func() bool {
			_, err := a.Current(t.Context(), caller("gone"))
			return errors.Is(err, identity.ErrUnavailable)
		})
		fresh.quiet()
		replaced.quiet()
		lags.set(func() { lags.lag, lags.past = 0, nil })
		renewNow(t, a.Agent, caller("old"), caller("new"), caller("replaced"))
		fresh.next()
		if u := replaced.next(); u.SVIDs[0].EntryID != "e-2" {
			t.Errorf("got %+v", u.SVIDs)
		}
	})
}

// After a restore or a recovery, agents accept revisions lower than those that they have seen.
func TestRevisionsBeginAnew(t *testing.T) {
	c := newCluster(t)
	c.member("a")
	c.member("b")
	c.locked(func() { c.revision = 1000 })
	c.grant("web", web())
	a := run(t, c.config())
	w := watchUpdates(t, a.Agent, caller("web"))
	w.next()
	eventually(t, "it is watched", func() (ok bool) { c.locked(func() { ok = len(c.watched) == 1 }); return ok })
	c.locked(func() {
		restored := *c.bundle
		restored.Sequence += 1 << 20
		c.bundle, c.revision = &restored, 20
	})
	c.grant("web", testGrant{entry: "e-restored", id: "spiffe://example.org/restored"})
	is, others := c.at(a.Agent)
	is.stop()
	eventually(t, "it is at the other one", func() bool { return a.Status().Member == others[0].addr })
	c.pushChangedNow(false)
	for {
		if u := w.next(); u.SVIDs[0].EntryID == "e-restored" {
			break
		}
	}
	if r := a.Status().Revision; r >= 1000 {
		t.Errorf("it is at revision %d still", r)
	}
}

// recover has the cluster go on at a lower revision; its bundle's sequence is raised by the function that is returned.
func (c *cluster) recover() (raise func()) {
	c.locked(func() { c.revision = 20 })
	return func() {
		c.locked(func() {
			b := *c.bundle
			b.Sequence += identity.RecoveredBy
			c.bundle = &b
		})
	}
}

// A recovered cluster's sequence is raised once it has a leader, and an agent may hear of it with its own SVID first.
func TestRecoveryIsRecognisedLate(t *testing.T) {
	for name, hear := range map[string]func(t *testing.T, c *cluster, a *running, raise func()){
		"by a push": func(t *testing.T, c *cluster, a *running, raise func()) {
			is, others := c.at(a.Agent)
			is.stop()
			eventually(t, "it is at the other one", func() bool { return a.Status().Member == others[0].addr })
			raise()
			c.locked(func() { c.revision++ })
			c.push(c.state())
		},
		"with its own SVID": func(t *testing.T, c *cluster, a *running, raise func()) {
			raise()
			c.locked(func() { c.banned = true })
			c.push(nil)
			eventually(t, "it has attested anew", func() bool {
				return a.bundles.Load().Own.Sequence == c.bundle.Sequence
			})
			c.locked(func() { c.banned = false })
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t)
			c.member("a")
			c.member("b")
			c.locked(func() { c.revision = 1000 })
			c.grant("web", web())
			a := run(t, c.config())
			watchUpdates(t, a.Agent, caller("web")).next()
			hear(t, c, a, c.recover())
			eventually(t, "it counts by the new revisions", func() bool {
				return a.Ready() == nil && a.Status().Revision < 1000
			})
			currentErr(t, a.Agent, caller("stranger"), identity.ErrDenied)
		})
	}
}

// An agent that starts again after a recovery has SVIDs whose entries' revisions are above all that there are now.
func TestRestartAfterARecovery(t *testing.T) {
	c := newCluster(t)
	c.member("a")
	c.locked(func() { c.revision = 1000 })
	c.grant("web", web())
	cfg := c.config()
	cfg.StateDir = memoryDir(t)
	a := run(t, cfg)
	w := watchUpdates(t, a.Agent, caller("web"))
	w.next()
	c.recover()()
	c.push(c.state())
	eventually(t, "it counts by the new revisions", func() bool { return a.Status().Revision < 1000 })
	a.halt()

	b := run(t, cfg)
	eventually(t, "it is connected", func() bool { return b.Ready() == nil })
	if r := b.Status().Revision; r >= 1000 {
		t.Errorf("it is at revision %d", r)
	}
	currentErr(t, b.Agent, caller("stranger"), identity.ErrDenied)
}

// A cluster that was made anew, with another root, has its own revisions.
func TestNewClusterHasItsOwnRevisions(t *testing.T) {
	c := newCluster(t)
	c.member("a")
	a := must(New(c.config()))
	for _, ca := range []*agenttest.CA{c.ca, agenttest.NewCA()} {
		tr := must(trust.NewBundles(nil, td, &identity.Bundle{
			TrustDomain: td, Sequence: 1, X509: [][]byte{ca.Root.Raw},
		}, nil))
		a.setTrust(tr)
		if ca == c.ca {
			a.link.RecordRevision(5000, 1)
		}
	}
	if r := a.Status().Revision; r != 0 {
		t.Errorf("it is at revision %d", r)
	}
}

// A lagging member restores no lost identity, as X.509-SVID or JWT-SVID. The agent neither asks it in a loop nor
// reconnects while there is no better member.
func TestMemberThatLagsGivesNothingBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.memoryMember("b")
		one, two := testGrant{entry: "e-1", id: "spiffe://example.org/one", ttl: time.Hour},
			testGrant{entry: "e-2", id: "spiffe://example.org/two", ttl: time.Hour}
		c.grant("web", one, two)
		before := c.grants["web"]
		a := run(t, c.config())
		w := watchUpdates(t, a.Agent, caller("web"))
		w.next()
		eventually(t, "it is watched", func() (ok bool) { c.locked(func() { ok = len(c.watched) == 1 }); return ok })
		c.grant("web", before[0])
		c.pushChanged(false)
		if u := w.next(); len(u.SVIDs) != 1 {
			t.Fatalf("got %+v", u.SVIDs)
		}
		is, others := c.at(a.Agent)
		lags := others[0]
		lags.set(func() { lags.lag, lags.past = 1, map[string][]testGrant{"web": before} })
		is.stop()
		eventually(t, "it uses the one that lags", func() bool { return a.Status().Member == lags.addr })
		if got, err := a.FetchJWT(t.Context(), caller("web"), []string{"db"},
			spiffeid.ID{}); !errors.Is(err, identity.ErrUnavailable) {
			t.Errorf("got %v, %v", got, err)
		}
		var asked int
		c.locked(func() { asked = c.requests })
		renewNow(t, a.Agent, caller("web"))
		eventually(t, "it has asked", func() (ok bool) {
			c.locked(func() { ok = c.requests > asked })
			return ok
		})
		synctest.Wait()
		w.quiet()
		time.Sleep(10 * cache.ChangedRetry)
		c.locked(func() {
			if c.requests != asked+1 {
				t.Errorf("it has asked %d times", c.requests-asked)
			}
		})

		with := sessionOf(t, a.Agent)
		var hellos int
		lags.set(func() { hellos = lags.hellos })
		a.ownSooner.Notify()
		eventually(t, "it has looked for another", func() (ok bool) {
			lags.set(func() { ok = lags.hellos > hellos && len(lags.streams) == 1 })
			return ok
		})
		if sessionOf(t, a.Agent) != with {
			t.Error("it has a new connection to the same member")
		}
	})
}

// A process that asks in a loop costs a member one question, and is told at once when it has an identity.
func TestRefusalsAreRemembered(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		a := run(t, c.config())
		for range 10 {
			currentErr(t, a.Agent, caller("web"), identity.ErrDenied)
		}
		var asked int
		if c.locked(func() { asked = c.requests }); asked != 1 {
			t.Errorf("asked %d times", asked)
		}
		if n := a.Status().Workloads; n != 0 {
			t.Errorf("%d workloads", n)
		}
		time.Sleep(cache.RefusalTTL)
		eventually(t, "it is forgotten", func() (ok bool) { c.locked(func() { ok = len(c.watched) == 0 }); return ok })
	})
}

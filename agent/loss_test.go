package agent

import (
	"errors"
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/agent/internal/cache"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

// pushLoss reports that every watched workload has lost its SVIDs by these entries.
func (c *cluster) pushLoss(entries ...string) {
	synctest.Wait()
	m, notice := &nodev1.SyncResponse{}, &nodev1.Changed{}
	c.locked(func() { m.Revision, notice.Handles = c.revision, slices.Collect(maps.Keys(c.watched)) })
	for _, handle := range notice.Handles {
		notice.Losses = append(notice.Losses, &nodev1.Changed_Loss{Handle: handle, Entries: entries})
	}
	m.Message = &nodev1.SyncResponse_Changed{Changed: notice}
	c.push(m)
	synctest.Wait()
}

// lose deletes the workload's entry at an index, and tells the agent.
func (x *twenty) lose(i int) {
	entry := x.grants[i].entry
	x.grants = slices.Delete(slices.Clone(x.grants), i, i+1)
	x.grant("web", x.grants...)
	x.pushLoss(entry)
}

// unlabel is lose for a change of a pod's labels, which has no revision.
func (x *twenty) unlabel(i int) {
	entry := x.grants[i].entry
	x.grants = slices.Delete(slices.Clone(x.grants), i, i+1)
	x.locked(func() { x.cluster.grants["web"] = x.grants })
	x.pushLoss(entry)
}

// holdResponses makes the member decide requests at once, but answer them only after release.
func (m *member) holdResponses() (release func()) {
	synctest.Wait()
	held := make(chan struct{})
	m.set(func() { m.answering = held })
	return func() {
		close(held)
		synctest.Wait()
	}
}

func (x *twenty) jwtsFor(id spiffeid.ID) ([]identity.JWTSVID, error) {
	return x.a.FetchJWT(x.t.Context(), caller("web"), []string{"db"}, id)
}

func TestLossTakesOnlyWhatHasEnded(t *testing.T) {
	withTwenty(t, func(x *twenty) {
		lost := x.has[5].ID
		before := must(x.jwtsFor(spiffeid.ID{}))
		must(x.jwtsFor(lost))
		failWeb(errNoAPIServer, x.m)
		asked := shownTo(x.m)

		x.lose(5)
		x.expect("the loss", 0)
		if n := len(current(x.t, x.a.Agent, caller("web")).SVIDs); n != 19 {
			x.t.Errorf("a new caller gets %d SVIDs, want 19", n)
		}
		if got := must(x.jwtsFor(spiffeid.ID{})); !slices.Equal(got, slices.Delete(before, 5, 6)) {
			x.t.Errorf("the workload has %d JWT-SVIDs, want the 19 cached ones that have not ended", len(got))
		}

		time.Sleep(2 * cache.ChangedGrace)
		x.w.quiet()
		if n := shownTo(x.m) - asked; n != 0 {
			x.t.Errorf("the agent has made %d requests, want none", n)
		}
		if _, err := x.jwtsFor(lost); !errors.Is(err, identity.ErrUnavailable) {
			x.t.Errorf("the JWT-SVID of the lost identity: %v, want no answer", err)
		}
		x.locked(func() {
			if n := len(x.watched[1].GetEntries()); n != 19 {
				x.t.Errorf("the agent reports %d entries, want 19", n)
			}
		})

		x.a.halt()
		if n := len(current(x.t, boot(x.t, x.a.cfg).Agent, caller("web")).SVIDs); n != 19 {
			x.t.Errorf("after a restart a caller gets %d SVIDs, want 19", n)
		}
	})
}

func TestLossEndsAFederation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		partner := *agenttest.NewCA().Bundle()
		partner.TrustDomain = spiffeid.RequireTrustDomainFromString("partner.org")
		c.federated = []*identity.Bundle{&partner}
		second := entryNumber(1)
		second.federates = []string{"partner.org"}
		c.grant("web", web(), second)
		w := watchUpdates(t, run(t, c.config()).Agent, caller("web"))
		if n := len(w.next().Bundles); n != 2 {
			t.Fatalf("the workload has %d bundles at first, want 2", n)
		}

		c.pushLoss(second.entry)
		if u := w.next(); len(u.SVIDs) != 1 || len(u.Bundles) != 1 {
			t.Errorf("the workload has %d SVIDs and %d bundles, want one of each", len(u.SVIDs), len(u.Bundles))
		}
	})
}

func TestExpiryEndsNoFederation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		partner := *agenttest.NewCA().Bundle()
		partner.TrustDomain = spiffeid.RequireTrustDomainFromString("partner.org")
		c.federated = []*identity.Bundle{&partner}
		brief := entryNumber(1)
		brief.federates, brief.ttl = []string{"partner.org"}, time.Minute
		c.grant("web", webFor(time.Hour), brief)
		a := run(t, c.config())
		current(t, a.Agent, caller("web"))

		failWeb(errNoAPIServer, m)
		time.Sleep(3 * time.Minute)
		if u := current(t, a.Agent, caller("web")); len(u.SVIDs) != 1 || len(u.Bundles) != 2 {
			t.Errorf("the outage has left %d SVIDs and %d bundles, want 1 and 2", len(u.SVIDs), len(u.Bundles))
		}

		c.pushLoss(brief.entry)
		synctest.Wait()
		if n := len(current(t, a.Agent, caller("web")).Bundles); n != 1 {
			t.Errorf("the workload has %d bundles after the loss of the entry, want 1", n)
		}
	})
}

func TestLossOfAChosenSVIDIsStrict(t *testing.T) {
	hints := []string{"", "", "db", "db", "partner"}
	for lost, strict := range []bool{true, false, true, false, false} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			m := c.memoryMember("a")
			var grants []testGrant
			for i, hint := range hints {
				grants = append(grants, entryNumber(i))
				grants[i].hint = hint
			}
			c.grant("web", grants...)
			a := run(t, c.config())
			watchUpdates(t, a.Agent, caller("web")).next()

			failWeb(errNoAPIServer, m)
			c.pushLoss(grants[lost].entry)
			if _, err := a.Current(t.Context(), caller("web")); (err != nil) != strict {
				t.Errorf("after the loss of SVID %d a caller gets the error %v, want one: %t", lost, err, strict)
			}
		})
	}
}

func TestLossFromALaggingMemberIsIgnored(t *testing.T) {
	withTwenty(t, func(x *twenty) {
		x.locked(func() { x.revision-- })
		x.pushLoss(x.grants[5].entry)
		x.w.quiet()
	})
}

func TestLossLeavesTheOthersAsTheyWere(t *testing.T) {
	withTwenty(t, func(x *twenty) {
		x.lose(5)
		x.expect("the loss", 0)
		x.add(20)
		x.expect("a new entry", 1)
		time.Sleep(23*time.Minute + time.Second)
		x.expect("at the half-life", 20)
	})
}

func TestLostSVIDStaysLinkedToItsKey(t *testing.T) {
	t.Run("after a notice", func(t *testing.T) {
		withTwenty(t, func(x *twenty) {
			stolen := x.has[5]
			x.lose(5)
			x.expect("the loss", 0)
			x.revoke(bySerial(stolen.Chain[0]))
			x.expect("the revocation", 19)
		})
	})
	t.Run("unless it had its own", func(t *testing.T) {
		withTwenty(t, func(x *twenty) {
			x.add(20)
			x.expect("a new entry", 1)
			stolen := x.has[20]
			x.lose(20)
			x.expect("the loss", 0)
			x.revoke(bySerial(stolen.Chain[0]))
			x.w.quiet()
		})
	})
	for name, restarts := range map[string]bool{"after its expiry": false, "after its expiry and a restart": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				m := c.memoryMember("a")
				c.grant("web", web(), testGrant{entry: "e-brief", id: web().id + "/brief", ttl: time.Minute})
				cfg := c.config()
				cfg.StateDir = memoryDir(t)
				a := run(t, cfg)
				stolen := current(t, a.Agent, caller("web")).SVIDs[1]

				failWeb(errNoAPIServer, m)
				time.Sleep(2 * time.Minute)
				if restarts {
					a.halt()
					a = boot(t, cfg)
				}
				current(t, a.Agent, caller("web"))
				synctest.Wait()
				c.revoke(bySerial(stolen.Chain[0]))
				currentErr(t, a.Agent, caller("web"), identity.ErrUnavailable)
			})
		})
	}
}

func TestResponseDoesNotUndoANotice(t *testing.T) {
	t.Run("of a loss", func(t *testing.T) {
		withTwenty(t, func(x *twenty) {
			release := x.m.holdResponses()
			x.pushHarmless()
			x.unlabel(5)
			x.expect("the loss", 0)
			release()
			x.expect("the repeated request", 0)
			x.w.quiet()
		})
	})
	t.Run("of a strict change", func(t *testing.T) {
		withTwenty(t, func(x *twenty) {
			release := x.m.holdResponses()
			x.pushHarmless()
			x.unlabel(0)
			release()
			x.expect("the repeated request", 0)
			x.w.quiet()
		})
	})
	for name, index := range map[string]int{"of a loss, for JWT-SVIDs": 5, "of a strict change, for JWT-SVIDs": 0} {
		t.Run(name, func(t *testing.T) {
			withTwenty(t, func(x *twenty) {
				release, lost := x.m.holdResponses(), x.has[index].ID
				result := make(chan []identity.JWTSVID, 1)
				go func() { result <- must(x.jwtsFor(spiffeid.ID{})) }()
				synctest.Wait()
				x.unlabel(index)
				release()

				isLost := func(s identity.JWTSVID) bool { return s.ID == lost }
				for _, got := range [][]identity.JWTSVID{<-result, must(x.jwtsFor(spiffeid.ID{}))} {
					if len(got) != 19 || slices.ContainsFunc(got, isLost) {
						x.t.Errorf("the caller got %d JWT-SVIDs, want 19 and none for %s", len(got), lost)
					}
				}
			})
		})
	}
}

func TestOvertakenRefusalIsApplied(t *testing.T) {
	withTwenty(t, func(x *twenty) {
		release := x.m.holdResponses()
		failWeb(identity.ErrUnauthenticated, x.m)
		x.pushHarmless()
		failWeb(errNoAPIServer, x.m)
		x.pushHarmless()
		release()
		x.w.end(identity.ErrDenied)
	})
}

func TestLostJWTDoesNotReturnWithItsEntry(t *testing.T) {
	withTwenty(t, func(x *twenty) {
		must(x.jwtsFor(spiffeid.ID{}))
		x.lose(19)
		x.expect("the loss", 0)

		back := entryNumber(19)
		back.id += "/renamed"
		x.grants = append(x.grants, back)
		x.grant("web", x.grants...)
		x.pushHarmless()
		x.expect("the entry's return", 1)

		failWeb(errNoAPIServer, x.m)
		if n := len(must(x.jwtsFor(spiffeid.ID{}))); n != 19 {
			x.t.Errorf("the workload has %d JWT-SVIDs in an outage, want the 19 that never ended", n)
		}
	})
}

// No notice follows a renewal that has found the loss first.
func TestRenewalThatLosesAnSVIDKeepsTheOtherJWTs(t *testing.T) {
	withTwenty(t, func(x *twenty) {
		must(x.jwtsFor(spiffeid.ID{}))
		x.grants = x.grants[:19]
		x.grant("web", x.grants...)
		x.pushHarmless()
		x.expect("the renewal", 0)

		failWeb(errNoAPIServer, x.m)
		if n := len(must(x.jwtsFor(spiffeid.ID{}))); n != 19 {
			x.t.Errorf("the workload has %d JWT-SVIDs in an outage, want 19", n)
		}
	})
}

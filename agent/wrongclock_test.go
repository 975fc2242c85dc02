package agent

import (
	"context"
	"crypto/x509"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/hostclock"
	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/identity"
)

// misdate moves a certificate's dates by the error of the member's clock.
func (m *member) misdate(c *x509.Certificate) {
	by := time.Duration(m.signsAhead.Load())
	c.NotBefore, c.NotAfter = c.NotBefore.Add(by), c.NotAfter.Add(by)
}

// runWithClock runs an agent whose wall clock is ahead by the value of ahead.
func runWithClock(t *testing.T, cfg Config, ahead *atomic.Int64) *running {
	a := must(New(cfg))
	a.clock.Follow(hostclock.With(context.Background(), func() hostclock.Reading {
		return hostclock.Reading{Wall: time.Now().Add(time.Duration(ahead.Load())).Round(0), Steady: time.Now()}
	}))
	return start(t, a)
}

// renewed waits for the next update, however long that takes, and returns its default SVID.
func (w *watcher) renewed() identity.X509SVID {
	w.t.Helper()
	select {
	case u := <-w.got:
		return u.SVIDs[0]
	case err := <-w.done:
		w.done <- err
		w.t.Fatalf("the stream ended with %v, want a renewal", err)
		return identity.X509SVID{}
	}
}

func wantJustSigned(t *testing.T, what string, signed time.Time) {
	t.Helper()
	if off := time.Until(signed); off.Abs() > 2*time.Second {
		t.Errorf("%s is dated %v from now, want the right time", what, off)
	}
}

func TestMisdatedSVIDComesFromAnotherMember(t *testing.T) {
	signedAt := map[string]func(*running) time.Time{
		"X.509-SVID": func(a *running) time.Time {
			return must(a.Current(context.Background(), caller("db"))).SVIDs[0].NotBefore.Add(identity.Backdate)
		},
		"JWT-SVID": func(a *running) time.Time {
			return must(a.FetchJWT(context.Background(), caller("web"), []string{"db"}, spiffeid.ID{}))[0].IssuedAt
		},
		"own SVID": func(a *running) time.Time {
			a.renewOwnBy(a.own.Load(), time.Now())
			synctest.Wait()
			return a.own.Load().TLS.Leaf.NotBefore.Add(identity.Backdate)
		},
	}
	for what, sign := range signedAt {
		for _, off := range []time.Duration{0, 35 * time.Second, 2 * time.Hour, -59 * time.Minute} {
			synctest.Test(t, func(t *testing.T) {
				c, first, a := withSpare(t)
				c.grant("db", web())
				current(t, a.Agent, caller("web"))
				c.memoryMember("b")
				time.Sleep(time.Minute)
				first.signsAhead.Store(int64(off))
				wantJustSigned(t, what, sign(a))
				synctest.Wait()
				if at := a.Status().Member; what != "own SVID" && (at == first.addr) != (off == 0) {
					t.Errorf("%s, clock off by %v: the agent is at %s, want it to leave only a wrong clock",
						what, off, at)
				}
			})
		}
	}
}

func TestSlowNodeDoesNotKeepWaitingForAHungMember(t *testing.T) {
	for what, request := range map[string]func(a *running, name string){
		"X.509-SVID": func(a *running, name string) { must(a.Current(context.Background(), caller(name))) },
		"JWT-SVID": func(a *running, name string) {
			must(a.FetchJWT(context.Background(), caller("web"), []string{name}, spiffeid.ID{}))
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			members := []*member{c.memoryMember("a"), c.memoryMember("b"), c.memoryMember("c")}
			c.grant("web", web())
			a := run(t, c.config())
			current(t, a.Agent, caller("web"))
			for _, m := range members {
				m.signsAhead.Store(int64(20 * time.Second))
			}
			hung := members[slices.IndexFunc(members, func(m *member) bool { return m.addr != a.Status().Member })]
			hung.set(func() { hung.hangIssue, hung.hangJWT = make(chan struct{}), true })

			var waited time.Duration
			for i := range 10 {
				name := fmt.Sprint("job", i)
				c.grant(name, web())
				time.Sleep(61 * time.Second)
				began := time.Now()
				request(a, name)
				waited += time.Since(began)
			}
			if waited >= 2*link.BetterDatesTimeout {
				t.Errorf("ten requests for a %s took %v, want at most one short wait", what, waited)
			}
		})
	}
}

func TestMisdatedAttestationIsRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("wrong").signsAhead.Store(int64(35 * time.Second))
		right := c.memoryMember("right")
		cfg, _ := c.keeping(t)
		a := must(New(cfg))
		a.link.Demote(right.addr)
		idOf(t, start(t, a))
		wantJustSigned(t, "the agent's SVID", a.own.Load().TLS.Leaf.NotBefore.Add(identity.Backdate))
	})
}

func TestDirectPrefersARightClock(t *testing.T) {
	c := newCluster(t)
	c.grant("pod", web())
	c.member("wrong").signsAhead.Store(int64(65 * time.Second))
	if _, err := Direct(t.Context(), c.direct("pod")); err != nil {
		t.Fatalf("got %v, want the SVID of the only member", err)
	}
	c.member("right")
	for range 8 { // the order of the members is random
		if from := must(Direct(t.Context(), c.direct("pod"))).SVIDs[0].NotBefore; from.After(time.Now()) {
			t.Fatalf("the SVID starts at %v, want one that is valid now", from)
		}
	}
}

func TestRoutineRenewalWaitsForTheStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, only, a := withSpare(t)
		w := watchUpdates(t, a.Agent, caller("web"))
		old := w.renewed()
		only.signsAhead.Store(int64(35 * time.Second))
		for range 4 {
			next := w.renewed()
			if starts, left := time.Until(next.NotBefore), time.Until(old.NotAfter); starts > 0 || left < time.Hour/3 {
				t.Fatalf("an SVID with %v left gave way to one that starts in %v, want a valid one at half-life",
					left, starts)
			}
			old = next
		}
	})
}

func TestUrgentRenewalDoesNotWait(t *testing.T) {
	for name, event := range map[string]func(*cluster, identity.X509SVID){
		"revocation": func(c *cluster, s identity.X509SVID) { c.revoke(bySerial(s.Chain[0])) },
		"taint":      func(c *cluster, _ identity.X509SVID) { c.rotate(agenttest.NewCA(), true, 0) },
		"change of entries": func(c *cluster, _ identity.X509SVID) {
			c.grant("web", web())
			c.pushChanged(false)
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, only, a := withSpare(t)
				w := watchUpdates(t, a.Agent, caller("web"))
				old := w.renewed()
				only.signsAhead.Store(int64(35 * time.Second))
				for asked(c, "web") < 2 {
					time.Sleep(time.Second)
				}
				time.Sleep(5 * time.Second)
				w.quiet() // a routine renewal is waiting
				event(c, old)
				time.Sleep(time.Second)
				got := current(t, a.Agent, caller("web")).SVIDs[0]
				if starts := time.Until(got.NotBefore); starts < 22*time.Second {
					t.Errorf("the SVID starts in %v, want one that was signed after the %s", starts, name)
				}
			})
		})
	}
}

func TestCorrectedClockPostponesNoRenewal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.grant("web", web())
		var ahead atomic.Int64
		ahead.Store(int64(45 * time.Minute))
		w := watchUpdates(t, runWithClock(t, c.config(), &ahead).Agent, caller("web"))
		w.renewed()
		synctest.Wait()
		ahead.Store(0)
		for _, want := range []time.Duration{15 * time.Minute / 2, 30 * time.Minute} {
			began := time.Now()
			w.renewed()
			if took := time.Since(began); (took - want).Abs() > want/5 {
				t.Errorf("renewed after %v, want about %v", took, want)
			}
		}
	})
}

func TestReportedSkewAfterAJump(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		var ahead atomic.Int64
		a := runWithClock(t, c.config(), &ahead)
		idOf(t, a)
		for _, step := range []struct {
			name         string
			node, member time.Duration
			want         string
		}{
			{"a wrong step", 10 * time.Minute, 0, "was about 10m0s ahead"},
			{"its correction", 0, 0, ""},
			{"a suspend", 10 * time.Minute, 10 * time.Minute, ""},
		} {
			ahead.Store(int64(step.node))
			m.signsAhead.Store(int64(step.member))
			if notes := a.Notes(); len(notes) > 0 {
				t.Errorf("just after %s the agent reports %q, want nothing until it has measured", step.name, notes)
			}
			time.Sleep(2 * clockStepEvery)
			got := strings.Join(a.Notes(), "; ")
			if !strings.Contains(got, step.want) || (got == "") != (step.want == "") {
				t.Errorf("after %s the agent reports %q, want %q", step.name, got, step.want)
			}
		}
	})
}

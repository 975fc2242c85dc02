package agent

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
)

// The tests here run whole agents and members, TLS and all, on synctest's clock.

// away stops every member.
func (c *cluster) away() {
	c.mu.Lock()
	members := slices.Clone(c.members)
	c.mu.Unlock()
	for _, m := range members {
		m.stop()
	}
}

func asked(c *cluster, token string) (n int) {
	c.locked(func() {
		for _, s := range c.tokens {
			if s == token {
				n++
			}
		}
	})
	return n
}

func TestRenewsAtHalfLifeWithFreshEvidence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.grant("web", web())
		a := run(t, c.config())
		var attested atomic.Int32
		w := watchUpdates(t, a.Agent, func(ctx context.Context) (*attestor.Workload, error) {
			attested.Add(1)
			return caller("web")(ctx)
		})
		old := <-w.got
		for i := range 5 {
			began := time.Now()
			u := <-w.got
			if after := time.Since(began); after < 26*time.Minute || after > 34*time.Minute {
				t.Errorf("renewed after %v of 1 h", after)
			}
			if n := attested.Load(); n != int32(i)+2 {
				t.Errorf("attested %d times for %d renewals", n, i+1)
			}
			if string(u.SVIDs[0].Key) == string(old.SVIDs[0].Key) {
				t.Error("the key was kept")
			}
			old = u
		}
		if n := asked(c, "web"); n != 6 {
			t.Errorf("asked %d times", n)
		}
	})
}

func TestFleetIsTold(t *testing.T) {
	c := newCluster(t)
	c.agents = 5000
	c.member("a")
	a := run(t, c.config())
	eventually(t, "the agent is as patient as in a large fleet", func() bool { return a.link.BackgroundSlack() > 0 })
}

func TestNobodyThereNoRenewal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.grant("web", web())
		c.grant("gone", web())
		a := run(t, c.config())
		first := current(t, a.Agent, caller("web"))
		current(t, a.Agent, caller("gone"))
		time.Sleep(20 * time.Minute)
		if u := current(t, a.Agent, caller("web")); u != first {
			t.Error("not from the cache")
		}
		time.Sleep(20 * time.Minute)
		if n := asked(c, "web"); n != 1 {
			t.Errorf("renewed for nobody: asked %d times", n)
		}
		if u := current(t, a.Agent, caller("web")); u == first || asked(c, "web") != 2 {
			t.Error("past half-life it is not fetched fresh")
		}
		time.Sleep(21 * time.Minute)
		if n := a.Status().Workloads; n != 1 {
			t.Errorf("%d workloads: what has expired is kept", n)
		}
		time.Sleep(time.Hour)
		synctest.Wait()
		c.locked(func() {
			if a.Status().Workloads != 0 || len(c.watched) != 0 {
				t.Errorf("left: %+v, watched %v", a.Status(), c.watched)
			}
		})
	})
}

func TestOutageOfAllMembers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.memoryMember("b")
		short := testGrant{entry: "e-short", id: "spiffe://example.org/short", ttl: 10 * time.Minute}
		c.grant("web", web(), short)
		a := run(t, c.config())
		w := watchUpdates(t, a.Agent, caller("web"))
		if u := <-w.got; len(u.SVIDs) != 2 {
			t.Fatal(u)
		}
		c.away()
		synctest.Wait()
		time.Sleep(9 * time.Minute)
		w.quiet()
		if err := a.Ready(); !errors.Is(err, identity.ErrUnavailable) {
			t.Errorf("ready without a member: %v", err)
		}
		began := time.Now()
		if u := current(t, a.Agent, caller("web")); len(u.SVIDs) != 2 {
			t.Error(u)
		}
		currentErr(t, a.Agent, caller("new"), identity.ErrUnavailable)
		if d := time.Since(began); d > time.Second {
			t.Errorf("answers took %v though nobody is there to ask", d)
		}
		// One SVID expires, then the other.
		if u := <-w.got; len(u.SVIDs) != 1 || u.SVIDs[0].EntryID != "e-web" {
			t.Errorf("got %+v", u.SVIDs)
		}
		time.Sleep(40 * time.Minute)
		w.quiet()
		if err := <-w.done; !errors.Is(err, identity.ErrUnavailable) || errors.Is(err, identity.ErrDenied) {
			t.Errorf("ended with %v", err)
		} else {
			w.done <- err
		}
		currentErr(t, a.Agent, caller("web"), identity.ErrUnavailable)
	})
}

// withSpare runs an agent at the only member that there is yet: another may come, b.
func withSpare(t *testing.T) (*cluster, *member, *running) {
	t.Helper()
	c := newCluster(t)
	a1 := c.memoryMember("a")
	c.grant("web", web())
	cfg := c.config()
	cfg.Servers = append(cfg.Servers, "b:1")
	return c, a1, run(t, cfg)
}

func TestRenewsOnceAMemberIsBack(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, a1, a := withSpare(t)
		w := watchUpdates(t, a.Agent, caller("web"))
		<-w.got
		a1.stop()
		time.Sleep(50 * time.Minute)
		w.quiet()
		began := time.Now()
		c.memoryMember("b")
		<-w.got
		if d := time.Since(began); d > 2*time.Minute {
			t.Errorf("renewed %v after a member was back", d)
		}
	})
}

// TestStreamOpenedInAnOutageIsRenewed: an SVID without a caller passes its half-life unrenewed. A caller that arrives
// during an outage gets it, and must get a new one before it expires.
func TestStreamOpenedInAnOutageIsRenewed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, a1, a := withSpare(t)
		current(t, a.Agent, caller("web"))
		time.Sleep(40 * time.Minute) // its timer has gone off, and waits for the end
		a1.stop()
		synctest.Wait()
		w := watchUpdates(t, a.Agent, caller("web"))
		<-w.got
		if n := asked(c, "web"); n != 1 {
			t.Fatalf("asked %d times", n)
		}
		began := time.Now()
		c.memoryMember("b")
		select {
		case <-w.got:
		case err := <-w.done:
			w.done <- err
			t.Fatalf("never renewed: %v", err)
		case <-time.After(time.Hour):
			t.Fatal("never renewed")
		}
		if d := time.Since(began); d > 5*time.Minute {
			t.Errorf("renewed %v after a member was back", d)
		}
	})
}

func TestChangedButNobodyConfirms(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.grant("web", web())
		a := run(t, c.config())
		w := watchUpdates(t, a.Agent, caller("web"))
		<-w.got
		synctest.Wait()
		c.locked(func() { c.issueErr = fmt.Errorf("%w: stale", identity.ErrUnavailable) })
		began := time.Now()
		c.pushChanged(false)
		synctest.Wait()
		currentErr(t, a.Agent, caller("web"), identity.ErrUnavailable) // handed to nobody new
		err := <-w.done
		w.done <- err
		if !errors.Is(err, identity.ErrUnavailable) || time.Since(began) > cache.ChangedGrace+time.Second {
			t.Errorf("ended after %v with %v", time.Since(began), err)
		}
		if n := a.Status().Workloads; n != 0 {
			t.Errorf("%d workloads", n)
		}
		c.locked(func() { c.issueErr = nil })
		time.Sleep(time.Minute)
		current(t, a.Agent, caller("web"))
	})
}

func TestChangedAndConfirmedInTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.memoryMember("b")
		c.grant("web", web())
		a := run(t, c.config())
		w := watchUpdates(t, a.Agent, caller("web"))
		<-w.got
		synctest.Wait()
		c.locked(func() { c.issueErr = fmt.Errorf("%w: stale", identity.ErrUnavailable) })
		c.pushChanged(false)
		time.Sleep(3 * time.Second)
		c.locked(func() { c.issueErr = nil })
		<-w.got
		w.quiet()
	})
}

func TestCallersThatChange(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		then func(context.Context) (*attestor.Workload, error)
		want error // nil: the stream goes on
	}{
		"another key": {caller("other"), identity.ErrUnavailable},
		"gone": {func(context.Context) (*attestor.Workload, error) {
			return nil, fmt.Errorf("%w: no such process", identity.ErrUnauthenticated)
		}, identity.ErrDenied},
		"a bug": {func(context.Context) (*attestor.Workload, error) { return nil, errors.New("cannot read") }, nil},
		"not now": {func(context.Context) (*attestor.Workload, error) {
			return nil, fmt.Errorf("%w: swapped while read", identity.ErrUnavailable)
		}, nil},
		"nothing known": {func(context.Context) (*attestor.Workload, error) { return nil, nil }, identity.ErrDenied},
		"huge token": {func(ctx context.Context) (*attestor.Workload, error) {
			wl, _ := caller("web")(ctx)
			wl.Evidence.Token = make([]byte, 1<<20)
			return wl, nil
		}, identity.ErrDenied},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				c.memoryMember("a")
				c.grant("web", web())
				c.grant("other", web())
				a := run(t, c.config())
				var n atomic.Int32
				w := watchUpdates(t, a.Agent, func(ctx context.Context) (*attestor.Workload, error) {
					if n.Add(1) == 1 {
						return caller("web")(ctx)
					}
					return tt.then(ctx)
				})
				<-w.got
				time.Sleep(40 * time.Minute)
				if tt.want == nil {
					w.quiet()
					// Another caller of the same workload is as good.
					good := watchUpdates(t, a.Agent, caller("web"))
					<-good.got
					time.Sleep(10 * time.Minute)
					if u := <-w.got; len(u.SVIDs) != 1 {
						t.Error(u)
					}
					return
				}
				err := <-w.done
				w.done <- err
				if !errors.Is(err, tt.want) {
					t.Errorf("ended with %v, want %v", err, tt.want)
				}
				if asked(c, "other") != 0 {
					t.Error("the other workload was asked for")
				}
			})
		})
	}
}

func TestOwnSVIDIsRenewed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.memoryMember("b")
		c.grant("web", testGrant{entry: "e", id: "spiffe://example.org/web", ttl: 24 * time.Hour})
		a := run(t, c.config())
		w := watchUpdates(t, a.Agent, caller("web"))
		<-w.got
		serials, members := map[string]bool{}, map[string]bool{}
		for range 20 {
			time.Sleep(20 * time.Minute)
			if err := a.Ready(); err != nil {
				t.Fatal(err)
			}
			serials[a.own.Load().TLS.Leaf.SerialNumber.String()] = true
			members[a.Status().Member] = true
			if left := time.Until(a.own.Load().NotAfter); left < 20*time.Minute {
				t.Errorf("%v left", left)
			}
		}
		c.locked(func() {
			if c.attested != 1 || len(serials) < 10 || len(members) != 2 {
				t.Errorf("attested %d times, %d SVIDs, members %v", c.attested, len(serials), members)
			}
		})
		w.quiet() // none of it concerns the workload
	})
}

func TestLateRenewalOfOwnSVIDIsNoted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		a := must(New(c.config()))
		var tasks task.Supervisor
		ctx, cancel := context.WithCancel(tasks.Context(t.Context()))
		done := make(chan error)
		go func() { done <- a.Run(ctx) }()
		defer func() { cancel(); <-done }()
		expect := func(when string, want int) {
			t.Helper()
			if notes, err := tasks.Notes(), a.Ready(); len(notes) != want || err != nil {
				t.Errorf("%s, got the notes %q and the readiness %v, want %d and nil", when, notes, err, want)
			}
		}
		for range 120 {
			time.Sleep(time.Minute)
			expect("while renewals work", 0)
		}
		c.locked(func() { c.renewErr = fmt.Errorf("%w: the member cannot sign", identity.ErrUnavailable) })
		time.Sleep(time.Until(a.own.Load().RenewAt) + task.ReportAfter + 2*time.Minute)
		expect("while renewals fail", 1)
		c.locked(func() { c.renewErr = nil })
		time.Sleep(10 * time.Minute)
		expect("after renewals work again", 0)
	})
}

func TestOwnSVIDExpiresDuringAnOutage(t *testing.T) {
	t.Parallel()
	for name, cred := range map[string]Credential{
		"kube": KubeToken("east", func() ([]byte, error) { return []byte("t"), nil }), "join": nil,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				c.ownTTL = 10 * time.Minute
				a1 := c.memoryMember("a")
				c.grant("web", testGrant{entry: "e", id: "spiffe://example.org/web", ttl: 10 * time.Hour})
				cfg := c.config()
				cfg.Servers = append(cfg.Servers, "b:1")
				if cred != nil {
					cfg.Credential = cred
				}
				a := run(t, cfg)
				w := watchUpdates(t, a.Agent, caller("web"))
				<-w.got
				a1.stop()
				time.Sleep(20 * time.Minute)
				if cred == nil {
					c.locked(func() {
						c.refuse = fmt.Errorf("%w: the join token is used up", identity.ErrPrecondition)
					})
				}
				c.memoryMember("b")
				time.Sleep(time.Minute)
				w.quiet() // its SVID is live, whatever becomes of the agent
				err := a.Ready()
				if cred != nil && err != nil {
					t.Errorf("did not attest again: %v", err)
				}
				if cred == nil && (err == nil || !strings.Contains(err.Error(), "used up")) {
					t.Errorf("it says %v", err)
				}
			})
		})
	}
}

func TestJWTCacheUntilHalfLife(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.grant("web", web())
		a := run(t, c.config())
		fetch := func() string {
			s, err := a.FetchJWT(t.Context(), caller("web"), []string{"db", "cache"}, spiffeid.ID{})
			if err != nil {
				t.Fatal(err)
			}
			return s[0].Token
		}
		first := fetch()
		time.Sleep(2 * time.Minute)
		if fetch() != first {
			t.Error("not from the cache")
		}
		time.Sleep(time.Minute)
		if fetch() == first || c.jwts != 2 {
			t.Error("not fetched anew past half-life")
		}
		c.away()
		synctest.Wait()
		if fetch() == "" {
			t.Error("nothing from the cache while the members are away")
		}
	})
}

// TestClockWasSet: once the clock is corrected, SVIDs from the wrong time are replaced before their half-life.
func TestClockWasSet(t *testing.T) {
	for name, dates := range map[string]func(s *identity.X509SVID){
		"ahead":  func(s *identity.X509SVID) { s.NotBefore, s.NotAfter = s.NotBefore.Add(day), s.NotAfter.Add(day) },
		"behind": func(s *identity.X509SVID) { s.NotBefore, s.NotAfter = s.NotBefore.Add(-day), s.NotAfter.Add(-day) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				c.memoryMember("a")
				c.grant("web", web())
				a := run(t, c.config())
				w := watchUpdates(t, a.Agent, caller("web"))
				u := <-w.got
				synctest.Wait()
				dates(&u.SVIDs[0]) // the cache shares this slice
				began := time.Now()
				a.clockWasSet(-day)
				select {
				case <-w.got:
				case err := <-w.done: // a caller whose SVID has ended asks again
					w.done <- err
					if name == "ahead" {
						t.Fatal(err)
					}
				}
				if after := time.Since(began); after > time.Minute {
					t.Errorf("replaced after %v", after)
				}
			})
		})
	}
}

// TestClockSlightlyBehind: the agent accepts SVIDs that become valid in a moment by its clock.
func TestClockSlightlyBehind(t *testing.T) {
	c := newCluster(t)
	c.ca.Skew = 50 * time.Second
	c.member("a")
	c.grant("web", web())
	cfg := c.config()
	cfg.StateDir = memoryDir(t)
	a := run(t, cfg)
	eventually(t, "ready", func() bool { return a.Ready() == nil })
	before := current(t, a.Agent, caller("web"))
	a.clockWasSet(0)
	if after := current(t, a.Agent, caller("web")); after != before {
		t.Error("it was given up")
	}
	a.halt()
	b := run(t, cfg)
	<-b.loaded
	if n := b.Status().Workloads; n != 1 {
		t.Errorf("%d workloads were kept over a restart", n)
	}
}

// TestMadeByAWrongClockAndNobodyThere: members whose clocks were also wrong cannot sign until they have a new
// authority. Unusable SVIDs are replaced as soon as one can.
func TestMadeByAWrongClockAndNobodyThere(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, a1, a := withSpare(t)
		w := watchUpdates(t, a.Agent, caller("web"))
		u := <-w.got // the cache shares its SVIDs
		synctest.Wait()
		u.SVIDs[0].NotBefore, u.SVIDs[0].NotAfter = clock.Now().Add(day), clock.Now().Add(2*day)
		a1.stop()
		synctest.Wait()
		a.clockWasSet(-day)
		time.Sleep(time.Second)
		c.memoryMember("b")
		for a.Ready() != nil {
			time.Sleep(10 * time.Millisecond)
		}
		began := time.Now()
		<-w.got
		if after := time.Since(began); after > time.Second {
			t.Errorf("replaced %v after a member was back", after)
		}
	})
}

// TestClockWasSetForward: the agent's own SVID, without which it gets no other, is renewed as soon as the step is
// noticed.
func TestClockWasSetForward(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.grant("web", web())
		a := run(t, c.config())
		current(t, a.Agent, caller("web"))
		due := *a.own.Load()
		due.RenewAt = clock.Now().Add(-time.Hour)
		a.own.Store(&due)
		a.clockWasSet(day)
		time.Sleep(time.Second)
		if a.own.Load().TLS == due.TLS {
			t.Error("it was not renewed within a second")
		}
	})
}

// TestClockWasSetAtBoot: a clock is often set while the agent looks for its first member.
func TestClockWasSetAtBoot(t *testing.T) {
	cfg := newCluster(t).config()
	cfg.Servers = []string{"nobody:1"}
	synctest.Test(t, func(t *testing.T) {
		a, began := must(New(cfg)), time.Now()
		time.AfterFunc(time.Second, func() { a.clockWasSet(day) })
		a.sleep(t.Context(), time.Minute)
		if took := time.Since(began); took != time.Second {
			t.Errorf("the pause before the next attempt took %v, want it to end with the step after 1s", took)
		}
	})
}

const day = 24 * time.Hour

package agent

import (
	"crypto/x509"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/state"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

// said returns the agent's last report on an authority; nil: it has no SVIDs under it.
func (c *cluster) said(authority string) (use *nodev1.Ack_Use, ack *nodev1.Ack) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.acks) == 0 {
		return nil, nil
	}
	ack = c.acks[len(c.acks)-1]
	for _, u := range ack.Uses {
		if u.Authority == authority {
			return u, ack
		}
	}
	return nil, ack
}

// rotate switches signing to another authority and pushes the bundle. The old authority may be tainted or no longer
// trusted.
func (c *cluster) rotate(next *agenttest.CA, tainted bool, spread time.Duration) {
	c.locked(func() {
		c.signs = next
		b := *c.bundle
		b.Sequence++
		b.X509 = [][]byte{c.ca.Root.Raw, next.Root.Raw}
		b.JWT = maps.Clone(b.JWT)
		b.JWT[next.KeyID] = jwtPublic(next)
		b.Ending = []identity.Ending{{ID: c.ca.ID(), Tainted: tainted, Spread: spread}}
		if tainted {
			b.Ending = append(b.Ending, identity.Ending{ID: c.ca.KeyID, Tainted: true})
		}
		c.bundle = &b
	})
	c.pushState()
}

func (c *cluster) pushState() {
	var st *nodev1.SyncResponse
	c.locked(func() { c.revision++; st = c.state() })
	c.push(st)
}

func jwtPublic(c *agenttest.CA) []byte { return must(x509.MarshalPKIXPublicKey(c.JWTKey.Public())) }

// TestUsesAreTold: each report is complete and includes the agent's own SVID.
func TestUsesAreTold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.grant("web", web(), testGrant{entry: "e-2", id: "spiffe://example.org/second"})
		a := run(t, c.config())
		w := watchUpdates(t, a.Agent, caller("web"))
		<-w.got
		synctest.Wait()
		u, ack := c.said(c.ca.ID())
		if u.GetSvids() != 3 || !ack.Tells || ack.BundleSequence != 1 || len(ack.Uses) != 1 {
			t.Fatalf("told %v", ack)
		}
		if ack.Since == nil { // there is no state dir: an earlier process may have handed something out
			t.Error("it says that it knows all")
		}
		w.stop()
		synctest.Wait()
		time.Sleep(cache.UsesEvery)
		synctest.Wait()
		c.rotate(agenttest.NewCA(), false, 0)
		synctest.Wait()
		if u, _ := c.said(c.ca.ID()); u.GetUntil() == nil || u.Until.AsTime().Before(time.Now().Add(59*time.Minute)) {
			t.Errorf("who has left may use it on: %v", u)
		}
	})
}

// TestTaintReplacesEverything: within the spread and no sooner, the agent's own too; then nothing is under the tainted
// one.
func TestTaintReplacesEverything(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const workloads, spread = 60, 30 * time.Second
		c := newCluster(t)
		c.memoryMember("a")
		a := run(t, c.config())
		var watchers []*watcher
		for i := range workloads {
			token := fmt.Sprint("web-", i)
			c.grant(token, testGrant{entry: token, id: "spiffe://example.org/" + token})
			watchers = append(watchers, watchUpdates(t, a.Agent, caller(token)))
		}
		for _, w := range watchers {
			<-w.got
		}
		synctest.Wait()
		next := agenttest.NewCA()
		c.rotate(next, false, 0)
		time.Sleep(time.Minute)
		if u, _ := c.said(c.ca.ID()); u.GetSvids() != workloads+1 {
			t.Errorf("replaced though it only retires: %v", u)
		}
		var before int
		c.locked(func() { before = len(c.acks) })
		began := time.Now()
		c.rotate(next, true, spread/turnPatience) // the member gives no turn
		time.Sleep(time.Millisecond)
		if s := a.cache.Stats(); s.Renewed == workloads {
			t.Error("all were replaced at once")
		}
		moments := map[int64]bool{}
		for _, w := range watchers {
			u := <-w.got
			for u.SVIDs[0].Authority != next.ID() {
				u = <-w.got
			}
			moments[u.SVIDs[0].NotBefore.Unix()] = true
		}
		if len(moments) > 2 {
			t.Errorf("replaced at %d moments, though two batches would do", len(moments))
		}
		if took := time.Since(began); took > spread+time.Second {
			t.Errorf("replaced in %v", took)
		}
		time.Sleep(spread) // the agent's own
		synctest.Wait()
		u, ack := c.said(c.ca.ID())
		if u != nil {
			t.Errorf("still under the tainted one: %v", u)
		}
		if n, _ := c.said(next.ID()); n.GetSvids() != workloads+1 {
			t.Errorf("under the new one: %v", ack)
		}
		var sent int
		c.locked(func() { sent = len(c.acks) - before })
		if most := int(spread/cache.UsesEvery) + 20; sent > most {
			t.Errorf("%d messages for %d renewals, want %d at the most", sent, workloads, most)
		}
	})
}

// TestMemberThatLags signs under the tainted authority still: it is asked again until it does not.
func TestMemberThatLags(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.grant("web", web())
		a := run(t, c.config())
		w := watchUpdates(t, a.Agent, caller("web"))
		<-w.got
		next := agenttest.NewCA()
		c.rotate(next, true, 0)
		c.locked(func() { c.signs = c.ca })
		time.Sleep(10 * time.Second)
		n := asked(c, "web")
		if n < 5 || n > 15 {
			t.Errorf("asked %d times in 10 s", n)
		}
		c.locked(func() { c.signs = next })
		time.Sleep(3 * time.Second)
		synctest.Wait()
		if u, ack := c.said(c.ca.ID()); u != nil {
			t.Errorf("%v", ack)
		}
		n = asked(c, "web")
		time.Sleep(10 * time.Second)
		if asked(c, "web") != n {
			t.Error("asked on")
		}
	})
}

// TestRevokedUnderIt: a chain that leads to the bundle no longer is replaced at once, though nothing was tainted.
func TestRevokedUnderIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.grant("web", web())
		a := run(t, c.config())
		w := watchUpdates(t, a.Agent, caller("web"))
		<-w.got
		next := agenttest.NewCA()
		c.rotate(next, false, 0)
		time.Sleep(time.Minute)
		if n := asked(c, "web"); n != 1 {
			t.Errorf("asked %d times", n)
		}
		c.locked(func() {
			b := *c.bundle
			b.Sequence++
			b.X509, b.Ending = [][]byte{next.Root.Raw}, nil
			c.bundle = &b
		})
		began := time.Now()
		c.pushState()
		for {
			if u := <-w.got; u.SVIDs[0].Authority == next.ID() {
				break
			}
		}
		if took := time.Since(began); took > time.Second {
			t.Errorf("replaced after %v", took)
		}
	})
}

// TestNobodyHasIt: a rotation waits for the SVID of a caller that has left, but not for one that no caller received.
func TestNobodyHasIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.grant("jwt", web())
		c.grant("left", testGrant{entry: "left", id: "spiffe://example.org/left"})
		a := run(t, c.config())
		if _, err := a.FetchJWT(t.Context(), caller("jwt"), []string{"x"}, spiffeid.ID{}); err != nil {
			t.Fatal(err)
		}
		w := watchUpdates(t, a.Agent, caller("left"))
		<-w.got
		w.stop()
		synctest.Wait()
		if u, _ := c.said(c.ca.ID()); u.GetSvids() < 2 {
			t.Fatalf("%v", u)
		}
		next := agenttest.NewCA()
		c.rotate(next, true, 0)
		time.Sleep(2 * time.Second)
		synctest.Wait()
		u, _ := c.said(c.ca.ID())
		if u.GetSvids() != 0 || u.GetUntil() == nil { // nobody listens for the next: it is not renewed
			t.Errorf("%v; want none that is renewed, and one that somebody has", u)
		}
		// Tokens of the tainted key are not handed out.
		got, err := a.FetchJWT(t.Context(), caller("jwt"), []string{"x"}, spiffeid.ID{})
		if err != nil || c.jwts != 2 {
			t.Fatalf("%v, asked %d times", err, c.jwts)
		}
		if again, err := a.FetchJWT(t.Context(), caller("jwt"), []string{"x"}, spiffeid.ID{}); err != nil ||
			again[0].Token != got[0].Token {
			t.Errorf("the new one is not kept: %v", err)
		}
	})
}

// TestTaintedTokensAreNotKept: a push purges them, also where the X.509 authority is as it was.
func TestTaintedTokensAreNotKept(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.grant("web", web())
		a := run(t, c.config())
		w := watchUpdates(t, a.Agent, caller("web"))
		<-w.got
		fetch := func(asked int) {
			t.Helper()
			if _, err := a.FetchJWT(t.Context(), caller("web"), []string{"x"}, spiffeid.ID{}); err != nil ||
				c.jwts != asked {
				t.Errorf("%v, asked %d times, want %d", err, c.jwts, asked)
			}
		}
		fetch(1)
		fetch(1)
		end := func(tainted bool) {
			c.locked(func() {
				b := *c.bundle
				b.Ending = []identity.Ending{{ID: c.ca.KeyID, Tainted: tainted}}
				c.bundle = &b
			})
			c.pushState()
			synctest.Wait()
		}
		end(false)
		fetch(1)
		end(true)
		fetch(2)
	})
}

// TestUsesOverARestart: the agent either knows the SVIDs of an earlier process, or reports that it does not.
func TestUsesOverARestart(t *testing.T) {
	for _, c := range []struct {
		name   string
		damage func(t *testing.T, d *state.Dir)
		knows  bool
		gone   bool // nothing of before is left
	}{
		{"intact", func(*testing.T, *state.Dir) {}, true, false},
		{"uses lost", func(t *testing.T, d *state.Dir) { remove(t, d.UsesPath()) }, false, false},
		{"uses damaged", func(t *testing.T, d *state.Dir) { write(t, d.UsesPath(), "{") }, false, false},
		{"uses empty", func(t *testing.T, d *state.Dir) { write(t, d.UsesPath(), "") }, false, false},
		{"uses of another version", func(t *testing.T, d *state.Dir) {
			write(t, d.UsesPath(), `{"version":99,"stray":{}}`)
		}, false, false},
		{"trust damaged", func(t *testing.T, d *state.Dir) { write(t, d.TrustPath(), "{") }, false, false},
		{"a workload damaged", func(t *testing.T, d *state.Dir) {
			write(t, workloadFiles(t, d)[0], "{")
		}, false, false},
		{"trust unreadable", func(t *testing.T, d *state.Dir) {
			if err := os.Chmod(d.TrustPath(), 0o666); err != nil {
				t.Fatal(err)
			}
		}, false, false},
		{"trust lost", func(t *testing.T, d *state.Dir) { remove(t, d.TrustPath()) }, false, false},
		{"all lost", func(t *testing.T, d *state.Dir) {
			remove(t, d.TrustPath())
			remove(t, d.UsesPath())
		}, true, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			k := newCluster(t)
			k.member("a")
			k.grant("web", web())
			cfg := k.config()
			cfg.StateDir = memoryDir(t)
			a := run(t, cfg)
			w := watchUpdates(t, a.Agent, caller("web"))
			w.next()
			w.stop()
			eventually(t, "the first knows all", func() bool { _, ack := k.said(""); return ack.GetTells() })
			if _, ack := k.said(""); ack.Since != nil {
				t.Errorf("a first start does not know what was before: %v", ack)
			}
			eventually(t, "written", func() bool {
				data, err := os.ReadFile(a.dir.UsesPath())
				if err != nil || data == nil {
					return false
				}
				detached, err := state.ParseUses(data)
				return err == nil && !detached[k.ca.ID()].IsZero() && len(workloadFiles(t, a.dir)) == 1
			})
			a.halt()
			c.damage(t, a.dir)
			k.locked(func() { k.acks = nil })
			cfg.Credential = k.config().Credential
			b := run(t, cfg)
			// The last report of the previous process may arrive late.
			eventually(t, "it says whether it knows all, and what was handed out", func() bool {
				u, ack := k.said(k.ca.ID())
				return ack.GetTells() && (ack.Since == nil) == c.knows && (!c.knows || c.gone || u.GetUntil() != nil)
			})
			b.halt()
		})
	}
}

func remove(t *testing.T, path string) {
	t.Helper()
	if err := os.Remove(path); err != nil {
		t.Fatal(err)
	}
}

func write(t *testing.T, path, data string) {
	t.Helper()
	if err := os.WriteFile(path, []byte(data), 0o600); err != nil {
		t.Fatal(err)
	}
}

// TestUnwrittenUses: after a failed write, a restart treats the uses as unknown until a write succeeds.
func TestUnwrittenUses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.grant("web", web())
		c.grant("other", testGrant{entry: "other", id: "spiffe://example.org/other"})
		cfg := c.config()
		cfg.StateDir = memoryDir(t)
		a := run(t, cfg)
		watchUpdates(t, a.Agent, caller("web")).next()
		eventually(t, "written", func() bool { return len(workloadFiles(t, a.dir)) == 1 && exists(a.dir.UsesPath()) })
		dir := filepath.Dir(a.dir.SVIDPath("x"))
		if err := os.Rename(dir, dir+".away"); err != nil {
			t.Fatal(err)
		}
		watchUpdates(t, a.Agent, caller("other")).next()
		eventually(t, "it is said that something is missing", func() bool { return !exists(a.dir.UsesPath()) })
		c.rotate(agenttest.NewCA(), false, 0) // writes the bundle
		eventually(t, "the bundle is written", func() bool {
			data, err := os.ReadFile(a.dir.TrustPath())
			if err != nil {
				t.Fatal(err)
			}
			b, _, _, err := state.ParseTrust(data)
			return err == nil && b.Own.Sequence > 1
		})
		if exists(a.dir.UsesPath()) {
			t.Error("it says again that it knows all")
		}
		if err := os.Rename(dir+".away", dir); err != nil {
			t.Fatal(err)
		}
		eventually(t, "all is written", func() bool {
			return len(workloadFiles(t, a.dir)) == 2 && exists(a.dir.UsesPath())
		})
	})
}

// TestUnsureOverRestarts: unknown earlier uses stay unknown after another restart.
func TestUnsureOverRestarts(t *testing.T) {
	c := newCluster(t)
	c.member("a")
	c.grant("web", web())
	cfg := c.config()
	cfg.StateDir = memoryDir(t)
	a := run(t, cfg)
	watchUpdates(t, a.Agent, caller("web")).next()
	eventually(t, "written", func() bool { return len(workloadFiles(t, a.dir)) == 1 && exists(a.dir.UsesPath()) })
	for i := range 3 {
		a.halt()
		if i == 0 {
			if err := os.Remove(a.dir.UsesPath()); err != nil {
				t.Fatal(err)
			}
		}
		a = run(t, cfg)
		watchUpdates(t, a.Agent, caller("web")).next()
		if !a.cache.UsesUnknown(clock.Now()) {
			t.Fatalf("after restart %d it says that it knows all", i+1)
		}
	}
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

package agent

import (
	"bytes"
	"crypto/sha256"
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

// pushHarmless reports a harmless edit for every watched workload.
func (c *cluster) pushHarmless() {
	synctest.Wait()
	m := &nodev1.SyncResponse{}
	c.locked(func() {
		handles := slices.Collect(maps.Keys(c.watched))
		m.Revision = c.revision
		m.Message = &nodev1.SyncResponse_Changed{Changed: &nodev1.Changed{Handles: handles, Harmless: handles}}
	})
	c.push(m)
	synctest.Wait()
}

func webFor(ttl time.Duration) testGrant {
	g := web()
	g.ttl, g.digest = ttl, bytes.Repeat([]byte{1}, 32)
	return g
}

func TestHarmlessEditSignsOnlyWhatChanged(t *testing.T) {
	withTwenty(t, func(x *twenty) {
		x.grants[3].ttl, x.grants[3].revision = 2*time.Hour, 0
		x.grant("web", x.grants...)
		began := time.Now()
		x.pushHarmless()
		x.expect("a longer lifetime", 1)
		if took := time.Since(began); took != 0 {
			t.Errorf("the renewal came after %v, want it at once", took)
		}
	})
}

func TestHarmlessEditKeepsAStreamUntilTheSVIDExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		c.grant("web", webFor(10*time.Minute))
		w := watchUpdates(t, run(t, c.config()).Agent, caller("web"))
		expires := w.next().SVIDs[0].NotAfter

		failWeb(errNoAPIServer, m)
		c.grant("web", webFor(time.Hour))
		c.pushHarmless()
		time.Sleep(time.Until(expires) - time.Second)
		w.quiet()
		w.end(identity.ErrUnavailable)
		if n := shownTo(m); n > 100 {
			t.Errorf("the agent asked %d times, want it to back off", n)
		}
	})
}

func TestFetchAfterAHarmlessEdit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		c.grant("web", webFor(time.Hour))
		a := run(t, c.config())
		var leaf, token string
		expect := func(when string, wantNew bool) {
			t.Helper()
			time.Sleep(time.Minute)
			oldLeaf, oldToken := leaf, token
			leaf = string(current(t, a.Agent, caller("web")).SVIDs[0].Chain[0])
			token = must(a.FetchJWT(t.Context(), caller("web"), []string{"db"}, spiffeid.ID{}))[0].Token
			if (leaf != oldLeaf) != wantNew || (token != oldToken) != wantNew {
				t.Errorf("%s: new X.509-SVID: %t, new JWT-SVID: %t, want %t",
					when, leaf != oldLeaf, token != oldToken, wantNew)
			}
		}
		expect("at first", true)

		failWeb(errNoAPIServer, m)
		c.grant("web", webFor(2*time.Hour))
		c.pushHarmless()
		expect("during the outage", false)

		failWeb(nil, m)
		expect("after the outage", true)
		expect("once more", false)
	})
}

func TestHarmlessEditSurvivesARestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		c.grant("web", webFor(time.Hour))
		cfg := c.config()
		cfg.StateDir = memoryDir(t)
		a := run(t, cfg)
		current(t, a.Agent, caller("web"))
		failWeb(errNoAPIServer, m)
		c.pushHarmless()
		a.halt()

		c.locked(func() { clear(c.watched) })
		current(t, boot(t, cfg).Agent, caller("web"))
		c.locked(func() {
			if got := c.watched[1].GetEntries(); len(got) != 1 || !bytes.Equal(got[0].Digest, webFor(0).digest) {
				t.Errorf("the agent reports %v, want its entry with the digest", got)
			}
		})
	})
}

func jwtCount(t *testing.T, a *running) int {
	t.Helper()
	return len(must(a.FetchJWT(t.Context(), caller("web"), []string{"db"}, spiffeid.ID{})))
}

// A member calls the deletion of an entry harmless if the entry's X.509-SVID has expired.
func TestHarmlessEditEndsTheJWTsOfAnExpiredSVID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		c.grant("web", webFor(time.Hour), testGrant{entry: "e-brief", id: web().id + "/brief", ttl: time.Minute})
		a := run(t, c.config())
		jwtCount(t, a)

		failWeb(errNoAPIServer, m)
		time.Sleep(3 * time.Minute)
		if n := jwtCount(t, a); n != 2 {
			t.Errorf("the outage alone has left %d JWT-SVIDs, want 2", n)
		}
		c.locked(func() {
			if got := c.watched[1].GetEntries(); len(got) != 2 || got[0].Expired || !got[1].Expired {
				t.Errorf("the agent reports %v, want two entries, of which the second has expired", got)
			}
		})

		c.grant("web", webFor(time.Hour))
		c.pushHarmless()
		if n := jwtCount(t, a); n != 1 {
			t.Errorf("the deletion has left %d JWT-SVIDs, want 1", n)
		}
	})
}

func TestAddedIdentityLeavesTheJWTsAsAFallback(t *testing.T) {
	added := testGrant{entry: "e-added", id: web().id + "/added"}
	for _, first := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			m := c.memoryMember("a")
			c.grant("web", webFor(time.Hour))
			a := run(t, c.config())
			held := current(t, a.Agent, caller("web")).SVIDs[0]
			jwtCount(t, a)

			grants := []testGrant{webFor(time.Hour), added}
			grants[0].revision = held.EntryRevision
			if first { // the response overtakes the strict notice
				slices.Reverse(grants)
			}
			c.grant("web", grants...)
			c.pushHarmless()
			if n := len(current(t, a.Agent, caller("web")).SVIDs); n != 2 {
				t.Fatalf("the workload has %d X.509-SVIDs, want 2", n)
			}

			failWeb(errNoAPIServer, m)
			got, err := a.FetchJWT(t.Context(), caller("web"), []string{"db"}, spiffeid.ID{})
			if served := err == nil && len(got) == 1; served == first {
				t.Errorf("with the new identity first (%t), the old JWT-SVID is served: %t (%v)", first, served, err)
			}
		})
	}
}

// The member knows only the X.509-SVIDs, so it reports nothing if an entry goes before its X.509-SVID has arrived.
func TestJWTOfAnAwaitedEntryIsNotCached(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		c.grant("web", webFor(time.Hour))
		a := run(t, c.config())
		jwtCount(t, a)

		m.set(func() { m.hangIssue = make(chan struct{}) })
		c.grant("web", webFor(time.Hour), testGrant{entry: "e-added", id: web().id + "/added"})
		c.pushHarmless()
		jwtCount(t, a) // it may settle for the old token, and the request goes on
		synctest.Wait()

		c.grant("web", webFor(time.Hour))
		if n := jwtCount(t, a); n != 1 {
			t.Errorf("after the deletion there are %d JWT-SVIDs, want 1", n)
		}
	})
}

func TestRestartKeepsTheSVIDsThatHaveNotExpired(t *testing.T) {
	for _, briefFirst := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			m := c.memoryMember("a")
			grants := []testGrant{webFor(time.Hour), {entry: "e-brief", id: web().id + "/brief", ttl: time.Minute}}
			if briefFirst {
				slices.Reverse(grants)
			}
			c.grant("web", grants...)
			cfg := c.config()
			cfg.StateDir = memoryDir(t)
			a := run(t, cfg)
			current(t, a.Agent, caller("web"))
			a.halt()

			failWeb(errNoAPIServer, m)
			time.Sleep(2 * time.Minute)
			u, err := boot(t, cfg).Current(t.Context(), caller("web"))
			if served := err == nil && len(u.SVIDs) == 1; served == briefFirst {
				t.Errorf("with the expired SVID first (%t), the other is served: %t (%v)", briefFirst, served, err)
			}
		})
	}
}

// A member takes an entry that is missing from the report for an added identity. If a secret policy denies that
// identity, the workload would lose its other SVIDs.
func TestRestartStillReportsTheEntryOfAnExpiredSVID(t *testing.T) {
	for name, runsFor := range map[string]time.Duration{"while it is down": 0, "while it runs": 2 * time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			m := c.memoryMember("a")
			brief := testGrant{entry: "e-brief", id: web().id + "/brief", ttl: time.Minute}
			brief.digest = bytes.Repeat([]byte{1}, sha256.Size)
			c.grant("web", webFor(time.Hour), brief)
			cfg := c.config()
			cfg.StateDir = memoryDir(t)
			a := run(t, cfg)
			current(t, a.Agent, caller("web"))

			failWeb(errNoAPIServer, m)
			time.Sleep(runsFor)
			a.halt()
			time.Sleep(2 * time.Minute)

			for range 2 {
				c.locked(func() { clear(c.watched) })
				a = run(t, cfg)
				if u := current(t, a.Agent, caller("web")); len(u.SVIDs) != 1 {
					t.Errorf("after an expiry %s, the agent serves %d SVIDs, want 1", name, len(u.SVIDs))
				}

				synctest.Wait()
				var got []*nodev1.Watch_EntryRef
				c.locked(func() { got = c.watched[1].GetEntries() })
				if len(got) != 2 || got[0].Expired || !got[1].Expired || !bytes.Equal(got[1].Digest, brief.digest) {
					t.Errorf("after an expiry %s, the agent reports %v, want the second entry as expired", name, got)
				}
				a.halt()
			}
		})
	}
}

// An edit of a Kubernetes cluster is harmless, although the cluster may no longer accept a pod's token.
func TestRejectedTokenEndsTheSVIDAfterAHarmlessEdit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		c.grant("web", webFor(time.Hour))
		w := watchUpdates(t, run(t, c.config()).Agent, caller("web"))
		w.next()

		failWeb(identity.ErrUnauthenticated, m)
		c.pushHarmless()
		w.end(identity.ErrDenied)
	})
}

package agent

import (
	"bytes"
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

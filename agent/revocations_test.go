package agent

import (
	"bytes"
	"crypto/x509"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api/delta"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

func (c *cluster) revoke(r revocation.Record) {
	c.locked(func() { c.revision++; r.Revision = revocation.Mark(c.revision) })
	r.ExpiresAt = time.Now().Add(time.Hour)
	new(delta.Sender).Send(new(revocation.Set).With(r), time.Now(), func(part *meshv1.Revocations) error {
		c.push(&nodev1.SyncResponse{
			Revision: uint64(r.Revision), Message: &nodev1.SyncResponse_Revocations{Revocations: part},
		})
		return nil
	})
	synctest.Wait()
}

func bySerial(der []byte) revocation.Record {
	return revocation.Record{Serial: revocation.SerialOf(must(x509.ParseCertificate(der)).SerialNumber)}
}

func TestARevokedSVIDIsReplacedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("m")
		c.grant("web", web())
		c.grant("db", testGrant{entry: "e-db", id: "spiffe://example.org/db"})
		a := run(t, c.config())
		w, bystander := watchUpdates(t, a.Agent, caller("web")), watchUpdates(t, a.Agent, caller("db"))
		token := func() string {
			return must(a.FetchJWT(t.Context(), caller("web"), []string{"x"}, spiffeid.ID{}))[0].Token
		}
		stolen, stolenToken := w.next().SVIDs[0], token()
		bystander.next()
		began := time.Now()
		c.revoke(bySerial(stolen.Chain[0]))
		if fresh := w.next().SVIDs[0]; bytes.Equal(fresh.Key, stolen.Key) || token() == stolenToken ||
			time.Since(began) >= time.Second {
			t.Errorf("after %v the workload has its old key or token", time.Since(began))
		}
		chain := [][]*x509.Certificate{{must(x509.ParseCertificate(stolen.Chain[0]))}}
		if err := a.CheckChains(chain); !errors.Is(err, errRevoked) {
			t.Errorf("as a broker's SVID: %v", err)
		}
		time.Sleep(time.Minute)
		w.quiet()
		bystander.quiet()
	})
}

// The fake member writes no marks, like one that has missed the revocation.
func TestAnSVIDThatIsStillRevokedIsNotServed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("m")
		c.grant("web", web())
		a := run(t, c.config())
		w := watchUpdates(t, a.Agent, caller("web"))
		w.next()
		c.revoke(revocation.Record{ID: web().id, Before: time.Now().Add(time.Minute)})
		w.end(identity.ErrUnavailable)
		currentErr(t, a.Agent, caller("web"), identity.ErrUnavailable)
		c.locked(func() {
			if c.requests > 60 {
				t.Errorf("%d requests in the grace period", c.requests)
			}
		})
		time.Sleep(2 * time.Minute)
		current(t, a.Agent, caller("web"))
	})
}

func TestARevokedTokenIsNotServedBesideAGoodSVID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("m")
		c.grant("web", web())
		a := run(t, c.config())
		w := watchUpdates(t, a.Agent, caller("web"))
		w.next()
		fetch := func() ([]identity.JWTSVID, error) {
			return a.FetchJWT(t.Context(), caller("web"), []string{"x"}, spiffeid.ID{})
		}
		c.locked(func() { c.ca.Skew = -time.Minute })
		must(fetch())
		c.revoke(revocation.Record{ID: web().id, Before: time.Now().Add(-30 * time.Second)})
		w.quiet()
		if _, err := fetch(); !errors.Is(err, identity.ErrUnavailable) {
			t.Errorf("a revoked token was served, from the cache or from the member: %v", err)
		}
		c.locked(func() { c.ca.Skew = 0 })
		must(fetch())
	})
}

func TestTheAgentReplacesItsOwnRevokedSVID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("m")
		a := run(t, c.config())
		eventually(t, "it is connected", func() bool { return a.Ready() == nil })
		stolen := a.own.Load().Chain[0]
		c.revoke(bySerial(stolen))
		eventually(t, "it has another", func() bool { return !bytes.Equal(a.own.Load().Chain[0], stolen) })
	})
}

func TestARevokedAgentDoesNotWaitForAMemberThatIsDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.memoryMember("b")
		down := c.memoryMember("c")
		cfg := c.config()
		cfg.Credential = KubeToken("east", func() ([]byte, error) { return []byte("t"), nil })
		cfg.Dial = withSilentHost(cfg, down.addr)
		a := run(t, cfg)
		for range 10 { // the members' order is random
			time.Sleep(2 * time.Minute)
			stolen := a.own.Load().Chain[0]
			c.locked(func() { c.revokedSVID, c.endErr = stolen, identity.ErrUnauthenticated })
			c.push(nil)
			synctest.Wait()
			if bytes.Equal(a.own.Load().Chain[0], stolen) {
				t.Fatal("the agent still has its revoked SVID, want a new one without any wait")
			}
		}
	})
}

package server_test

import (
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/store/storetest"
)

// TestKeptThoughItCannotSign: a member saves the authorities even if it cannot open their keys. A full disk is reported
// and does not stop issuance.
func TestKeptThoughItCannotSign(t *testing.T) {
	var full atomic.Bool
	w := world.New(t, func(c *server.Config) {
		keep := c.Keep
		c.Keep = func() error {
			if full.Load() {
				return errors.New("no space left on device")
			}
			return keep()
		}
	}).Start(t)
	says := func() bool {
		return slices.ContainsFunc(w.Server.Degraded(), func(s string) bool {
			return strings.Contains(s, "no space left on device")
		})
	}
	servertest.Eventually(t, "kept", func() bool { return w.Kept.Load() > 0 && !says() })
	full.Store(true)
	w.Server.LoadAuthorities()
	servertest.Eventually(t, "it is told", says)
	if err := w.Server.Ready(); err != nil {
		t.Error(err)
	}
	full.Store(false)
	before := w.Kept.Load()
	next, _, err := ca.NewX509Authority(w.TD, identity.P256, time.Hour, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	next.SealedKey = []byte("under a data key that this member has yet to fetch")
	// in one step, so that nothing is kept before the member is unable to sign
	w.State.Install(func(s *storetest.Snapshot) {
		s.Authorities["x509/"+x509By(w, identity.AuthorityActive).ID].State = identity.AuthorityRetiring
		s.PutAuthority(next)
		s.Sequence++
	})
	servertest.Eventually(t, "kept though it cannot sign", func() bool {
		return w.Server.Ready() != nil && w.Kept.Load() > before && !says()
	})
}

package rpc

import (
	"crypto/x509"
	"testing"
	"testing/synctest"
	"time"
)

// agentUnder returns an agent's connection whose SVID has an hour left, and its issuer a day.
func agentUnder(authority string) Caller {
	chain := []*x509.Certificate{{}, {NotAfter: time.Now().Add(24 * time.Hour)}}
	c := Caller{Kind: Agent, Expires: time.Now().Add(time.Hour), Chain: &chain, shared: new(shared)}
	c.shared.authority.Store(&authority)
	return c
}

func TestExtend(t *testing.T) {
	for name, tt := range map[string]struct {
		change func(*Caller)
		by     time.Duration
		want   bool
	}{
		"an agent":                   {func(*Caller) {}, time.Hour, true},
		"a workload":                 {func(c *Caller) { c.Kind = Workload }, time.Hour, false},
		"a member":                   {func(c *Caller) { c.Kind = Member }, time.Hour, false},
		"no certificate":             {func(c *Caller) { c.Chain, c.shared = nil, nil }, time.Hour, false},
		"an authority not yet found": {func(c *Caller) { c.shared = new(shared) }, time.Hour, false},
		"another authority":          {func(c *Caller) { *c = agentUnder("old") }, time.Hour, false},
		"too often":                  {func(c *Caller) { c.shared.extensions.Store(maxExtensions) }, time.Hour, false},
		"beyond the issuer":          {func(*Caller) {}, 24 * time.Hour, false},
	} {
		c := agentUnder("active")
		tt.change(&c)
		stream, until := c, c.Expires.Add(tt.by) // a call that began earlier has a copy
		if got := c.Extend("active", until); got != tt.want {
			t.Errorf("%s: extended is %v", name, got)
		}
		if !tt.want {
			until = c.Expires
		}
		if got := stream.ServedUntil(); !got.Equal(until) {
			t.Errorf("%s: served until %v, want %v", name, got, until)
		}
	}
}

func TestExpiryFollowsAnExtension(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := agentUnder("active")
		expiry := NewExpiry(time.Now, c.ServedUntil)
		defer expiry.Stop()
		until := c.Expires.Add(time.Hour)
		c.Extend("active", until)
		if <-expiry.C; expiry.Reached() {
			t.Fatal("the stream ends with the SVID of the handshake")
		}
		if <-expiry.C; !expiry.Reached() || !time.Now().Equal(until) {
			t.Errorf("at %v the stream goes on, or it was to end at %v", time.Now(), until)
		}
	})
}

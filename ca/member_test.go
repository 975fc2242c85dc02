package ca

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
)

// A member whose clock was ahead when it started is as good as any once the clock is right, without a restart.
func TestClockSetBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ahead := time.Duration(0)
		r := newRig(t, func(c *Config) { c.Now = func() time.Time { return time.Now().Add(ahead) } })
		x, j := r.newX509(t, 1000*time.Hour), r.newJWT(t, identity.P256, 1000*time.Hour)
		ahead = 26 * time.Hour
		if err := r.set(x, j); err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error, 1)
		go func() { done <- r.Run(ctx) }()
		synctest.Wait()
		if err := r.Ready(); err != nil {
			t.Fatal(err)
		}
		ahead = 0
		if r.Ready() == nil {
			t.Error("it signs with an issuer that is not valid yet")
		}
		synctest.Wait()
		if err := r.Ready(); err != nil {
			t.Errorf("the clock is right: %v", err)
		}
		for range 3 { // nothing is reissued repeatedly
			before := r.vault.count(x.ID)
			time.Sleep(2 * maxSleep)
			if err := r.Ready(); err != nil || r.vault.count(x.ID) != before {
				t.Errorf("%v, the authority's key was opened %d times", err, r.vault.count(x.ID)-before)
			}
		}
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

// The member's TLS certificate keeps the lasting key across renewals. Its audit log is signed with short-lived keys.
func TestMemberKey(t *testing.T) {
	key := newP256(t)
	r := newRig(t, func(c *Config) { c.MemberKey = key })
	for i := range 3 {
		m, err := r.MemberCertificate()
		if err != nil || !key.PublicKey.Equal(m.Leaf.PublicKey) {
			t.Fatalf("renewal %d: another key in TLS, %v", i, err)
		}
		s, err := r.SigningCertificate()
		if err != nil || key.PublicKey.Equal(s.Leaf.PublicKey) || s.Leaf.URIs[0].String() != m.Leaf.URIs[0].String() {
			t.Fatalf("renewal %d: the audit log is signed by the lasting key, or by another ID: %v", i, err)
		}
		r.clock.add(r.cfg.X509TTL/2 + time.Second)
		if err := r.renew(); err != nil {
			t.Fatal(err)
		}
	}
}

// A certificate that was renewed while the clock was ahead is not valid yet once the clock is right, though its issuer
// is.
func TestClockAheadForAWhile(t *testing.T) {
	r := newRig(t)
	if _, err := r.MemberCertificate(); err != nil {
		t.Fatal(err)
	}
	ahead := r.cfg.X509TTL/2 + time.Second
	for _, d := range []time.Duration{ahead, -ahead} {
		r.clock.add(d)
		if err := r.renew(); err != nil {
			t.Fatal(err)
		}
	}
	if m, err := r.MemberCertificate(); err != nil || m.Leaf.NotBefore.After(r.clock.now()) {
		t.Errorf("it shows a certificate that is valid from %v on, at %v: %v", m.Leaf.NotBefore, r.clock.now(), err)
	}
}

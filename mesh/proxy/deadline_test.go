package proxy

import (
	"crypto/x509"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/mesh/intention"
)

func TestSVIDAndRulesLastThroughAClockStep(t *testing.T) {
	for name, row := range map[string]struct{ before, after, lasts time.Duration }{
		"corrected":   {45 * time.Minute, 0, time.Hour},
		"set back":    {0, -24 * time.Hour, time.Hour},
		"set forward": {0, 45 * time.Minute, 15 * time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ahead := row.before
				now := func() time.Time { return time.Now().Add(ahead) }
				p := must(New(Config{Now: now}))
				defer p.sockets.close()
				defer p.alarm.close()
				ca, end := newAuthority("example.org"), time.Now().Add(time.Hour)
				svid := ca.issue(db, func(c *x509.Certificate) { c.NotBefore, c.NotAfter = time.Now(), end })
				check := func(want bool) {
					t.Helper()
					p.SetIdentity(svid, bundles(ca)) // a repetition extends nothing
					p.SetRules(svid.ID, intention.NewSet(nil), end)
					if s := p.state.Load(); s.hasIdentity(now()) != want || s.hasRules(now()) != want {
						t.Errorf("has an SVID: %t, has rules: %t, want %t",
							s.hasIdentity(now()), s.hasRules(now()), want)
					}
				}
				check(true)
				ahead = row.after
				time.Sleep(row.lasts - time.Second)
				check(true)
				time.Sleep(time.Second)
				check(false)
			})
		})
	}
}

package agent

import (
	"crypto/rand"
	"crypto/x509"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// endsAt is another root, DER, that ends then.
func endsAt(end time.Time) []byte {
	c := newTestCA()
	tmpl := *c.root
	tmpl.NotBefore, tmpl.NotAfter = end.Add(-time.Hour), end
	return must(x509.CreateCertificate(rand.Reader, &tmpl, &tmpl, c.rootKey.Public(), c.rootKey))
}

// TestEndedRootsAreNotShown looks at what programs see, before and after a root ends.
func TestEndedRootsAreNotShown(t *testing.T) {
	other := spiffeid.RequireTrustDomainFromString("other.org")
	now := time.Now()
	live, ended, ends := newTestCA().root.Raw, endsAt(now.Add(-time.Hour)), endsAt(now.Add(time.Hour))
	own := &identity.Bundle{TrustDomain: td, Sequence: 1, X509: [][]byte{live, ended, ends}}
	partner := &identity.Bundle{TrustDomain: other, Sequence: 1, X509: [][]byte{ends}}
	trust := must(newTrust(nil, td, own, []*identity.Bundle{partner}))
	for _, row := range []struct {
		name         string
		at           time.Time
		own, partner int
	}{
		{"now", now, 2, 1},
		{"later", now.Add(2 * time.Hour), 1, 0},
		{"the clock is set back", now, 2, 1},
	} {
		s := trust.shownAt(row.at)
		if a, b := len(s.all[td].X509), len(s.all[other].X509); a != row.own || b != row.partner ||
			len(s.ownOnly[td].X509) != a {
			t.Errorf("%s: %d roots of ours and %d of the partner's, want %d and %d",
				row.name, a, b, row.own, row.partner)
		}
		if trust.shownAt(row.at.Add(time.Second)) != s {
			t.Errorf("%s: another answer though nothing has ended", row.name)
		}
	}
	if len(trust.own.X509) != 3 {
		t.Error("the agent's own bundle was changed")
	}
	if all := must(newTrust(nil, td, &identity.Bundle{TrustDomain: td, Sequence: 1, X509: [][]byte{ended}},
		nil)); len(all.shownAt(now).all[td].X509) != 1 {
		t.Error("the bundle of the own trust domain became empty")
	}
}

// TestStreamsHearWhenARootEnds has a program listen meanwhile.
func TestStreamsHearWhenARootEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.grant("pod", web())
		c.bundle.X509 = append(c.bundle.X509, endsAt(time.Now().Add(10*time.Minute)))
		w := watchUpdates(t, run(t, c.config()).Agent, caller("pod"))
		last := w.next()
		if n := len(last.Bundles[td].X509); n != 2 {
			t.Fatalf("%d roots at first", n)
		}
		time.Sleep(10*time.Minute + clockStepEvery + time.Second)
		synctest.Wait()
		for len(w.got) > 0 {
			last = w.next()
		}
		if n := len(last.Bundles[td].X509); n != 1 {
			t.Errorf("%d roots after one has ended", n)
		}
	})
}

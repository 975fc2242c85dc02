package agent

import (
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
)

func TestCompromisedKeyStaysRefused(t *testing.T) {
	c := newCluster(t)
	c.member("a")
	cfg := c.config()
	cfg.StateDir = filepath.Join(memoryDir(t), "state")
	a := run(t, cfg)
	eventually(t, "it is connected", func() bool { return a.Ready() == nil })
	backup := *c.bundle
	var stolen [][]byte
	for _, key := range backup.JWT {
		stolen = append(stolen, distrust.Hash(key))
	}
	sequence := backup.Sequence
	publish := func(keys map[string][]byte, compromised [][]byte) (trusted int) {
		b := backup
		sequence += identity.RecoveredBy
		b.Sequence, b.JWT = sequence, keys
		c.locked(func() { c.bundle = &b })
		push := c.state()
		push.GetState().Bundles.Own.CompromisedKeys = compromised
		c.push(push)
		eventually(t, "the bundle arrives", func() bool { return a.Status().BundleSequence == sequence })
		return len(a.bundles.Load().Own.JWT)
	}
	if publish(nil, nil); publish(backup.JWT, nil) == 0 {
		t.Error("a key that was only rotated out does not come back")
	}
	if publish(nil, stolen); publish(backup.JWT, nil) != 0 {
		t.Error("a restore revives a compromised key")
	}
	a.halt()
	a = run(t, cfg)
	eventually(t, "it is connected again", func() bool { return a.Ready() == nil })
	if publish(backup.JWT, nil) != 0 {
		t.Error("a restart revives a compromised key")
	}
}

// No trust anchor leads an agent back to a compromised root.
func TestCompromisedRootVerifiesNoMember(t *testing.T) {
	c := newCluster(t)
	c.member("a")
	for name, anchor := range map[string]func(*Config){
		"pin":    func(*Config) {},
		"bundle": func(cfg *Config) { cfg.Pin, cfg.Bundle = "", c.bundle },
		"published roots": func(cfg *Config) {
			cfg.Pin, cfg.Roots = "", func() ([][]byte, error) { return c.bundle.X509, nil }
		},
	} {
		cfg := c.config()
		anchor(&cfg)
		a := must(New(cfg))
		a.compromised.Add(distrust.Hash([]byte("another key")))
		if err := a.attest(t.Context(), link.MaxConnectTimeout); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		a.compromised.Add(distrust.Hash(c.ca.Root.RawSubjectPublicKeyInfo))
		err := a.attest(t.Context(), link.MaxConnectTimeout)
		if err == nil || !strings.Contains(err.Error(), "revoked as compromised") {
			t.Errorf("%s, after the revocation: %v", name, err)
		}
	}
}

// After a crash the saved bundle and SVIDs may be older than the list.
func TestSavedStateOlderThanTheRevocation(t *testing.T) {
	c := newCluster(t)
	c.member("a")
	c.grant("pod", web())
	for name, row := range map[string]struct {
		key        []byte
		jwt, svids bool
	}{
		"another key":     {[]byte("x"), true, true},
		"the JWT key":     {slices.Collect(maps.Values(c.bundle.JWT))[0], false, true},
		"an intermediate": {c.ca.Issuer.RawSubjectPublicKeyInfo, true, false},
		"the root":        {c.ca.Root.RawSubjectPublicKeyInfo, false, false},
	} {
		cfg := c.config()
		cfg.StateDir = filepath.Join(memoryDir(t), "state")
		first := run(t, cfg)
		watchUpdates(t, first.Agent, caller("pod")).next()
		first.compromised.Add(distrust.Hash(row.key))
		first.halt()
		a := must(New(cfg))
		a.restore(time.Now())
		b, s := a.bundles.Load(), a.Status()
		jwt := b != nil && len(b.Own.JWT) > 0
		if jwt != row.jwt || (s.Workloads > 0) != row.svids || (s.ID != "") != row.svids {
			t.Errorf("%s: JWT key trusted: %t, %+v", name, jwt, s)
		}
	}
}

// Below an upstream, a revocation without a taint leaves the roots as they are.
func TestSVIDUnderARevokedIntermediateIsReplaced(t *testing.T) {
	for name, sequenceStep := range map[string]uint64{"new bundle": 1, "same bundle": 0} {
		t.Run(name, func(t *testing.T) {
			c, old := newCluster(t), agenttest.NewCA()
			c.bundle.X509 = append(c.bundle.X509, old.Root.Raw)
			c.member("a")
			c.grant("pod", web())
			a := run(t, c.config())
			eventually(t, "the agent acknowledges the bundle", func() (acked bool) {
				c.locked(func() { acked = len(c.acks) > 0 })
				return acked
			})
			c.locked(func() { c.signs = old })
			w := watchUpdates(t, a.Agent, caller("pod"))
			held := w.next().SVIDs
			c.locked(func() { c.signs = nil })

			a.compromised.Add(distrust.Hash([]byte("another key")))
			if replace, _ := a.bundles.Load().RecheckAt(time.Now(), &a.compromised).AnyDistrusted(held); replace {
				t.Error("the SVID is distrusted after another key was revoked, want it kept")
			}
			push := c.state()
			own := push.GetState().Bundles.Own
			own.Sequence += sequenceStep
			own.CompromisedKeys = [][]byte{distrust.Hash(old.Issuer.RawSubjectPublicKeyInfo)}
			c.push(push)
			got := w.next().SVIDs[0].Authority
			for got == held[0].Authority { // the new bundle may arrive first; next fails if no update follows
				got = w.next().SVIDs[0].Authority
			}
			if got != c.ca.ID() {
				t.Errorf("the next SVID is under authority %s, want %s", got, c.ca.ID())
			}
		})
	}
}

package authority

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/checks"
)

const week = 7 * 24 * time.Hour

// account creates the ACME account shop, with or without a client.
func (r *rotor) account(ttl time.Duration, client bool) {
	r.T.Helper()
	_, err := r.State.CreateACMEAccount(r.T.Context(), identity.ACMEAccount{
		Name: "shop", SPIFFEID: "spiffe://example.org/shop",
		ACMEBinding: identity.ACMEBinding{KeyID: "shop_key", SealedKey: []byte("sealed")},
		ACMERules: identity.ACMERules{
			DNSNames: []string{"shop.test"}, Challenges: []string{identity.ChallengeNone}, TTL: ttl, MaxClients: 1,
		},
	})
	r.State.Must(err)
	if !client {
		return
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	r.State.Must(err)
	der, err := x509.MarshalPKIXPublicKey(key.Public())
	r.State.Must(err)
	r.State.Must(r.State.JoinACMEAccount(r.T.Context(), "shop", "shop_key",
		identity.ACMEClient{ID: strings.Repeat("c", 43), PublicKey: der, JoinedAt: r.Now}))
}

// holds makes the members report the use until it expires.
func (r *rotor) holds(u livesvids.AccountUse) {
	r.srv.cfg.Gates.cfg.ACME = func(context.Context, string, time.Time) ([]livesvids.AccountUse, []string) {
		if !r.Now.Before(u.Until) {
			return nil, nil
		}
		return []livesvids.AccountUse{u}, nil
	}
}

func TestOnlyACompromiseTakesADownloadForADeployment(t *testing.T) {
	for name, c := range map[string]struct {
		unreplaced         int
		taint, compromised bool
		want               identity.RotationPhase
	}{
		"renewed":                  {0, false, false, identity.RotationRevoke},
		"renewed after a taint":    {0, true, false, identity.RotationRevoke},
		"renewed, compromised":     {0, true, true, identity.RotationDone},
		"not renewed, compromised": {1, true, true, identity.RotationRevoke},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRotor(t)
			r.holds(livesvids.AccountUse{Account: "shop", Certificates: c.unreplaced, Until: r.Now.Add(time.Hour)})
			r.begin(x509Kind, func(x *identity.Rotation) { x.Taint, x.Compromised = c.taint, c.compromised })
			for range 4 {
				r.led(x509Kind)
				r.Now = r.Now.Add(time.Minute)
			}
			r.at(x509Kind, c.want)
			for range 2 {
				r.Now = r.Now.Add(time.Hour)
				r.led(x509Kind)
			}
			r.at(x509Kind, identity.RotationDone)
		})
	}
}

func TestCheckAnnouncesANewRootToACMEHosts(t *testing.T) {
	for name, c := range map[string]struct {
		client, manual, replaced bool
		age                      float64 // of the root, as a part of its lifetime
		want                     string
	}{
		"a young root":       {true, false, false, 0.4, ""},
		"its successor":      {true, false, false, 0.6, "notice a scheduled rotation replaces this root at"},
		"shortly before":     {true, false, false, 0.8, "notice a scheduled rotation replaces this root at"},
		"no client":          {false, false, false, 0.8, ""},
		"no schedule":        {true, true, false, 0.8, ""},
		"replaced, and ends": {true, true, true, 0.9, "notice this root was replaced"},
		"replaced, long ago": {true, true, true, 0.6, ""},
		"replaced, ended":    {true, true, true, 1.1, ""},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRotor(t)
			r.srv.cfg.Rotating.Manual = c.manual
			r.account(time.Hour, c.client)
			root := r.Active(x509Kind)
			if c.replaced {
				r.toRevokeQuietly()
			}
			age := time.Duration(c.age * float64(root.NotAfter.Sub(root.NotBefore)))
			x := checks.Report{Now: root.NotBefore.Add(age)}
			r.srv.ExamineRotations(t.Context(), &x)
			var got string
			for _, f := range x.Findings {
				got += f.Severity + " " + f.What
			}
			if !strings.HasPrefix(got, c.want) || (got == "") != (c.want == "") || len(x.Findings) > 1 {
				t.Errorf("got %q, want %q", got, c.want)
			}
		})
	}
}

func TestUseGateFollowsTheLongestACMECertificate(t *testing.T) {
	const day = 24 * time.Hour
	restarted := func(r *rotor, old string) { r.State.Must(r.ledger.RecordIssued(old, r.Now.Add(week), r.Now)) }
	lost := func(r *rotor, _ string) { r.State.Must(r.ledger.MarkUnknown(r.Now)) }
	for name, c := range map[string]struct {
		client bool
		do     func(r *rotor, old string)
		until  time.Duration
	}{
		"nothing was issued": {true, func(*rotor, string) {}, 0},
		"a host holds one": {true, func(r *rotor, _ string) {
			r.holds(livesvids.AccountUse{Account: "shop", Certificates: 1, Until: r.Now.Add(week)})
		}, week},
		"a member has restarted": {true, restarted, week + livesvids.MaxAhead},
		"a member is lost":       {true, lost, week},
		"the TTL was lowered since": {true, func(r *rotor, old string) {
			restarted(r, old)
			a, _ := r.State.ACMEAccount("shop")
			lower := *a
			lower.TTL = time.Hour
			_, err := r.State.UpdateACMEAccount(r.T.Context(), lower)
			r.State.Must(err)
		}, week + livesvids.MaxAhead},
		"a member is lost, and nobody has joined": {false, lost, day},
		"the clients are gone":                    {false, restarted, day + time.Hour + livesvids.MaxAhead},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRotor(t)
			r.account(week, c.client)
			c.do(r, r.Active(x509Kind).ID)
			old, retired := r.toRevokeQuietly(), r.Now
			r.Now = retired.Add(max(0, c.until-time.Second))
			if g := r.srv.cfg.Gates.useGate(t.Context(), &old); g.open() != (c.until == 0) {
				t.Errorf("just before %v it waits for %+v", c.until, g.waiting)
			}
			r.Now = retired.Add(c.until + time.Second)
			waitsFor(t, r.srv.cfg.Gates.useGate(t.Context(), &old))
		})
	}
}

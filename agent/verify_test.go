package agent

import (
	"crypto/x509"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/agent/relay"
	"countersign.io/countersign/api/distrust"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

func TestWhichJWTsTheAgentPassesOn(t *testing.T) {
	const id = "spiffe://example.org/web"
	synctest.Test(t, func(t *testing.T) {
		ca, audience, now := agenttest.NewCA(), []string{"db"}, time.Now()
		bundle := must(trust.NewBundles(nil, agenttest.TrustDomain(), ca.Bundle(), nil)).JWT
		verify := func(svids ...*workloadv1.JWTSVID) (jwtAnswer, error) {
			return verifyJWTs(bundle, svids, audience, spiffeid.RequireFromString(id), now)
		}
		long := &workloadv1.JWTSVID{SpiffeId: id, Token: ca.Token(id, audience, time.Hour)}
		once := &workloadv1.JWTSVID{SpiffeId: id, Token: ca.TokenWithID("1", id, audience, time.Minute)}
		got, err := verify(long, once, long)
		if want := now.Add(time.Minute); err != nil || !got.unique || got.misdated || !got.ends.Equal(want) {
			t.Errorf("got unique = %t, misdated = %t, the expiry %v and the error %v, want true, false, %v and none",
				got.unique, got.misdated, got.ends, err, want)
		}
		if !slices.Equal(got.keyIDs, []string{ca.KeyID, ca.KeyID, ca.KeyID}) {
			t.Errorf("got the key IDs %q, want %q for each token", got.keyIDs, ca.KeyID)
		}

		// edited returns a token that is valid but for its type and one claim.
		edited := func(typ jose.ContentType, claim string, value any) []*workloadv1.JWTSVID {
			claims := map[string]any{"sub": id, "aud": audience, "exp": now.Add(time.Hour).Unix()}
			claims[claim] = value
			signer := must(jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: ca.JWTKey},
				new(jose.SignerOptions).WithType(typ).WithHeader("kid", ca.KeyID)))
			return []*workloadv1.JWTSVID{{SpiffeId: id, Token: must(jwt.Signed(signer).Claims(claims).Serialize())}}
		}
		if _, err := verify(edited("JOSE", "aud", "db")...); err != nil {
			t.Errorf("the type JOSE and a single audience: got the error %v, want none", err)
		}
		later := now.Add(2 * time.Minute).Unix()
		for name, svids := range map[string][]*workloadv1.JWTSVID{
			"no token":             nil,
			"a line break":         {{SpiffeId: id, Token: long.Token + "\n"}},
			"a WIT-SVID":           edited(identity.WITType, "sub", id),
			"no subject":           edited("JWT", "sub", nil),
			"no expiry":            edited("JWT", "exp", nil),
			"an empty audience":    edited("JWT", "aud", []string{"db", ""}),
			"not valid yet":        edited("JWT", "nbf", later),
			"issued in the future": edited("JWT", "iat", later),
			"a malformed claim":    edited("JWT", "nbf", "soon"),
			"a jti that is a list": edited("JWT", "jti", []string{"1"}),
			"another ID":           {{SpiffeId: id + "2", Token: ca.Token(id+"2", audience, time.Hour)}},
		} {
			if _, err := verify(svids...); !errors.Is(err, fault.ErrBadResponse) {
				t.Errorf("%s: got the error %v, want %v", name, err, fault.ErrBadResponse)
			}
		}

		_, err = verify(&workloadv1.JWTSVID{SpiffeId: id, Token: agenttest.NewCA().Token(id, audience, time.Hour)})
		if err == nil || !strings.Contains(err.Error(), "not in the bundle") {
			t.Errorf("another authority's token: got the error %v, want one that says that the key is unknown", err)
		}
	})
}

func TestPeerNeedsAChainWithoutACompromisedKey(t *testing.T) {
	a, ca := &Agent{relay: new(relay.Relay)}, agenttest.NewCA()
	leaf := must(x509.ParseCertificate(ca.Leaf("spiffe://example.org/b", agenttest.NewKey().Public(), time.Hour, nil)))
	chains := [][]*x509.Certificate{{leaf, ca.Issuer, ca.Root}}
	if err := a.CheckChains(chains); err != nil {
		t.Errorf("nothing is revoked: got the error %v, want none", err)
	}
	if err := a.CheckChains(nil); err == nil {
		t.Error("no chain: got no error, want a rejection")
	}
	a.compromised.Add(distrust.Hash(ca.Issuer.RawSubjectPublicKeyInfo))
	if err := a.CheckChains(chains); !errors.Is(err, revocation.ErrAuthority) {
		t.Errorf("a compromised issuer: got the error %v, want %v", err, revocation.ErrAuthority)
	}
}

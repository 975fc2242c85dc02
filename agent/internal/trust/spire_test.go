package trust

import (
	"crypto/x509"
	"testing"
	"time"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/identity"
)

// Workloads get SPIRE's keys, and the agent verifies nothing with them.
func TestSPIREKeysAreForWorkloads(t *testing.T) {
	ca, spire := agenttest.NewCA(), agenttest.NewCA()
	before := must(NewBundles(nil, td, ca.Bundle(), nil))
	own := ca.Bundle()
	own.FromSPIRE = &identity.SPIREKeys{X509: spire.Bundle().X509, JWT: spire.Bundle().JWT}
	b := must(NewBundles(before, td, own, nil)) // the sequence is the same, as after an upgrade of the agent
	if served := b.ServedTo(nil, time.Now())[td]; len(served.X509) != 2 || len(served.JWT) != 2 {
		t.Fatalf("workloads get %+v", served)
	}
	if len(b.Own.X509) != 1 || b.JWT.HasJWTAuthority(spire.KeyID) { // brokers and members' tokens are verified by these
		t.Errorf("the agent's own bundle is %+v", b.Own)
	}
	key := agenttest.NewKey()
	for signer, want := range map[*agenttest.CA]bool{ca: true, spire: false} {
		leaf := signer.Leaf("spiffe://example.org/countersign/member/a", key.Public(), time.Hour, nil)
		chain := []*x509.Certificate{must(x509.ParseCertificate(leaf)), signer.Issuer, signer.Root}
		if _, err := (Anchors{Bundles: b, AllowExpired: true}).verify(chain, time.Now()); (err == nil) != want {
			t.Errorf("a member, ours %t: %v", want, err)
		}
		leaf = signer.Leaf("spiffe://example.org/web", key.Public(), time.Hour, nil)
		_, err := b.verifySVID([][]byte{leaf, signer.Issuer.Raw}, must(EncodeKey(key)).Public, time.Now())
		if (err == nil) != want {
			t.Errorf("an issued SVID, ours %t: %v", want, err)
		}
	}
}

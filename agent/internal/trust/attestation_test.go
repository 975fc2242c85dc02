package trust

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"testing"
	"time"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/api"
)

func TestAttestationKeepsOnlyWhatASessionWouldAccept(t *testing.T) {
	ca := agenttest.NewCA()
	leaf := ca.Leaf("spiffe://example.org/countersign/member/a", agenttest.NewKey().Public(), time.Hour, nil)
	chain := must(ParseChain([][]byte{leaf, ca.Issuer.Raw, ca.Root.Raw}))
	for name, tt := range map[string]struct {
		protocol    string
		newest      *agenttest.CA
		shows, kept bool
	}{
		"a member of today":           {api.ALPNAttest, ca, true, true},
		"a member of 0.3.0":           {"h2", ca, false, false},
		"only the pin vouches for it": {api.ALPNAttest, agenttest.NewCA(), true, false},
	} {
		key := must(NewP256Key())
		a := NewAttestation(func() Anchors { return Anchors{Pin: ca.Pin()} }, key)
		conf := a.TLS()
		err := conf.VerifyConnection(tls.ConnectionState{PeerCertificates: chain, NegotiatedProtocol: tt.protocol})
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		shown := must(conf.GetClientCertificate(nil)).Certificate
		if (len(shown) > 0) != tt.shows ||
			tt.shows && !bytes.Equal(must(x509.ParseCertificate(shown[0])).RawSubjectPublicKeyInfo, key.Public) {
			t.Errorf("%s: the agent shows %d certificates, or another key", name, len(shown))
		}
		if kept := a.MayKeep(Anchors{Bundles: must(NewBundles(nil, td, tt.newest.Bundle(), nil))}); kept != tt.kept {
			t.Errorf("%s: the connection is kept: %v", name, kept)
		}
	}
}

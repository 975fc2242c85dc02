package authority

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/crosscert"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

// twoClusters is a main cluster with a downstream cluster. The test takes the steps of both leaders.
type twoClusters struct {
	Upstream   // Follow is not called
	main, site *rotor
	loop       *upstreamLoop
	pins       []string // of the main cluster's roots, oldest first
}

func newTwoClusters(t *testing.T) *twoClusters {
	onTestClock := func(cfg *Config) {
		var err error
		cfg.CA, err = ca.New(ca.Config{TrustDomain: cfg.TrustDomain, MemberName: cfg.MemberID, Now: cfg.Now})
		if err != nil {
			t.Fatal(err)
		}
	}
	c := &twoClusters{main: newRotor(t, onTestClock), site: &rotor{Member: servertest.NewMember(t)}}
	c.site.build(onTestClock, func(cfg *Config) {
		cfg.Upstream, cfg.Compromised, cfg.Rotating = c, new(distrust.List), Rotating{Enabled: true}
		cfg.RootSettle = time.Second
	})
	c.loop = c.site.srv.newUpstreamLoop()
	c.run()
	return c
}

func (c *twoClusters) String() string { return "test:main" }

func (c *twoClusters) Sign(_ context.Context, req *x509.CertificateRequest,
	ttl time.Duration) (cert []byte, chain, roots [][]byte, err error) {
	id := spiffeid.RequireFromPath(c.main.Self.TrustDomain, "/site")
	cert, chain, err = c.main.srv.cfg.CA.SignDownstream(id, req.PublicKey, ttl)
	return cert, chain, c.main.State.Bundle().X509, err
}

// run lets both clusters finish what they have begun.
func (c *twoClusters) run() {
	for range 6 {
		c.main.leadAfter(time.Minute)
		c.site.Now = c.main.Now
		b := c.main.State.Bundle()
		c.loop.receive(&identity.Above{
			Foreign:  identity.Foreign{X509: b.X509, CrossChains: crosscert.Chains(c.main.srv.presentedAuthorities())},
			Sequence: b.Sequence, Ending: b.Ending,
		}, nil)
		c.step()
	}
	c.pins = slices.Compact(append(c.pins, node.Pin(c.main.Active(x509Kind).PublicKey)))
}

func (c *twoClusters) step() {
	_, err := c.loop.step(c.site.T.Context())
	c.site.State.Must(err)
	c.site.led(x509Kind)
}

// wantPins checks with the pins of which roots a client verifies the downstream member.
func (c *twoClusters) wantPins(t *testing.T, want ...int) {
	t.Helper()
	own, err := c.site.srv.cfg.CA.MemberCertificate()
	c.site.State.Must(err)
	shown, err := x509.ParseCertificates(slices.Concat(own.Certificate...))
	c.site.State.Must(err)
	var got []int
	for i, pin := range c.pins {
		if slices.ContainsFunc(node.PinnedRoots(shown[1:], pin, c.site.Now), shown[1].Equal) {
			got = append(got, i)
		}
	}
	if !slices.Equal(got, want) || len(shown) > 10 {
		t.Errorf("%d certificates verify with the pins %v, want at most 10 and the pins %v", len(shown), got, want)
	}
}

func TestPinsSurviveThreeRotationsOfTheUpstream(t *testing.T) {
	c := newTwoClusters(t)
	for _, want := range [][]int{{0, 1}, {0, 1, 2}, {0, 1, 2, 3}, {1, 2, 3, 4}, {2, 3, 4, 5}} {
		c.main.begin(x509Kind)
		c.run()
		c.wantPins(t, want...)
	}
	key, _ := servertest.NewKey(t)
	prepared, err := c.site.srv.cfg.CA.PrepareX509(identity.Issuance{
		ID: spiffeid.RequireFromPath(c.site.Self.TrustDomain, "/web"), PublicKey: key.Public(),
	})
	c.site.State.Must(err)
	svid, err := prepared.Issue()
	c.site.State.Must(err)
	if len(svid.Chain) != 3 {
		t.Errorf("a workload's SVID has %d certificates, want only itself, its issuer and the authority",
			len(svid.Chain))
	}
}

func TestOnlyACompromisedRootEndsDownstreamPins(t *testing.T) {
	compromise := func(r *identity.Rotation) { r.Taint, r.Compromised = true, true }
	c := newTwoClusters(t)
	c.main.begin(x509Kind, func(r *identity.Rotation) { r.Taint = true })
	c.run()
	c.wantPins(t, 0, 1)

	c.site.begin(x509Kind, compromise)
	c.run()
	c.site.at(x509Kind, identity.RotationDone)
	c.wantPins(t, 0, 1)

	c.main.begin(x509Kind, compromise)
	c.run()
	c.wantPins(t, 2)

	// A compromise may be found after the downstream cluster has moved. An absent agent keeps the old root retiring.
	c.main.Node("off")
	old := c.main.Active(x509Kind).ID
	c.main.begin(x509Kind, func(r *identity.Rotation) { r.AckDeadline = time.Second })
	c.run()
	c.wantPins(t, 2, 3)
	_, err := c.main.srv.TaintAuthority(t.Context(), &adminv1.AuthorityRequest{Kind: "x509", Id: old, Compromised: old})
	c.main.State.Must(err)
	c.run()
	c.wantPins(t, 3)
}

func TestStoreChecksCrossChains(t *testing.T) {
	const level = 7 // which has added the field
	root := servertest.NewUpstream(t).Root.Raw
	for name, row := range map[string]struct {
		level  uint32
		source string
		chain  []byte
		valid  bool
	}{
		"from the upstream":         {level, identity.SourceUpstream, root, true},
		"below the level":           {level - 1, identity.SourceUpstream, root, false},
		"from a downstream cluster": {level, "spiffe://example.org/site", root, false},
		"truncated":                 {level, identity.SourceUpstream, root[:50], false},
		"empty":                     {level, identity.SourceUpstream, nil, false},
	} {
		state := storetest.New(t, spiffeid.RequireTrustDomainFromString("example.org"), row.level)
		err := state.PutForeign(t.Context(), identity.Foreign{Source: row.source, CrossChains: [][]byte{row.chain}})
		if (err == nil) != row.valid {
			t.Errorf("%s: got the error %v, want it accepted: %t", name, err, row.valid)
		}
	}
}

func TestCrossChainsSample(t *testing.T) {
	data, err := os.ReadFile("testdata/foreign-level7.json")
	if err != nil {
		t.Fatal(err)
	}
	var record identity.Foreign
	if err := json.Unmarshal(data, &record); err != nil {
		t.Fatal(err)
	}
	td := spiffeid.RequireTrustDomainFromString("example.org")
	state := storetest.New(t, td, 7)
	if err := state.PutForeign(t.Context(), record); err != nil {
		t.Fatal(err)
	}
	if got := len(state.Foreign()[0].RevokedKeys); got != 1 {
		t.Errorf("got %d revoked keys, want 1", got)
	}
	chains := state.Foreign()[0].CrossChains
	if len(chains) != 1 {
		t.Fatalf("got %d chains, want 1", len(chains))
	}
	certs, err := x509.ParseCertificates(chains[0])
	if err != nil || len(certs) != 2 {
		t.Fatalf("got %d certificates and the error %v, want a cross-certificate and its root", len(certs), err)
	}
}

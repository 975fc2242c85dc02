package state

import (
	"bytes"
	"crypto/x509"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/identity"
)

// states are good files of each kind, for the fuzzers.
func states(t testing.TB) (tr *trust.Bundles, own, bundles, wl []byte) {
	ca := agenttest.NewCA()
	tr = must(trust.NewBundles(nil, td, ca.Bundle(), []*identity.Bundle{
		{TrustDomain: spiffeid.RequireTrustDomainFromString("other.org"), JWT: map[string][]byte{}},
	}))
	key := must(trust.NewP256Key())
	pub := must(x509.ParsePKIXPublicKey(must(pairOf(key.Private)).Public))
	const id = "spiffe://example.org/countersign/agent/join/1"
	o := must(trust.NewAgentSVID(tr, id, [][]byte{ca.Leaf(id, pub, time.Hour, nil), ca.Issuer.Raw}, key, true,
		time.Now()))
	s := identity.X509SVID{
		EntryID: "e", EntryRevision: 3, ID: spiffeid.RequireFromString("spiffe://example.org/web"),
		Hint: "h", Key: key.Private,
		Chain:         [][]byte{ca.Leaf("spiffe://example.org/web", pub, time.Hour, nil), ca.Issuer.Raw},
		FederatesWith: []spiffeid.TrustDomain{spiffeid.RequireTrustDomainFromString("other.org")},
	}
	return tr, must(EncodeOwn(o)), must(EncodeTrust(tr, "pin", []string{"a:1"})),
		must(EncodeWorkload(&cache.Snapshot{
			Key: "k", Selectors: []string{"unix:uid:1"}, SVIDs: []identity.X509SVID{s},
		}))
}

func TestStateFilesRoundTrip(t *testing.T) {
	tr, own, bundles, wl := states(t)
	now := time.Now()
	if got := must(EncodeOwn(must(parseOwn(own, tr, now)))); !bytes.Equal(got, own) {
		t.Errorf("own: %s, was %s", got, own)
	}
	tr2, anchor, members, err := ParseTrust(bundles)
	if err != nil || !slices.Equal(members, []string{"a:1"}) ||
		!bytes.Equal(must(EncodeTrust(tr2, anchor, members)), bundles) {
		t.Errorf("trust: %v", err)
	}
	if got := must(EncodeWorkload(must(parseWorkload(wl, tr, now)))); !bytes.Equal(got, wl) {
		t.Errorf("workload: %s, was %s", got, wl)
	}
	for _, after := range []time.Duration{2 * time.Hour, -time.Hour} {
		early := after < 0 // it will be good once the clock is set
		if _, err := parseWorkload(wl, tr, now.Add(after)); err == nil ||
			errors.Is(err, trust.ErrNotYetValid) != early {
			t.Errorf("%v later: %v", after, err)
		}
		if _, err := parseOwn(own, tr, now.Add(after)); (err == nil) != early {
			t.Errorf("own, %v later: %v", after, err)
		}
	}
}

// TestKeyFileSample reads a key file as it was written, writes the same, and refuses that of a newer release.
func TestKeyFileSample(t *testing.T) {
	data := must(os.ReadFile("testdata/key.json"))
	f, key, err := parseKeyFile(data)
	if err != nil || key == nil || f.SPIFFEID != "spiffe://example.org/countersign/agent/join/1" ||
		len(f.Spent) != 32 || f.Pin != "sha256:"+strings.Repeat("ab", 32) ||
		!slices.Equal(f.Members, []string{"ca-1.example.org:8443"}) || f.Bundles() == nil ||
		f.Bundles().Own.Sequence != 1 {
		t.Errorf("%+v, %v", f, err)
	}
	if again := must(encodeKeyFile(f)); !bytes.Equal(again, bytes.TrimSpace(data)) {
		t.Errorf("it is written as %s", again)
	}
	if _, _, err := parseKeyFile(bytes.Replace(data, []byte(`"version":1`), []byte(`"version":2,"new":1`),
		1)); err == nil || !strings.Contains(err.Error(), "Use the newer release") {
		t.Errorf("a newer one: %v", err)
	}
}

var td = agenttest.TrustDomain()

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

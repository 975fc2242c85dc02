//go:build integration

package kube

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// bundleSequence returns the trust domain's own bundle and its sequence.
func bundleSequence(w *harness.World) (n int64, bundle string) {
	w.T.Helper()
	bundle = w.MustAdmin("bundle", "show", "--format", "spiffe")
	var b struct {
		Sequence int64 `json:"spiffe_sequence"`
	}
	if err := json.Unmarshal([]byte(bundle), &b); err != nil || b.Sequence == 0 {
		w.T.Fatalf("%v: %s", err, bundle)
	}
	return b.Sequence, bundle
}

// TestFederatedTrustDomain: a resource that names a real trust domain is Ready, its status follows that one's bundle,
// says why when nobody answers there, and the last good bundle stays.
func TestFederatedTrustDomain(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	w := newResources(t)
	k := w.k
	listen := harness.FreeAddress(t)
	partner := harness.NewWorldOf(t, harness.Bin, 1,
		fmt.Sprintf("public: {listen: %q, url: %q}\nfederation: {refresh_hint: 1s}\noidc: {off: true}\n",
			listen, "https://"+listen),
		func(c *cluster.Cluster) { c.TrustDomain = "partner.test" })
	sequence, bundle := bundleSequence(partner)
	spec := object{
		"trustDomain": "partner.test", "bundleEndpointURL": "https://" + listen + "/bundle", "profile": "https_spiffe",
		"endpointSPIFFEID": "spiffe://partner.test/countersign/bundle-endpoint", "initialBundle": bundle,
	}
	put := func(s object) {
		t.Helper()
		if err := putResource(k, "federatedtrustdomains", "partner", s); err != nil {
			t.Fatal(err)
		}
	}
	at := func(o object) (int64, time.Time) {
		n, _ := o.At("status", "sequence").(float64)
		last, _ := time.Parse(time.RFC3339, fmt.Sprint(o.At("status", "lastRefresh")))
		return int64(n), last
	}
	began := time.Now()
	put(spec)
	follows := func(what string, want int64) {
		t.Helper()
		w.Eventually(what, func() error {
			var o object
			if err := k.Do("GET", resourcesAPI+"federatedtrustdomains/partner", nil, &o); err != nil {
				return err
			}
			n, last := at(o)
			if s, r, m := o.Ready(); s != "True" || r != "Ready" || !strings.Contains(m, "partner.test") || n != want ||
				last.Before(began.Add(-time.Second)) {
				return fmt.Errorf("Ready=%s, %s: %s; sequence %d, want %d; refreshed at %v", s, r, m, n, want, last)
			}
			return nil
		})
	}
	follows("the resource is ready", sequence)

	// The partner's bundle moves, and its authority is replaced by the one that was announced.
	partner.MustAdmin("bundle", "prepare")
	next, _ := bundleSequence(partner)
	if next <= sequence {
		t.Fatalf("the partner's bundle stays at %d", next)
	}
	follows("the status follows the partner's bundle", next)

	// The partner is down: the status says so, and the last good bundle stays.
	partner.Members[0].Kill()
	o := becomes(w.World, k, "federatedtrustdomains", "partner", "False", "Failed", "could not be refreshed since",
		listen)
	if n, _ := at(o); n != next {
		t.Errorf("the status tells sequence %d, want %d", n, next)
	}
	kept := func(when string) {
		t.Helper()
		var r harness.Relationship
		harness.ParseJSON(t, w.MustAdmin("federation", "show", "partner.test", "-o", "json"), &r)
		if r.Sequence != fmt.Sprint(next) || r.X509Authorities != 2 {
			t.Errorf("%s, the members have sequence %s with %d authorities, want %d with 2",
				when, r.Sequence, r.X509Authorities, next)
		}
	}
	kept("while the partner is away")
	if err := partner.RestartMember(w.Ctx, partner.Members[0]); err != nil {
		t.Fatal(err)
	}
	w.Eventually("the restart raises the partner's sequence", func() error {
		was := next
		if next, _ = bundleSequence(partner); next == was {
			return fmt.Errorf("it stays at %d", was)
		}
		return nil
	})
	follows("the partner is back", next)

	// A malformed bundle is refused, and the previous one stays.
	bad := object{}
	for key, v := range spec {
		bad[key] = v
	}
	bad["initialBundle"] = strings.Replace(bundle, `"keys"`, `"locks"`, 1)
	put(bad)
	becomes(w.World, k, "federatedtrustdomains", "partner", "False", "Refused", "initialBundle")
	kept("after a bundle that is none")
	put(spec)
	becomes(w.World, k, "federatedtrustdomains", "partner", "True", "Ready")
	kept("after the first bundle was pinned again")
}

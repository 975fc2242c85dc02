//go:build integration

package process

import (
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
)

// TestAddressUnderIPConstraints shows that whoever gives a record an address hears at once that Envoy will reject it.
func TestAddressUnderIPConstraints(t *testing.T) {
	t.Parallel()
	company := harness.NewCompanyPKI(t)
	company.Addresses = []*net.IPNet{{IP: net.IP{10, 0, 0, 0}, Mask: net.CIDRMask(8, 32)}}
	company.Renew(24 * time.Hour)
	w := harness.WorldOf(t, 1, company.YAML())

	const id, envoy = "spiffe://" + harness.TrustDomain + "/web", "rejected by BoringSSL (as in Envoy)"
	wantRefusal := func(words string, args ...string) {
		t.Helper()
		if _, err := w.Admin(w.Ctx, args...); err == nil || !strings.Contains(err.Error(), words) {
			t.Errorf("%q: got the error %v, want one with %q", args, err, words)
		}
	}

	entry := []string{"--id", id, "-s", "unix:uid:1000", "-s", "agent:label:app:web"}
	create := slices.Concat([]string{"entry", "create"}, entry)
	wantRefusal("do not allow the IP address", append(create, "--ip", "192.0.2.1")...)
	wantRefusal(envoy, append(create, "--ip", "10.1.2.3", "--strict")...)
	wantRefusal(envoy, "acme", "account", "create", "edge", "--id", id+"/edge", "--ip", "10.1.2.3", "--strict")

	web := w.CreateEntry(entry...)
	w.MustAdmin("entry", "update", web, "--dns", "web.example.org", "--strict")
	wantRefusal(envoy, "entry", "update", web, "--ip", "10.1.2.3", "--strict")
	if out := w.MustAdmin("entry", "update", web, "--ip", "10.1.2.3", "-o", "json"); !strings.Contains(out, envoy) {
		t.Errorf("got the answer %s, want a warning with %q", out, envoy)
	}

	// The entry had the warning before, so it stops no other edit.
	w.MustAdmin("entry", "update", web, "--dns", "web.example.org", "--dns", "shop.example.org", "--strict")
}

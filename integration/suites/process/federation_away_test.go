//go:build integration

package process

import (
	"fmt"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/bundle/spiffebundle"
	"github.com/spiffe/go-spiffe/v2/federation"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/internal/harness"
)

// TestPartnerMissesRotations has go-spiffe fetch the bundle with roots that have left it.
func TestPartnerMissesRotations(t *testing.T) {
	t.Parallel()
	address, td := harness.FreeAddress(t), spiffeid.RequireTrustDomainFromString(harness.TrustDomain)
	w := harness.NewWorld(t, 1, fmt.Sprintf("public: {listen: '%s', url: 'https://%[1]s'}\n", address))
	endpoint, err := identity.BundleEndpointID(td)
	if err != nil {
		t.Fatal(err)
	}
	current := func() *spiffebundle.Bundle {
		b, err := spiffebundle.Parse(td, []byte(w.MustAdmin("bundle", "show", "--format", "spiffe")))
		if err != nil {
			t.Fatal(err)
		}
		return b
	}
	expect := func(what string, held *spiffebundle.Bundle, follows bool) {
		w.Eventually(what, func() error {
			got, err := federation.FetchBundle(w.Ctx, td, "https://"+address+"/bundle",
				federation.WithSPIFFEAuth(held, endpoint))
			fetched := err == nil && got.X509Bundle().Equal(current().X509Bundle())
			refused := err != nil && strings.Contains(err.Error(), "unknown authority")
			if (follows && fetched) || (!follows && refused) {
				return nil
			}
			return fmt.Errorf("fetched the current roots: %t, with error %v", fetched, err)
		})
	}
	var held []*spiffebundle.Bundle
	for range 5 {
		held = append(held, current())
		w.MustAdmin("bundle", "prepare")
		w.MustAdmin("bundle", "activate", "--force")
		w.MustAdmin("bundle", "revoke", "--force")
	}
	expect("five missed rotations are too many", held[0], false)
	for _, b := range held[1:] {
		expect("a partner follows up to four missed rotations", b, true)
	}

	held = append(held, current())
	before := w.MustAdmin("authority", "taint", "--now", "--dry-run")
	w.MustAdmin("authority", "taint", "--now", "--use-deadline", "1s", "--watch")
	for _, report := range []string{before, w.MustAdmin("bundle", "status")} {
		if !strings.Contains(report, "federation update "+harness.TrustDomain+" --invite") {
			t.Errorf("the report lacks the cure:\n%s", report)
		}
	}
	for _, b := range held {
		expect("no earlier root vouches after a compromise", b, false)
	}
	expect("a partner with the new bundle fetches again", current(), true)
}

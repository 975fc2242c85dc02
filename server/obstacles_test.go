package server_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func TestIntentionForPartnerNeedsFederatingDestination(t *testing.T) {
	w := world.NewScopeWorld(t)
	w.OK(w.State.PutFederation(t.Context(), w.Config.Now(), identity.Federation{
		TrustDomain: "partner.org", URL: "https://127.0.0.1:1/bundle", Profile: identity.ProfileWeb,
		Bundle: &identity.FederatedBundle{X509: [][]byte{servertest.RootUntil(t, time.Now().Add(time.Hour))}},
	}, false, 0))
	const file = "entries: {spiffe_id: '@/svc/api', selectors: k8s:ns:svc, federates_with: [%s]}\n" +
		"intentions: {from: spiffe://partner.org/web, to: '@%s', action: %s}"
	for _, c := range []struct {
		partners, to, action string
		warns                bool
	}{
		{"", "/svc/api", "allow", true}, {"", "/svc/*", "allow", true},
		{"partner.org", "/svc/api", "allow", false}, {"partner.org", "/svc/*", "allow", false},
		{"", "/svc/api", "deny", false}, {"", "/planned", "allow", false},
	} {
		res, err := w.ApplyingOver(w.Root).Send(fmt.Sprintf(file, c.partners, c.to, c.action),
			&world.ApplyOptions{}, true)
		if err != nil || strings.Contains(res.String(), "--federates-with") != c.warns {
			t.Errorf("%+v: got %v, %v", c, res, err)
		}
	}
}

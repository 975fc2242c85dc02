package entrydigest

import (
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

func TestEquivalentsRenderTheSameID(t *testing.T) {
	const domain = "spiffe://example.org"
	sel := []identity.Selector{"idp:claim:repo:shop", "k8s:cluster:main", "k8s:ns:web", "k8s:sa:web", "unix:uid:7"}
	for _, c := range []struct {
		held, now string
		same      bool
	}{
		{"/ns/{k8s:ns}/sa/{k8s:sa}", "/ns/web/sa/web", true},
		{"/ns/web/sa/web", "/ns/{k8s:ns}/sa/{k8s:sa}", true},
		{"/{k8s:sa}", "/{k8s:ns}", true},
		{"/{k8s:cluster}-{idp:claim:repo}", "/main-shop", true},
		{"/user{unix:uid}", "/user{unix:uid}", true},
		{"/{k8s:cluster}", "/{k8s:ns}", false},
		{"/{k8s:ns}", "/web/web", false},
		{"/{k8s:pod-name}", "/web", false},
	} {
		held, now := &identity.Entry{SPIFFEID: domain + c.held}, &identity.Entry{SPIFFEID: domain + c.now}
		if got := slices.Contains(Equivalents(now, sel, []string{""}), Of(held)); got != c.same {
			t.Errorf("%s gives the same as %s: %t, want %t", c.now, c.held, got, c.same)
		}
	}

	long := &identity.Entry{SPIFFEID: domain + strings.Repeat("/web", 400)}
	if n := len(Equivalents(long, sel, []string{""})); n != maxTemplates {
		t.Errorf("an ID with very many templates has %d digests, want %d", n, maxTemplates)
	}
}

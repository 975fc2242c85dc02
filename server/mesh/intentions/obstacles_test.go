package intentions

import (
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/servertest"
)

// wantObstacle takes "" for none.
func (w *world) wantObstacle(from, obstacle, warning string) {
	w.t.Helper()
	res, err := w.ExplainIntention(w.t.Context(), &adminv1.ExplainIntentionRequest{From: from, To: home + "db"})
	w.state.Must(err)
	_, but, _ := strings.Cut(res.Decision.Reason, ", but ")
	if warnings := strings.Join(res.Warnings, "; "); res.Decision.Verdict != "allowed" || but != obstacle ||
		!strings.Contains(warnings, warning) || warning == "" && warnings != "" {
		w.t.Errorf("got %v with the warnings %q, want %q and %q", res.Decision, warnings, obstacle, warning)
	}
}

func TestExplainKnowsWhoFederates(t *testing.T) {
	const caller = "spiffe://partner.org/web"
	w, allow := newWorld(t), rule("a allow web db")
	allow.Intention.From = caller
	w.create(allow)
	w.wantObstacle(caller, "there is no federation with partner.org", "reject its certificates")
	_, err := w.state.PutFederation(t.Context(), w.now, identity.Federation{
		TrustDomain: "partner.org", URL: "https://partner.test/bundle", Profile: identity.ProfileWeb,
		Bundle: &identity.FederatedBundle{X509: [][]byte{servertest.RootUntil(t, w.now.Add(time.Hour))}},
	}, false, 0)
	w.state.Must(err)
	for _, id := range []string{"other", "db"} {
		w.wantObstacle(caller, "the destination does not federate with partner.org", "entry create --federates-with")
		_, err = w.state.CreateEntry(t.Context(), w.now, identity.Entry{
			ID: id, SPIFFEID: home + id, Selectors: []identity.Selector{"k8s:ns:shop"},
			FederatesWith: []string{"partner.org"},
		})
		w.state.Must(err)
	}
	w.wantObstacle(caller, "", "")
}

func TestExplainKnowsWhoIsBlocked(t *testing.T) {
	for name, end := range map[string]string{"web": "caller", "db": "destination"} {
		w := newWorld(t)
		w.create(rule("a allow web db"))
		w.wantObstacle(home+"web", "", "")
		r := revocation.Earlier(spiffeid.RequireFromString(home+name), w.now, time.Hour, time.Hour)
		_, err := w.state.Revoke(t.Context(), r)
		w.state.Must(err)
		w.wantObstacle(home+"web", "a revocation blocks the "+end, home+name+" is revoked")
		w.now = w.now.Add(2 * time.Hour)
		w.wantObstacle(home+"web", "", "")
	}
}

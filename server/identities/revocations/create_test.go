package revocations

import (
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/change/effects"
)

// emptyState has no revocations and no downstream clusters.
type emptyState struct{ State }

func (emptyState) Revocation(string) (*revocation.Record, bool) { return nil, false }

func (emptyState) Downstream(string) (*identity.Entry, bool) { return nil, false }

func TestBlockWarnsOfRenewedCertificates(t *testing.T) {
	s := &Service{cfg: Config{State: emptyState{}}}
	for agent, want := range map[string]int{"x509pop/1f3a": 1, "join/1f3a": 0} {
		id := spiffeid.RequireFromString("spiffe://example.org/countersign/agent/" + agent)
		block := revocation.Earlier(id, time.Now(), time.Minute, time.Hour)
		var report effects.Report
		s.planCreation(t.Context(), &report, &block)
		if len(report.Warnings) != want {
			t.Errorf("blocking %s gives the warnings %+v, want %d", agent, report.Warnings, want)
		}
	}
}

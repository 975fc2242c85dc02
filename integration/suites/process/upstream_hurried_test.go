//go:build integration

package process

import (
	"fmt"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// A hurried rotation of the main cluster sets no deadline for a downstream cluster's SVIDs, until it becomes an
// emergency.
func TestOnlyATheftIsAnEmergencyDownstream(t *testing.T) {
	t.Parallel()
	const prefix = "spiffe://" + harness.TrustDomain
	above := harness.NewWorld(t, 1, "")
	agent := above.Agent()
	above.CreateEntry(append(above.OnlyAgent(), "--id", prefix+"/below", "--downstream")...)
	below := harness.NewWorld(t, 1, fmt.Sprintf("ca: {upstream: {countersign: {servers: [%q], socket: %q}}}\n",
		above.Members[0].Address, agent.Socket))
	below.MustAdmin("x509", "mint", "--id", prefix+"/job", "--ttl", "12h", "--write", t.TempDir())
	old := above.X509Authorities()["active"].ID

	wantDeadline := func(want bool) {
		t.Helper()
		below.Eventually(fmt.Sprintf("a tainted authority, with a deadline: %t", want), func() error {
			tainted := below.X509Authorities()["tainted"].ID != ""
			status := below.MustAdmin("bundle", "status", "--kind", "x509")
			if !tainted || !strings.Contains(status, "Step 3") || strings.Contains(status, "Deadline:") != want {
				return fmt.Errorf("tainted = %t with the status\n%s", tainted, status)
			}
			return nil
		})
	}
	above.MustAdmin("bundle", "rotate", "--taint")
	wantDeadline(false)
	above.MustAdmin("authority", "taint", "--now", old)
	wantDeadline(true)
}

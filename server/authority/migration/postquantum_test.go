package migration

import (
	"strings"
	"testing"
	"time"

	"github.com/spiffe/spire-api-sdk/proto/spire/api/types"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/spiretest"
	"countersign.io/countersign/server/servertest"
)

func TestSPIREMovesToPostQuantum(t *testing.T) {
	w := newWorld(t).start()
	addKeys := func(n int) {
		for range n {
			key, _, err := ca.NewJWTAuthority(identity.MLDSA65, time.Hour, w.Now)
			w.State.Must(err)
			w.spire.Edit(func(s *spiretest.State) {
				s.Bundle.JwtAuthorities = append(s.Bundle.JwtAuthorities,
					&types.JWTKey{KeyId: key.ID, PublicKey: key.PublicKey})
			})
		}
		w.State.Must(w.rounds())
	}
	has := func(stored, inJSON int, finding string) {
		t.Helper()
		b := w.State.WorkloadBundle()
		got, shown := len(b.PostQuantumKeys()), len(b.ForJSON().PostQuantumKeys())
		if got != stored || shown != inJSON {
			t.Errorf("workloads get %d ML-DSA keys, %d of them as JSON; want %d and %d", got, shown, stored, inJSON)
		}
		if got := w.findings(); !strings.Contains(got, finding) || strings.Contains(got, " holds ") != (inJSON == 0) {
			t.Errorf("got the findings %q, want %q", got, finding)
		}
	}

	addKeys(1)
	has(1, 0, "warning: this cluster holds 1 ML-DSA key of SPIRE back")

	req := w.request()
	req.PublishMlDsa = new(true)
	w.State.Must(servertest.ErrOf(w.StartMigration(t.Context(), req)))
	w.start() // a start without the flag changes nothing
	has(1, 1, "a migration is under way")

	addKeys(69)
	has(65, 65, "warning: this cluster ignores 5 ML-DSA keys of SPIRE, because the bundle would exceed its limits")
	if b := w.State.WorkloadBundle(); b.JWT[w.spire.Active().KeyID] == nil {
		t.Error("the classical key was displaced")
	}
}

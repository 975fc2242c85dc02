package authority

import (
	"slices"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server/internal/holders"
)

func TestFourthRotationNamesTheRootThatACMEChainsLose(t *testing.T) {
	r := newRotor(t)
	r.withHolders()
	r.account(time.Hour, true)
	for n := 1; n <= 4; n++ {
		res, err := r.srv.Rotate(t.Context(), &adminv1.RotateRequest{Kind: "x509", DryRun: true})
		r.State.Must(err)
		named := slices.ContainsFunc(res.Holders, func(h *adminv1.TrustHolder) bool {
			return h.Kind == string(holders.OldRoot)
		})
		if named != (n == 4) {
			t.Errorf("rotation %d names an earlier root: %t, want that only of the fourth", n, named)
		}
		r.begin(x509Kind)
		r.leadAfter(2 * time.Hour)
		r.leadAfter(2 * time.Hour)
	}
}

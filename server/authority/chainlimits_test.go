package authority

import (
	"slices"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server/authority/rollout"
)

func TestFourthRotationWarnsOfJava(t *testing.T) {
	r := newRotor(t)
	list := r.withHolders()
	r.account(time.Hour, true)
	for n := 1; n <= 4; n++ {
		res, err := r.srv.Rotate(t.Context(), &adminv1.RotateRequest{Kind: "x509", DryRun: true})
		r.State.Must(err)
		named := slices.ContainsFunc(res.Holders, func(h *adminv1.TrustHolder) bool {
			return h.Kind == string(rollout.Java)
		})
		if named != (n == 4) {
			t.Errorf("rotation %d names Java servers: %t, want that only of the fourth", n, named)
		}
		r.begin(x509Kind)
		r.leadAfter(2 * time.Hour)
		r.leadAfter(2 * time.Hour)
	}
	active := r.Active(x509Kind)
	late := active.NotAfter.Add(-time.Hour)
	if got := list.ChainLimits(&active, late); len(got) != 1 || got[0].Kind != rollout.OldPin {
		t.Errorf("after the earlier roots have expired, got %+v, want only the pin", got)
	}
}

package authority

import (
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func TestSiteFollowsASecondLostRoot(t *testing.T) {
	for name, c := range map[string]struct {
		change  func(*identity.Rotation)
		follows bool
	}{
		"at once":                     {func(*identity.Rotation) {}, true},
		"after a promised revocation": {func(r *identity.Rotation) { r.UseDeadline = time.Hour }, false},
		"after an emergency rotation": {func(r *identity.Rotation) { r.Compromised = true }, false},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSite(t)
			agent, first := s.connect(s.Node("a")), s.Active(x509Kind)
			run := func(oldSVIDs uint32) {
				for range 30 {
					s.says(agent, used(first.ID, oldSVIDs, time.Time{}))
					s.run(time.Second)
				}
			}
			follows := func() bool {
				active := s.Active(x509Kind)
				return contains(s.srv.upstreamBundle().X509, active.Anchor())
			}
			s.up.Rotate(t)
			s.publish()
			run(1)
			s.at(x509Kind, identity.RotationRevoke)
			r := s.rotation(x509Kind)
			c.change(&r)
			_, err := s.srv.putRotation(t.Context(), r, r.Revision)
			s.State.Must(err)

			s.up.Rotate(t)
			s.publish()
			run(1)
			if got := follows(); got != c.follows {
				t.Errorf("signs below the third root = %t, want %t", got, c.follows)
			}
			if !s.trustsFirstRoot() {
				t.Error("the first root is gone, want it trusted while its SVIDs are in use")
			}
			run(0)
			if roots := len(s.State.Bundle().X509); roots != 1 || !follows() {
				t.Errorf("got %d roots and follows = %t, want only the third root", roots, follows())
			}
		})
	}
}

package server

import (
	"errors"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks/finding"
)

func TestCausesOfRefusals(t *testing.T) {
	var s Server
	s.cfg.Cluster.Diverged = func() error { return nil }
	if key := s.causeOfRefusal(identity.RefusedStale).Key; key != finding.NoLeader {
		t.Errorf("got the cause %q for a stale member, want %q", key, finding.NoLeader)
	}
	s.cfg.Cluster.Diverged = func() error { return errors.New("diverged") }
	for _, err := range []error{identity.RefusedStale, identity.RefusedCannotSign} {
		if link := s.causeOfRefusal(err); link.Kind != finding.Origin {
			t.Errorf("%v: got an effect of %q, want a separate problem", err, link.Key)
		}
	}
}

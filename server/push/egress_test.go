package push

import (
	"errors"
	"strings"
	"testing"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/mesh/egress"
)

func TestAgentsReportEgressSupport(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		p := r.connectWith("agent", &nodev1.Hello{TakesRevocations: true})
		for _, sent := range []*meshv1.EgressSupport{nil, {OldPods: []string{"uid"}}} {
			p.ackRevocations(&nodev1.RevocationsAck{Egress: sent})
			got := p.session.enforcement(0).Egress
			if (got == nil) != (sent == nil) || (got != nil && len(got.OldPods) != 1) {
				t.Errorf("the member has the report %v, want %v", got, sent)
			}
		}

		for _, pods := range [][]string{make([]string, egress.MaxOldPods+1), {strings.Repeat("u", 65)}} {
			ack := &nodev1.RevocationsAck{Egress: &meshv1.EgressSupport{OldPods: pods}}
			if err := r.handleRevocationsAck(p.session, ack); !errors.Is(err, identity.ErrInvalid) {
				t.Errorf("an oversized report of %d pods gives %v, want it rejected", len(pods), err)
			}
		}
	})
}

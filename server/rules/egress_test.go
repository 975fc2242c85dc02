package rules

import (
	"reflect"
	"testing"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/internal/mesh/egress"
)

func TestEgressSupportOfMixedReleases(t *testing.T) {
	type agents = []*memberv1.DeliveriesResponse_Agent
	got, report := egress.Support{Agents: map[string]*egress.Agent{}}, &egress.Agent{OldPods: []string{"uid"}}
	addEgressSupport(&got, "m1", &memberv1.DeliveriesResponse{Agents: agents{{Id: "unknown", Has: true}}})
	addEgressSupport(&got, "m2", &memberv1.DeliveriesResponse{KnowsEgressLabel: true, Agents: agents{
		{Id: "new", Has: true, Egress: egressToWire(report)}, {Id: "old", Has: true}, {Id: "connecting"},
	}})

	want := egress.Support{Agents: map[string]*egress.Agent{"new": report, "old": nil}, OldMembers: []string{"m1"}}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("the support is %+v, want %+v", got, want)
	}
}

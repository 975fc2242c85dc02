package membership

import (
	"testing"

	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/peers"
)

func TestMemberFromBeforeTheLastReleaseIsAnError(t *testing.T) {
	x := &checkup.Report{Infos: map[string]peers.MemberInfo{
		"last":  {Version: "0.10.0-dev", IssuerRenamed: true},
		"older": {Version: "0.9.0-dev"},
	}}

	examineUnsupported(x)
	if f := x.Findings; len(f) != 1 || f[0].Severity != checkup.Error || f[0].Subject.GetKey() != "older" {
		t.Errorf("got the findings %v, want one error about the member older", f)
	}
}

package issuance

import (
	"slices"
	"testing"

	"countersign.io/countersign/identity"
)

// Machines with one role, and the jobs of one run, have the same subject.
func TestWorkloadOfTellsHoldersOfOneSubjectApart(t *testing.T) {
	for claim, differs := range map[string]bool{
		"check_run_id": true, "job_id": true, "nomad_allocation_id": true,
		"google.compute_engine.instance_id": true, "xms_az_rid": true,
		identity.EscapeClaim("https://sts.amazonaws.com/") + ".ec2_source_instance_arn": true,
		"uti": false, // each of Azure's tokens has its own
	} {
		with := func(value string) []string {
			return WorkloadOf([]identity.Selector{
				"idp:name:p", "idp:claim:sub:shared", identity.Selector("idp:claim:" + claim + ":" + value),
			})
		}
		if a, b := with("a"), with("b"); slices.Equal(a, b) == differs {
			t.Errorf("%s: the workloads are %q and %q, want them to differ: %v", claim, a, b, differs)
		}
	}
}

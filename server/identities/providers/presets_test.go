package providers

import (
	"slices"
	"testing"

	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/server/identities/issuance"
)

// A preset drops the claims that it does not list. If it dropped the one in which two jobs or machines differ, their
// sidecars could have one name, and the report of one would replace that of the other.
func TestPresetsTellHoldersOfOneSubjectApart(t *testing.T) {
	issuer := idptest.New(t)
	type claims = map[string]any
	for preset, claimsOf := range map[string]func(holder string) claims{
		"github": func(x string) claims { return claims{"run_id": "7", "check_run_id": x} },
		"gitlab": func(x string) claims { return claims{"job_id": x} },
		"nomad":  func(x string) claims { return claims{"nomad_allocation_id": x} },
		"azure":  func(x string) claims { return claims{"xms_az_rid": x} },
		"aws": func(x string) claims {
			return claims{"https://sts.amazonaws.com/": claims{"ec2_source_instance_arn": x}}
		},
		"gcp": func(x string) claims { return claims{"google": claims{"compute_engine": claims{"instance_id": x}}} },
	} {
		s, state, _ := acceptedToken(t, issuer)
		state.provider.Preset, state.provider.Claims = preset, presets[preset].claims
		state.provider.Revision++

		workload := func(holder string) []string {
			selectors, _, err := s.Prove(t.Context(), []byte(issuer.Token(claimsOf(holder))))
			if err != nil {
				t.Fatalf("%s: the token is refused, want selectors: %v", preset, err)
			}
			return issuance.WorkloadOf(selectors)
		}
		if first := workload("1"); slices.Equal(first, workload("2")) {
			t.Errorf("%s: both holders are the workload %q, want them to differ", preset, first)
		}
	}
}

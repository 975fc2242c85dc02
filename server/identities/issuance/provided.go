package issuance

import (
	"context"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/trace"
	"countersign.io/countersign/server/calls/rpc"
)

// A token of an identity provider takes the steps of issue.go like a pod's. It differs in three ways:
//   - Only a guest may show one, so its workload has only idp: selectors, and matches no entry for anything else.
//   - There is no default identity.
//   - No member learns when its workload ends, so everything issued for it ends within a fixed time after the token.

// Providers verifies the tokens of identity providers.
type Providers interface {
	// Prove must return sorted idp: selectors, and the time by which everything issued for them must end. It must
	// return neither selectors nor an error for a pod's token. A slow provider must delay no other token.
	Prove(ctx context.Context, token []byte) ([]identity.Selector, time.Time, error)
	// CheckWorkload must refuse selectors from Prove, with identity.ErrDenied, if their registration has ended or
	// their cloud instance is banned. It must not block.
	CheckWorkload(sel []identity.Selector) error
}

// proveProvided returns neither selectors nor an error for a pod's token. It takes none of the slots of VerifyToken,
// which the tokens of a slow provider could fill.
func (s *Service) proveProvided(ctx context.Context, token string) ([]identity.Selector, time.Time, error) {
	start := time.Now()
	sel, until, err := s.cfg.Providers.Prove(ctx, []byte(token))
	if sel != nil || err != nil {
		s.cfg.RPC.Timed(ctx, rpc.WorkToken, start, err)
		trace.Step(ctx, "member.verify_token").End(err)
	}
	return sel, until, err
}

// checkProvided accepts the selectors of any workload that has no provider.
func (s *Service) checkProvided(sel []identity.Selector) error {
	if provider, _ := identity.ProviderOf(sel); provider == "" {
		return nil
	}
	return s.cfg.Providers.CheckWorkload(sel)
}

// auditedClaims identify a workload and its run, in an audit record and in the name of its sidecar. Each must be the
// same in all tokens of one job or machine.
var auditedClaims = []string{
	"sub", "run_id", "check_run_id", "job_id", "nomad_allocation_id", "google.compute_engine.instance_id",
	"https%3A//sts%2Eamazonaws%2Ecom/.ec2_source_instance_arn", "xms_az_rid",
}

func audited(x identity.Selector) bool {
	claim, _, _ := strings.Cut(x.Value(), ":")
	return x.Name() == identity.SelectorProvider ||
		x.Name() == identity.SelectorClaim && slices.Contains(auditedClaims, claim)
}

// selectorsForCaller returns the selectors that a caller names its workload by on its stream. Agents need not know
// labels, and a stream of a provider's workload takes its selectors from the token.
func selectorsForCaller(sel []identity.Selector) []identity.Selector {
	if name, _ := identity.ProviderOf(sel); name != "" {
		return []identity.Selector{identity.Selector(identity.SelectorProvider + ":" + name)}
	}
	return identity.WithoutFacts(sel)
}

package issuance

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/trace"
	"countersign.io/countersign/server/calls/rpc"
)

// IssueJWT signs JWT-SVIDs for one workload, for one or more sets of audiences.
func (s *Service) IssueJWT(ctx context.Context, req *workloadv1.IssueJWTRequest) (*workloadv1.IssueJWTResponse, error) {
	who := rpc.CallOf(ctx)
	audiences, malformed := audiencesOf(req, who)
	if err := s.accept(ctx, who, 1, malformed); err != nil {
		return nil, err
	}

	resp := &workloadv1.IssueJWTResponse{Revision: s.cfg.State.Revision()}
	resp.BundleSequence = s.cfg.State.Bundle().Sequence
	prepare := func(g tokenGrant, sel []identity.Selector, ttl time.Duration, e *audit.Event) (*ca.PreparedJWT, error) {
		p, err := s.cfg.CA.PrepareJWT(g.ID, audiences[g.request], ttl)
		if err == nil {
			err = p.SetClaims(g.entry.JWTClaims)
		}
		if err != nil {
			return nil, fmt.Errorf("preparing the JWT-SVID of entry %s: %w", g.entry.ID, err)
		}
		from := s.originOf(who, g.entry, sel)
		p.SetBasis(from.Basis)
		p.SetTags(from.LastingTags())
		e.Audience, e.Details = audiences[g.request], audit.Details{{Key: "kid", Value: p.KeyID()}}
		if g.entry.JWTUnique {
			e.Details = append(e.Details, audit.Detail{Key: "jti", Value: p.MakeUnique()})
		}
		return p, nil
	}
	signed := make([][]*workloadv1.JWTSVID, len(audiences))
	sign := func(g tokenGrant, p *ca.PreparedJWT) error {
		svid, err := p.Issue()
		signed[g.request] = append(signed[g.request], &workloadv1.JWTSVID{
			EntryId: g.entry.ID, EntryRevision: g.entry.Revision, SpiffeId: g.ID.String(), Token: svid.Token,
			Hint:     g.entry.Hint,
			IssuedAt: timestamppb.New(svid.IssuedAt), ExpiresAt: timestamppb.New(svid.ExpiresAt),
		})
		return err
	}
	ask := tokenRequest{
		action: audit.IssueJWT, evidence: req.Evidence, only: req.SpiffeId, revision: resp.Revision,
		more: len(req.More),
	}
	if err := issueTokens(ctx, s, who, ask, prepare, sign); err != nil {
		return nil, err
	}

	resp.Svids = signed[0]
	for _, svids := range signed[1:] {
		if svids != nil {
			resp.More = append(resp.More, &workloadv1.IssueJWTResponse_More{Svids: svids})
		}
	}
	if who.Kind == rpc.Guest {
		resp.Bundle = api.BundleToWire(s.cfg.State.Bundle())
	}
	return resp, nil
}

// audiencesOf checks the form of a call, and returns the audiences of each of its requests.
func audiencesOf(req *workloadv1.IssueJWTRequest, who rpc.Call) ([][]string, error) {
	if err := checkBatch(1+len(req.More), who); err != nil {
		return nil, err
	}

	all := [][]string{req.Audience}
	for _, more := range req.More {
		all = append(all, more.GetAudience())
	}
	for _, audience := range all {
		if err := identity.CheckAudiences(audience...); err != nil {
			return nil, err
		}
	}
	return all, nil
}

// tokenRequest is what requests for JWT-SVIDs and for WIT-SVIDs have in common.
type tokenRequest struct {
	action   audit.Action
	evidence *workloadv1.Evidence
	only     string // the SPIFFE ID that is asked for; empty: all
	revision uint64 // of the response
	more     int    // how many further requests have the same evidence
}

// tokenGrant is one identity of a workload, for one request of a call.
type tokenGrant struct {
	grant
	request int
}

// tokensFor returns the tokens of a call with n requests. It leaves out the requests for which there is no room, so a
// batch takes no more time and memory than a single request may, and its response is no larger.
func tokensFor(grants []grant, n int) []tokenGrant {
	var tokens []tokenGrant
	for request := range n {
		if request > 0 && len(tokens)+len(grants) > rpc.MaxIdentities {
			break
		}
		for _, g := range grants {
			tokens = append(tokens, tokenGrant{g, request})
		}
	}
	return tokens
}

// preparedToken is a ca.PreparedJWT or a ca.PreparedWIT.
type preparedToken interface {
	KeyID() string
	ExpiresAt() time.Time
}

// issueTokens runs steps 4 to 8 of issue.go. prepare also adds its kind's details to the audit record. After an error,
// the caller must hand out none of the tokens.
func issueTokens[P preparedToken](ctx context.Context, s *Service, who rpc.Call, req tokenRequest,
	prepare func(tokenGrant, []identity.Selector, time.Duration, *audit.Event) (P, error),
	sign func(tokenGrant, P) error) (err error) {
	sel, until, err := s.ProveUntil(ctx, who, req.evidence)
	if err != nil {
		return err
	}
	now, workload := s.cfg.Now(), WorkloadOf(sel)
	grants, _, err := s.entitle(ctx, sel, now)
	rpc.AboutWorkload(ctx, workload)
	for _, g := range grants { // a refusal names who asked, too
		rpc.About(ctx, g.ID.String())
	}
	if err != nil {
		return err
	}
	if req.only != "" {
		grants = slices.DeleteFunc(grants, func(g grant) bool { return g.ID.String() != req.only })
		if len(grants) == 0 {
			return fmt.Errorf("%w: the workload is not entitled to the SPIFFE ID %q", identity.RefusedNoEntry, req.only)
		}
	}
	step := trace.Step(ctx, "member.prepare")
	defer func() { step.End(err) }()
	tokens := tokensFor(grants, 1+req.more)
	prepared := make([]P, len(tokens))
	events := make([]audit.Event, len(tokens))
	for i, g := range tokens {
		e := &events[i]
		*e = s.cfg.RPC.Event(ctx, req.action, audit.OK)
		p, err := prepare(g, sel, clampTTL(g.entry.JWTTTL, s.cfg.JWTTTL, g.entry, until, now), e)
		if err != nil {
			return err
		}
		e.Subjects, e.Workload, e.Entry, e.EntryRevision, e.Revision =
			[]string{g.ID.String()}, workload, g.entry.ID, g.entry.Revision, req.revision
		prepared[i], e.NotAfter = p, p.ExpiresAt()
		// No agent reports tokens, so the ledger makes the authority's retirement wait for them.
		if err := s.cfg.Ledger.RecordIssued(p.KeyID(), p.ExpiresAt(), now); err != nil {
			return err
		}
	}
	step.End(nil)
	if err := s.record(ctx, who, len(tokens)-1, events); err != nil {
		return err
	}
	step = trace.Step(ctx, "member.sign")
	for i, g := range tokens {
		if err := sign(g, prepared[i]); err != nil {
			for _, e := range events { // none of them is handed out
				s.cfg.RPC.RecordFailure(e, err)
			}
			return fmt.Errorf("issuing %s: %w", g.ID, err)
		}
	}
	return nil
}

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

// IssueJWT signs JWT-SVIDs for one workload.
func (s *Service) IssueJWT(ctx context.Context, req *workloadv1.IssueJWTRequest) (*workloadv1.IssueJWTResponse, error) {
	who := rpc.CallOf(ctx)
	if err := s.accept(ctx, who, 1, identity.CheckAudiences(req.Audience...)); err != nil {
		return nil, err
	}
	resp := &workloadv1.IssueJWTResponse{Revision: s.cfg.State.Revision()}
	resp.BundleSequence = s.cfg.State.Bundle().Sequence
	prepare := func(g grant, sel []identity.Selector, ttl time.Duration, e *audit.Event) (*ca.PreparedJWT, error) {
		p, err := s.cfg.CA.PrepareJWT(g.ID, req.Audience, ttl)
		if err == nil {
			err = p.SetClaims(g.entry.JWTClaims)
		}
		if err != nil {
			return nil, fmt.Errorf("preparing the JWT-SVID of entry %s: %w", g.entry.ID, err)
		}
		from := s.originOf(who, g.entry, sel)
		p.SetBasis(from.Basis)
		p.SetTags(from.LastingTags())
		e.Audience, e.Details = req.Audience, audit.Details{{Key: "kid", Value: p.KeyID()}}
		if g.entry.JWTUnique {
			e.Details = append(e.Details, audit.Detail{Key: "jti", Value: p.MakeUnique()})
		}
		return p, nil
	}
	sign := func(g grant, p *ca.PreparedJWT) error {
		svid, err := p.Issue()
		resp.Svids = append(resp.Svids, &workloadv1.JWTSVID{
			EntryId: g.entry.ID, EntryRevision: g.entry.Revision, SpiffeId: g.ID.String(), Token: svid.Token,
			Hint:     g.entry.Hint,
			IssuedAt: timestamppb.New(svid.IssuedAt), ExpiresAt: timestamppb.New(svid.ExpiresAt),
		})
		return err
	}
	ask := tokenRequest{action: audit.IssueJWT, evidence: req.Evidence, only: req.SpiffeId, revision: resp.Revision}
	if err := issueTokens(ctx, s, who, ask, prepare, sign); err != nil {
		return nil, err
	}
	if who.Kind == rpc.Guest {
		resp.Bundle = api.BundleToWire(s.cfg.State.Bundle())
	}
	return resp, nil
}

// tokenRequest is what requests for JWT-SVIDs and for WIT-SVIDs have in common.
type tokenRequest struct {
	action   audit.Action
	evidence *workloadv1.Evidence
	only     string // the SPIFFE ID that is asked for; empty: all
	revision uint64 // of the response
}

// preparedToken is a ca.PreparedJWT or a ca.PreparedWIT.
type preparedToken interface {
	KeyID() string
	ExpiresAt() time.Time
}

// issueTokens runs steps 4 to 8 of issue.go. prepare also adds its kind's details to the audit record. After an error,
// the caller must hand out none of the tokens.
func issueTokens[P preparedToken](ctx context.Context, s *Service, who rpc.Call, req tokenRequest,
	prepare func(grant, []identity.Selector, time.Duration, *audit.Event) (P, error),
	sign func(grant, P) error) (err error) {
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
	prepared := make([]P, len(grants))
	events := make([]audit.Event, len(grants))
	for i, g := range grants {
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
	if err := s.record(ctx, who, len(grants)-1, events); err != nil {
		return err
	}
	step = trace.Step(ctx, "member.sign")
	for i, g := range grants {
		if err := sign(g, prepared[i]); err != nil {
			for _, e := range events { // none of them is handed out
				s.cfg.RPC.RecordFailure(e, err)
			}
			return fmt.Errorf("issuing %s: %w", g.ID, err)
		}
	}
	return nil
}

package issuance

import (
	"context"
	"crypto/ecdsa"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/trace"
	"countersign.io/countersign/server/rpc"
)

// WIT serves the Workload API's IssueWIT.
type WIT struct {
	service *Service
	on      bool
}

// WIT returns the handler of IssueWIT. Unless on is set, it answers as an older member does.
func (s *Service) WIT(on bool) *WIT { return &WIT{s, on} }

// IssueWIT signs a WIT-SVID for each identity of one workload. It takes the steps of issue.go.
func (w *WIT) IssueWIT(ctx context.Context,
	req *workloadv1.IssueWITRequest) (_ *workloadv1.IssueWITResponse, err error) {
	if !w.on {
		return nil, rpc.Reported(status.Error(codes.Unimplemented, "this member has WIT-SVIDs off: see drafts.wit"))
	}
	s, who := w.service, rpc.CallOf(ctx)
	if err := s.accept(ctx, who, 1, nil); err != nil {
		return nil, err
	}
	key, err := provenKey(req)
	if err != nil {
		return nil, err
	}
	resp := &workloadv1.IssueWITResponse{Revision: s.cfg.State.Revision()}
	sel, err := s.Prove(ctx, who, req.Evidence)
	if err != nil {
		return nil, err
	}
	now := s.cfg.Now()
	grants, _, err := s.entitle(ctx, sel, now)
	if err != nil {
		return nil, err
	}
	step := trace.Step(ctx, "member.prepare")
	defer func() { step.End(err) }()
	prepared := make([]*ca.PreparedWIT, len(grants))
	events := make([]audit.Event, len(grants))
	for i, g := range grants {
		p, err := s.cfg.CA.PrepareWIT(g.ID, key, clampTTL(g.entry.JWTTTL, s.cfg.JWTTTL, g.entry, now))
		if err != nil {
			return nil, fmt.Errorf("preparing the WIT-SVID of entry %s: %w", g.entry.ID, err)
		}
		e := s.cfg.RPC.Event(ctx, audit.IssueWIT, audit.OK)
		e.Subjects, e.Workload, e.Entry, e.EntryRevision, e.Revision =
			[]string{g.ID.String()}, WorkloadOf(sel), g.entry.ID, g.entry.Revision, resp.Revision
		e.NotAfter = p.ExpiresAt()
		e.Details = audit.Details{
			{Key: "jti", Value: p.TokenID()}, {Key: "kid", Value: identity.WITKeyID(p.Authority())},
		}
		prepared[i], events[i] = p, e
		// No agent reports these tokens, so the ledger makes the authority's retirement wait for them.
		if err := s.cfg.Ledger.RecordIssued(p.Authority(), p.ExpiresAt(), now); err != nil {
			return nil, err
		}
	}
	step.End(nil)
	if err := s.record(ctx, who, len(grants)-1, events); err != nil {
		return nil, err
	}
	step = trace.Step(ctx, "member.sign")
	for i, g := range grants {
		token, err := prepared[i].Issue()
		if err != nil {
			for _, e := range events { // none of them is handed out
				s.cfg.RPC.RecordFailure(e, err)
			}
			return nil, err
		}
		resp.Svids = append(resp.Svids, &workloadv1.WITSVID{EntryId: g.entry.ID, Token: token})
	}
	return resp, nil
}

// provenKey returns the request's public key if the caller has shown that it holds the private one.
func provenKey(req *workloadv1.IssueWITRequest) (*ecdsa.PublicKey, error) {
	parsed, err := ca.ParsePublicKey(req.PublicKey)
	if err != nil {
		return nil, err
	}
	key, ok := parsed.(*ecdsa.PublicKey)
	digest := identity.WITProofDigest(req.PublicKey, req.Evidence.GetToken(), req.Evidence.GetSelectors())
	if !ok || !ecdsa.VerifyASN1(key, digest, req.Proof) {
		return nil, fmt.Errorf("%w: the proof is no ECDSA signature of this key over this evidence",
			identity.ErrInvalid)
	}
	return key, nil
}

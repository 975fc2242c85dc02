package issuance

import (
	"context"
	"crypto/ecdsa"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

// WIT serves the Workload API's IssueWIT.
type WIT struct {
	service *Service
	on      bool
}

// WIT returns the handler of IssueWIT. Unless on is set, it answers that the call is not implemented.
func (s *Service) WIT(on bool) *WIT { return &WIT{s, on} }

// IssueWIT signs a WIT-SVID for each identity of one workload. It takes the steps of issue.go.
func (w *WIT) IssueWIT(ctx context.Context, req *workloadv1.IssueWITRequest) (*workloadv1.IssueWITResponse, error) {
	if !w.on {
		return nil, rpc.Reported(status.Error(codes.Unimplemented, "WIT-SVIDs are disabled on this member. See the "+
			"setting drafts.wit"))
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
	prepare := func(g tokenGrant, _ []identity.Selector, ttl time.Duration, e *audit.Event) (*ca.PreparedWIT, error) {
		p, err := s.cfg.CA.PrepareWIT(g.ID, key, ttl)
		if err != nil {
			return nil, fmt.Errorf("preparing the WIT-SVID of entry %s: %w", g.entry.ID, err)
		}
		e.Details = audit.Details{{Key: "jti", Value: p.TokenID()}, {Key: "kid", Value: identity.WITKeyID(p.KeyID())}}
		return p, nil
	}
	sign := func(g tokenGrant, p *ca.PreparedWIT) error {
		token, err := p.Issue()
		resp.Svids = append(resp.Svids, &workloadv1.WITSVID{EntryId: g.entry.ID, Token: token})
		return err
	}
	ask := tokenRequest{action: audit.IssueWIT, evidence: req.Evidence, revision: resp.Revision}
	if err := issueTokens(ctx, s, who, ask, prepare, sign); err != nil {
		return nil, err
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
		return nil, fmt.Errorf("%w: the proof of possession is not a valid ECDSA signature for the request's key and "+
			"evidence",
			identity.ErrInvalid)
	}
	return key, nil
}

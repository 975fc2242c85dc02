package issuance

import (
	"context"
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/rpc"
)

// MintX509 signs an X.509-SVID for the caller's key. It takes the steps of issue.go without evidence: prepare (which
// lints), record, sign.
func (s *Service) MintX509(ctx context.Context, req *adminv1.MintX509Request) (*adminv1.MintX509Response, error) {
	if err := s.cfg.Ready(); err != nil {
		return nil, err
	}
	id, err := identity.ParseWorkloadID(s.cfg.TrustDomain, req.SpiffeId)
	if err != nil {
		return nil, err
	}
	if err := checkMintTTL(req.Ttl.AsDuration(), identity.MaxX509TTL); err != nil {
		return nil, err
	}
	key, err := ca.ParseLargePublicKey(req.PublicKey)
	if err != nil {
		return nil, err
	}
	var details audit.Details
	if len(req.DnsNames) > 0 {
		details = audit.Details{{Key: "dns_names", Value: strings.Join(req.DnsNames, " ")}}
	}
	return s.signOne(ctx, audit.MintX509, identity.Issuance{
		ID: id, PublicKey: key, DNSNames: req.DnsNames, TTL: req.Ttl.AsDuration(),
		CommonName: req.CommonName, IPAddresses: req.IpAddresses,
		Digests: s.mintedDigests(rpc.CallOf(ctx).Caller, id.String()),
	}, append(details, rpc.SubjectDetails(req.CommonName, req.IpAddresses)...))
}

// IssuePerson signs the SVID of a person whose login the caller has verified. details go into its audit record.
func (s *Service) IssuePerson(ctx context.Context, iss identity.Issuance,
	details audit.Details) (*adminv1.MintX509Response, error) {
	if err := s.cfg.Ready(); err != nil {
		return nil, err
	}
	if !identity.IsPerson(iss.ID) {
		return nil, fmt.Errorf("%w: cannot issue a login SVID, because %s is not the SPIFFE ID of a person. This is "+
			"a bug in the calling program",
			identity.ErrInvalid, iss.ID)
	}
	return s.signOne(ctx, audit.IssuePerson, iss, details)
}

// signOne runs steps 6 to 8 of issue.go for an SVID that no entry gives.
func (s *Service) signOne(ctx context.Context, action audit.Action, iss identity.Issuance,
	details audit.Details) (*adminv1.MintX509Response, error) {
	bundle := s.cfg.State.Bundle() // read before signing, so that it holds the signer's root
	p, err := s.cfg.CA.PrepareX509(iss)
	if err != nil {
		return nil, err
	}
	e := s.cfg.RPC.Event(ctx, action, audit.OK)
	e.Subjects, e.Revision, e.Details = []string{iss.ID.String()}, s.cfg.State.Revision(), details
	svid, err := s.recordAndSign(ctx, p, e, nil)
	if err != nil {
		return nil, err
	}
	wire := api.BundleToWire(bundle)
	wire.CompromisedKeys = distrust.BelowUpstream(s.cfg.State.Authorities())
	return &adminv1.MintX509Response{
		Chain: svid.Chain, Bundle: wire, Serial: p.Serial(), NotAfter: timestamppb.New(svid.NotAfter),
	}, nil
}

// recordAndSign signs only after the ledger and the audit log have the certificate. held is nil unless an ACME client
// will hold it.
func (s *Service) recordAndSign(ctx context.Context, p *ca.PreparedX509, e audit.Event,
	held *livesvids.Holding) (svid identity.X509SVID, err error) {
	if err := s.cfg.RPC.CheckNotRevoked(ctx); err != nil {
		return svid, err
	}
	if held != nil {
		err = s.cfg.RecordHeld(*held)
	} else {
		err = s.cfg.Ledger.RecordIssued(p.Authority(), p.NotAfter(), s.cfg.Now())
	}
	if err != nil {
		return svid, err
	}
	e.Serial, e.NotAfter = p.Serial(), p.NotAfter()
	e.Details = append(e.Details, audit.OfPublicKey(p.PublicKey()))
	if err := s.cfg.Audit.Record(ctx, e); err != nil {
		return svid, err
	}
	if svid, err = p.Issue(); err != nil {
		s.cfg.RPC.RecordFailure(e, err)
	}
	return svid, err
}

// MintJWT signs a JWT-SVID.
func (s *Service) MintJWT(ctx context.Context, req *adminv1.MintJWTRequest) (*adminv1.MintJWTResponse, error) {
	if err := s.cfg.Ready(); err != nil {
		return nil, err
	}
	id, err := identity.ParseWorkloadID(s.cfg.TrustDomain, req.SpiffeId)
	if err != nil {
		return nil, err
	}
	if err := identity.CheckAudiences(req.Audience...); err != nil {
		return nil, err
	}
	if err := checkMintTTL(req.Ttl.AsDuration(), identity.MaxJWTTL); err != nil {
		return nil, err
	}
	p, err := s.cfg.CA.PrepareJWT(id, req.Audience, req.Ttl.AsDuration())
	if err == nil {
		err = s.cfg.RPC.CheckNotRevoked(ctx)
	}
	if err != nil {
		return nil, err
	}
	e := s.cfg.RPC.Event(ctx, audit.MintJWT, audit.OK)
	e.Subjects, e.Revision, e.Audience, e.NotAfter =
		[]string{id.String()}, s.cfg.State.Revision(), req.Audience, p.ExpiresAt()
	e.Details = audit.Details{{Key: "kid", Value: p.KeyID()}}
	if err := s.cfg.Ledger.RecordIssued(p.KeyID(), p.ExpiresAt(), s.cfg.Now()); err != nil {
		return nil, err
	}
	if err := s.cfg.Audit.Record(ctx, e); err != nil {
		return nil, err
	}
	svid, err := p.Issue()
	if err != nil {
		s.cfg.RPC.RecordFailure(e, err)
		return nil, err
	}
	return &adminv1.MintJWTResponse{
		Token: svid.Token, ExpiresAt: timestamppb.New(svid.ExpiresAt), KeyId: p.KeyID(),
	}, nil
}

func checkMintTTL(ttl, most time.Duration) error {
	if ttl != 0 && (ttl < identity.MinTTL || ttl > most) {
		return fmt.Errorf("%w: TTL %v must be between %v and %v", identity.ErrInvalid, ttl, identity.MinTTL, most)
	}
	return nil
}

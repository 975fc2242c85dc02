package issuance

import (
	"context"
	"fmt"
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/server/calls/rpc"
)

// CheckPeers tells a proxy which of its peers' IDs nothing grants any more. The proxy then closes connections, so the
// answer errs on the side of "granted", and this member names an ID only after the leader has confirmed its state.
func (s *Service) CheckPeers(ctx context.Context,
	req *workloadv1.CheckPeersRequest) (*workloadv1.CheckPeersResponse, error) {
	who := rpc.CallOf(ctx)
	if err := s.accept(ctx, who, 1, s.checkPeerIDs(req.SpiffeIds)); err != nil {
		return nil, err
	}
	if who.Kind == rpc.Guest { // an agent has shown its own SVID, and has checked that the workload has one
		sel, err := s.Prove(ctx, who, req.Evidence)
		if err == nil {
			_, _, err = s.Entitled(sel, s.cfg.Now())
		}
		if err != nil {
			return nil, err
		}
	}

	doubted := slices.DeleteFunc(slices.Clone(req.SpiffeIds), s.mayGrant)
	if len(doubted) == 0 {
		return &workloadv1.CheckPeersResponse{}, nil
	}
	if err := s.cfg.ReadBarrier(ctx); err != nil {
		return nil, fmt.Errorf("%w: cannot confirm with the leader that this member has all entries: %v",
			identity.ErrUnavailable, err)
	}

	for range maxReads { // a transaction may replace one record with another, so the reads must be of one revision
		revision := s.cfg.State.Revision()
		withdrawn := slices.DeleteFunc(slices.Clone(doubted), s.mayGrant)
		if s.cfg.State.Revision() == revision {
			return &workloadv1.CheckPeersResponse{Withdrawn: withdrawn}, nil
		}
	}
	return nil, fmt.Errorf("%w: the entries kept changing while this member read them. Try again",
		identity.ErrUnavailable)
}

func (s *Service) checkPeerIDs(ids []string) error {
	if len(ids) > identity.MaxCheckedPeers {
		return fmt.Errorf("%w: too many SPIFFE IDs in one call (%d, the limit is %d)",
			identity.ErrInvalid, len(ids), identity.MaxCheckedPeers)
	}
	for _, text := range ids {
		if id, err := spiffeid.FromString(text); err != nil || !id.MemberOf(s.cfg.TrustDomain) {
			return fmt.Errorf("%w: %.200q is not a SPIFFE ID of trust domain %s",
				identity.ErrInvalid, text, s.cfg.TrustDomain)
		}
	}
	return nil
}

// mayGrant reports whether an entry, a default ID or an ACME account could give the ID to any workload.
func (s *Service) mayGrant(id string) bool {
	now := s.cfg.Now()
	isLive := func(e *identity.Entry) bool {
		return !e.Expired(now) && !slices.Contains(e.Selectors, identity.Withdrawn)
	}
	givesByDefault := func(k identity.KubeCluster) bool {
		template := origin.DefaultEntry(s.cfg.TrustDomain.IDString(), &k).SPIFFEID
		inCluster := []identity.Selector{identity.Selector("k8s:cluster:" + k.Name)}
		return k.DefaultID != "" && identity.MayGive(template, inCluster, identity.Pattern(id))
	}
	hasID := func(a identity.ACMEAccount) bool { return a.SPIFFEID == id }

	return slices.ContainsFunc(s.cfg.State.KubeClusters(), givesByDefault) ||
		slices.ContainsFunc(s.cfg.State.EntriesGiving(identity.Pattern(id)), isLive) ||
		slices.ContainsFunc(s.cfg.State.ACMEAccounts(), hasID)
}

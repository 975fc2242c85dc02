package issuance

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

// IssuePodCertificate answers a PodCertificateRequest by the steps of issue.go. The request takes the place of the
// pod's token, and the pod counts as one without an agent. The error is a *identity.PodCertificateDenial if asking
// again is pointless. Its text is fit for the pod's owner.
func (s *Service) IssuePodCertificate(ctx context.Context,
	req *identity.PodCertificateRequest) (identity.X509SVID, error) {
	if err := s.cfg.Ready(); err != nil {
		return identity.X509SVID{}, err
	}
	ctx = s.cfg.RPC.OnBehalfOf(ctx, audit.Who{
		Kind: "resource", ID: "PodCertificateRequest " + req.Cluster + "/" + req.Namespace + "/" + req.Name,
	})
	who := rpc.Call{Caller: rpc.Caller{Kind: rpc.Guest}}
	w := &walk{res: &workloadv1.X509Result{}, caller: who.Caller, tags: new(sharedTags)}
	err := s.preparePodCertificate(ctx, who, w, req)
	if err != nil {
		s.failWalk(ctx, w, err)
	} else {
		s.recordBatch(ctx, who, []*walk{w})
		s.signX509(ctx, w)
	}
	if w.res.Error != nil {
		told := api.ErrorFromWire(w.res.Error)
		if d, ok := errors.AsType[*identity.PodCertificateDenial](err); ok {
			told = &identity.PodCertificateDenial{Reason: d.Reason, Err: told}
		}
		return identity.X509SVID{}, told
	}
	return api.X509SVIDFromWire(w.res.Svids[0], w.chain)
}

// preparePodCertificate runs steps 4 to 6.
func (s *Service) preparePodCertificate(ctx context.Context, who rpc.Call, w *walk,
	req *identity.PodCertificateRequest) error {
	sel, err := s.proveCertificateRequest(ctx, who, req)
	if err != nil {
		return err
	}
	w.workload = WorkloadOf(sel)
	key, err := ca.ParsePublicKey(req.PublicKey)
	if err != nil {
		return &identity.PodCertificateDenial{Reason: "UnsupportedKeyType",
			Err: fmt.Errorf("%w. Set the volume's keyType to ECDSAP256", err)}
	}
	for name := range req.Annotations {
		if name != identity.PodCertificateIDKey {
			return &identity.PodCertificateDenial{Reason: "InvalidUnverifiedUserAnnotations", Err: fmt.Errorf(
				"%w: unknown user annotation %.100q. Only %s is supported",
				identity.ErrInvalid, name, identity.PodCertificateIDKey)}
		}
	}
	now := s.cfg.Now()
	g, err := s.chooseGrant(ctx, sel, req.Annotations[identity.PodCertificateIDKey], now)
	if err != nil {
		return err
	}
	w.grants = []grant{g}
	// An entry's lifetime is a limit that somebody chose, so it is not stretched to suit Kubernetes.
	ttl := cmp.Or(clampTTL(g.entry.X509TTL, s.cfg.X509TTL, g.entry, time.Time{}, now), s.cfg.X509TTL)
	ttl = min(ttl, req.MaxLife-identity.Backdate)
	if ttl+identity.Backdate < identity.MinPodCertificateLife {
		return fmt.Errorf("%w: SVIDs of entry %s are valid for %v, but Kubernetes requires at least an hour. Raise "+
			"the entry's lifetime or x509_ttl, or use the CSI volume",
			identity.ErrPrecondition, g.entry.ID, ttl.Truncate(time.Second))
	}
	ttlOf := func(*identity.Entry) time.Duration { return ttl }
	if err := s.prepareGrants(ctx, who, w, key, sel, now, ttlOf); err != nil {
		return err
	}
	if p := w.prepared[0]; p.NotAfter().Sub(p.NotBefore()) < identity.MinPodCertificateLife {
		return fmt.Errorf("%w: this member's issuing certificate expires within an hour, but Kubernetes requires pod "+
			"certificates to last at least an hour. To check the authorities, run: `countersign bundle show`",
			identity.RefusedCannotSign)
	}
	return nil
}

func (s *Service) proveCertificateRequest(ctx context.Context, who rpc.Call,
	req *identity.PodCertificateRequest) ([]identity.Selector, error) {
	claims, err := s.cfg.Pods.VerifyCertificateRequest(ctx, req)
	if errors.Is(err, identity.ErrUnauthenticated) {
		return nil, &identity.PodCertificateDenial{Reason: "PodMismatch", Err: err}
	}
	if err != nil {
		return nil, rpc.Withhold(identity.RefusedKubeAway.Mark(err), "the member cannot look up the pod now")
	}
	if err := s.checkNodeOf(claims); err != nil {
		return nil, err
	}
	return s.withFacts(ctx, who, claims, claims.Selectors())
}

// chooseGrant returns the pod's identity with this SPIFFE ID, or its first if id is empty.
func (s *Service) chooseGrant(ctx context.Context, sel []identity.Selector, id string, now time.Time) (grant, error) {
	grants, _, err := s.entitle(ctx, sel, now)
	if err != nil {
		return grant{}, err
	}
	grants, outside := s.certifiable(grants)
	if len(grants) == 0 {
		return grant{}, outside
	}
	i := slices.IndexFunc(grants, func(g grant) bool { return id == "" || g.ID.String() == id })
	if i < 0 {
		ids, _ := idsOf(grants)
		return grant{}, fmt.Errorf("%w: no entry gives the pod the ID %.300q, which its annotation %s requests. The "+
			"pod's IDs are %v",
			identity.RefusedNoEntry, id, identity.PodCertificateIDKey, ids)
	}
	return grants[i], nil
}

package simulation

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity/revocation"
)

const (
	revokeAtASite         = "revoke-at-a-site" // its directed schedule
	revocationReachesSite = "a downstream cluster refuses a revoked copy, and accepts its replacement"
	// reachesSiteIn is what docs/previews/downstream-clusters.md promises.
	reachesSiteIn = 2 * time.Second
)

// revokeAtHomeAndSite revokes an ID that both clusters issue: at the site and at home, at home alone, and at home and
// the site. Home restarts first, which puts its marks far above the site's.
func (w *world) revokeAtHomeAndSite() (undo func()) {
	if w.level == 0 {
		return nil
	}
	defer w.occupyAdmin()()
	faults["kill all members"](w, nil, nil)()
	w.check(available, w.await(recoveryTime, w.home.checkHealthy))
	w.sleep(failoverTime) // for the site and the agents to connect again
	s, a := w.site, w.newAdmin(w.home.intact(), 0)
	mint := func(at *host) *x509.Certificate {
		res, err := adminv1.NewMintClient(at).MintX509(background,
			&adminv1.MintX509Request{SpiffeId: siteWorkloadID, PublicKey: w.publicKey(w.newKey())})
		w.must(err)
		return w.certificate(nil, res.Chain...).Leaf
	}
	for _, order := range [][]*cluster{{s.cluster, w.home}, {w.home}, {w.home, s.cluster}} {
		ofHome, ofSite := mint(a.at), mint(s.members[0])
		var replacement *x509.Certificate
		for _, at := range order {
			req := &adminv1.CreateRevocationRequest{Id: siteWorkloadID}
			if at == w.home {
				a.method = adminv1.Revocations_CreateRevocation_FullMethodName
				req.Reason = w.model.nameRevocation(revocationTerms{made: time.Now()})
				w.must(a.change(req, facts{revocationFact(req.Id): req.Reason}))
				replacement = mint(a.at)
			} else {
				_, err := adminv1.NewRevocationsClient(s.members[0]).CreateRevocation(background, req)
				w.must(err)
			}
			w.sleep(reachesSiteIn)
			w.showToProxy(s.workload, "the copy from home", ofHome, true)
			w.showToProxy(s.workload, "the copy from the site", ofSite, true)
		}
		svids := s.workload.svids()
		if len(svids) == 0 {
			w.check(revocationReachesSite, errors.New("the site's workload has no SVID"))
			return nil
		}
		for _, x := range []*workload{s.workload, {node: s.uplink}} {
			w.showToProxy(x, "the copy from the site", ofSite, true)
			w.showToProxy(x, "the replacement from home", replacement, false)
			w.showToProxy(x, "the site's workload", w.certificate(nil, svids[0].Chain...).Leaf, false)
		}
	}
	return func() {}
}

// showToProxy judges an SVID of siteWorkloadID by the revocations that a proxy beside x would get.
func (w *world) showToProxy(x *workload, what string, leaf *x509.Certificate, revoked bool) {
	svid := revocation.OfCertificate(spiffeid.RequireFromString(siteWorkloadID), leaf)
	w.check(revocationReachesSite, w.askAgent(x, func(ctx context.Context, r *agentRun) error {
		set, err := r.Revocations(ctx)
		switch covered := set.Covers(&svid, time.Now()) != nil; {
		case err != nil || covered == revoked:
			return err
		case revoked:
			return fmt.Errorf("a proxy on %s accepts %s", x.node.name, what)
		}
		return fmt.Errorf("a proxy on %s refuses %s", x.node.name, what)
	}))
}

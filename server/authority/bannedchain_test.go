package authority

import (
	"context"
	"errors"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
)

func TestNothingReturnsToABannedRoot(t *testing.T) {
	for name, returns := range map[string]func(s *site, old *identity.Authority) bool{
		"an activation": func(s *site, old *identity.Authority) bool {
			return s.srv.activate(s.T.Context(), old, true) == nil
		},
		"the dry run of a rollback": func(s *site, _ *identity.Authority) bool {
			ctx, trust := s.operator()
			req := &adminv1.RollbackRequest{Kind: "x509", Force: true, DryRun: true}
			return servertest.ErrOf(trust.Rollback(ctx, req)) == nil
		},
		"the replacement of an unusable authority": func(s *site, _ *identity.Authority) bool {
			return s.srv.previousAuthority(x509Kind, s.Now) != nil
		},
	} {
		for _, allowed := range []bool{true, false} {
			s, _ := newCompany(t)
			s.Node("off")
			s.replaceRoot()
			s.begin(x509Kind, func(r *identity.Rotation) { r.AckDeadline = time.Second })
			s.run(3 * time.Second)
			s.at(x509Kind, identity.RotationRevoke)

			s.State.Must(s.State.PutLeftRoot(t.Context(), identity.LeftRoot{Pin: pinOf(s.root.Raw), Allowed: allowed}))
			if got := returns(s, s.x509By(identity.AuthorityRetiring)); got != allowed {
				t.Errorf("%s returns to the old root = %t, want %t", name, got, allowed)
			}
		}
	}
}

// changePolicy admits an admin to everything but changes, for which it returns err.
type changePolicy struct {
	rpc.Policy
	err error
}

func (p changePolicy) Admit(_ context.Context, _ rpc.Caller, door authn.Door) (authn.Verdict, error) {
	if door == authn.AdminChange {
		return authn.Verdict{}, p.err
	}
	return authn.Verdict{}, nil
}

func TestTaintedAdminCannotReportALateTheft(t *testing.T) {
	for _, denial := range []error{nil, errors.New("the admin's SVID is under a tainted authority")} {
		s, _ := newCompany(t)
		old := s.renewNow()
		s.revokeHurriedly(old)
		server, err := rpc.New(rpc.Config{
			Policy: changePolicy{err: denial}, Audit: s.Audit, ReadBarrier: s.Cluster.ReadBarrier,
			Revision: s.State.Revision, Now: s.Self.Now, Log: s.Self.Log,
			AdmitChange: func(context.Context) error { return nil },
		})
		s.State.Must(err)
		s.srv.cfg.RPC = server

		ctx := rpc.WithCall(t.Context(), rpc.Call{Caller: rpc.Caller{Kind: rpc.Remote}})
		_, err = s.srv.TaintAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509", Id: old, Compromised: old})
		if stolen := !s.authorityNow(x509Kind, old).Hurried; !errors.Is(err, denial) || stolen != (denial == nil) {
			t.Errorf("got the error %v and stolen = %t, want the error %v", err, stolen, denial)
		}
	}
}

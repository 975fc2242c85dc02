package authority

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

// newCompany returns a cluster below a company's CA, and another member's copy of that CA's first files.
func newCompany(t *testing.T) (*site, *servertest.Upstream) {
	s := newSite(t)
	s.companyReports(s.root.Raw)
	old := servertest.NewUpstream(t)
	old.Root, old.Key, old.Now = s.up.Root, s.up.Key, s.up.Now
	return s, old
}

func (s *site) replaceRoot() {
	s.up.Rotate(s.T)
	s.companyReports(s.up.Root.Raw)
}

// switchRoot replaces the root as a routine.
func (s *site) switchRoot() {
	s.replaceRoot()
	s.State.Must(s.srv.activate(s.T.Context(), s.x509By(identity.AuthorityPrepared), false))
}

// wantReturn lets a member with the old files lead, and checks whether the cluster takes their root and signature.
func (s *site) wantReturn(old *servertest.Upstream, want bool) {
	s.T.Helper()
	loop := s.srv.newUpstreamLoop()
	loop.up = old
	rejection := loop.receiveAccepted(&identity.Above{Foreign: identity.Foreign{X509: [][]byte{old.Root.Raw}}}, nil)
	loop.storePending(s.T.Context())
	err := loop.renew(s.T.Context(), s.x509By(identity.AuthorityActive), false)
	if got := contains(s.srv.upstreamBundle().X509, old.Root.Raw); got != want || (err == nil) != want {
		s.T.Errorf("the root is back = %t (%v), and a renewal gives %v; want back = %t", got, rejection, err, want)
	}
}

func TestRootReturnsOnlyWithoutACompromise(t *testing.T) {
	emergency := func(r *identity.Rotation) { r.Taint, r.Compromised = true, true }
	for name, leave := range map[string]func(*site){
		"a routine":            (*site).switchRoot,
		"replaced, then taint": func(s *site) { s.replaceRoot(); s.taintNow(x509Kind) },
		"taint, then replaced": func(s *site) { s.taintNow(x509Kind); s.switchRoot() },
		"during the emergency": func(s *site) { s.replaceRoot(); s.begin(x509Kind, emergency) },
		"the authority expired": func(s *site) {
			first := s.Active(x509Kind)
			s.replaceRoot()
			s.taintNow(x509Kind)
			s.State.Must(s.srv.recordLeftRoots(s.T.Context()))
			s.State.Must(s.State.DropAuthority(s.T.Context(), first.NotAfter, x509Kind, first.ID))
		},
	} {
		t.Run(name, func(t *testing.T) {
			s, old := newCompany(t)
			leave(s)
			s.wantReturn(old, name == "a routine")
		})
	}
}

func TestExpiredTaintDoesNotCountAgainstARoot(t *testing.T) {
	s, old := newCompany(t)
	first := s.Active(x509Kind)
	s.Now = s.Now.Add(time.Hour)
	s.taintNow(x509Kind)
	s.Now = first.NotAfter
	s.switchRoot()
	s.wantReturn(old, true)
}

func TestPreparedAuthorityLeavesWithItsRoot(t *testing.T) {
	emergency := func(s *site) { s.begin(x509Kind, func(r *identity.Rotation) { r.Taint, r.Compromised = true, true }) }
	for name, before := range map[string]func(*site){
		"a renewal":                  func(*site) {},
		"an emergency that begins":   emergency,
		"an emergency that chose it": func(s *site) { emergency(s); s.led(x509Kind) },
	} {
		t.Run(name, func(t *testing.T) {
			s, _ := newCompany(t)
			s.replaceRoot()
			withdrawn := s.up.Root.Raw
			before(s)
			s.replaceRoot()
			s.run(20 * time.Second)
			if contains(s.State.Bundle().X509, withdrawn) {
				t.Error("the bundle has the withdrawn root, want it gone")
			}
			if r, _ := s.srv.rotation(x509Kind); r.Phase == identity.RotationRolledBack {
				t.Error("the rotation was rolled back, want it to continue")
			}
			s.Now = s.Now.Add(10 * time.Minute)
			s.run(10 * time.Second)
			if got, want := pinOf(s.x509By(identity.AuthorityActive).Anchor()), pinOf(s.up.Root.Raw); got != want {
				t.Errorf("the root %s signs, want %s", got, want)
			}
		})
	}
}

func TestSignatureMayArriveBeforeItsRoot(t *testing.T) {
	s, _ := newCompany(t)
	s.up.Rotate(t)
	s.taintNow(x509Kind)
	if got, want := pinOf(s.x509By(identity.AuthorityActive).Anchor()), pinOf(s.up.Root.Raw); got != want {
		t.Errorf("the root %s signs, want %s", got, want)
	}
}

func TestAllowedRootReturnsUntilTheNextCompromise(t *testing.T) {
	s, old := newCompany(t)
	ctx, trust := s.operator()
	allow := func(dry bool) error {
		s.State.Must(s.srv.recordLeftRoots(ctx))
		return servertest.ErrOf(trust.AllowRoot(ctx, &adminv1.AllowRootRequest{Pin: pinOf(s.root.Raw), DryRun: dry}))
	}
	s.taintNow(x509Kind)
	if err := allow(false); !errors.Is(err, identity.ErrNotFound) {
		t.Errorf("for the root in use, got %v, want not found", err)
	}
	s.switchRoot()
	s.State.Must(allow(true))
	s.wantReturn(old, false)
	s.State.Must(allow(false))
	s.State.Must(s.srv.recordLeftRoots(ctx))
	s.wantReturn(old, true)
	s.State.Must(s.srv.activate(ctx, s.x509By(identity.AuthorityPrepared), false))
	s.replaceRoot()
	s.taintNow(x509Kind)
	s.wantReturn(old, false)
}

func TestLeaderNoticesThatARootIsAllowed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, u := newUpperWorld(t)
		left := servertest.NewUpstream(t).Root.Raw
		u.Old = [][]byte{left}
		w.State.Must(w.State.PutLeftRoot(t.Context(), identity.LeftRoot{Pin: pinOf(left)}))
		w.start(t)
		for _, allowed := range []bool{false, true} {
			record := w.srv.leftRoot(pinOf(left))
			record.Allowed = allowed
			w.State.Must(w.State.PutLeftRoot(t.Context(), record))
			time.Sleep(2 * upstreamRetryMost)
			w.looked()
			trusted, troubles := contains(w.State.Bundle().X509, left), w.srv.upstream.troubles()
			if trusted != allowed || (len(troubles) == 0) != allowed {
				t.Errorf("trusted = %t with the troubles %q, want trusted = %t", trusted, troubles, allowed)
			}
		}
	})
}

package authority

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/server/servertest"
)

// An upstream can sign below its new root while it still lists a stolen one. The authority's record must omit the
// stolen root, because the bundle falls back on that record when the state has no roots of the upstream.
func TestNewAuthorityListsOnlyAcceptedRoots(t *testing.T) {
	for _, allowed := range []bool{true, false} {
		s, _ := newCompany(t)
		left := servertest.NewUpstream(t).Root.Raw
		s.State.Must(s.State.PutLeftRoot(t.Context(), identity.LeftRoot{Pin: pinOf(left), Allowed: allowed}))
		s.loop.up = overlappingUpstream{s.up, left}

		s.State.Must(s.loop.renew(t.Context(), s.x509By(identity.AuthorityActive), false))
		if listed := contains(s.x509By(identity.AuthorityPrepared).Roots, left); listed != allowed {
			t.Errorf("the new authority lists the root that the cluster left: %t, want %t", listed, allowed)
		}

		s.State.Must(s.State.PutForeign(t.Context(), identity.Foreign{Source: identity.SourceUpstream}))
		if trusted := contains(s.State.Bundle().X509, left); trusted != allowed {
			t.Errorf("without the upstream's roots, the bundle has that root: %t, want %t", trusted, allowed)
		}
	}
}

// failingLeftRoots is a state that cannot store the record of a root.
type failingLeftRoots struct{ State }

func (failingLeftRoots) PutLeftRoot(context.Context, identity.LeftRoot) error { return errLost }

func TestRootStaysRejectedUnlessAllowRootSucceeds(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*site)
		suffix string // of the pin
		want   error
	}{
		"nothing is wrong": {change: func(*site) {}},
		"a malformed pin":  {change: func(*site) {}, suffix: "x", want: identity.ErrInvalid},
		"a member that may be out of date": {want: errLost, change: func(s *site) {
			s.srv.cfg.ReadBarrier = func(context.Context) error { return errLost }
		}},
		"a write that fails": {want: errLost, change: func(s *site) {
			s.srv.cfg.State = failingLeftRoots{s.srv.cfg.State}
		}},
		"an emergency in progress": {want: identity.ErrPrecondition, change: func(s *site) {
			s.begin(x509Kind, func(r *identity.Rotation) { r.Taint, r.Compromised = true, true })
		}},
	} {
		s, _ := newCompany(t)
		pin := pinOf(servertest.NewUpstream(t).Root.Raw)
		s.State.Must(s.State.PutLeftRoot(t.Context(), identity.LeftRoot{Pin: pin}))
		c.change(s)

		ctx, trust := s.operator()
		_, err := trust.AllowRoot(ctx, &adminv1.AllowRootRequest{Pin: pin + c.suffix})
		if allowed := s.srv.leftRoot(pin).Allowed; !errors.Is(err, c.want) || allowed != (c.want == nil) {
			t.Errorf("%s: got the error %v and allowed = %t, want the error %v", name, err, allowed, c.want)
		}
	}
}

func TestTheftOfAnAllowedRootIsRecordedOnce(t *testing.T) {
	s, _ := newCompany(t)
	pin, state := pinOf(s.root.Raw), s.srv.cfg.State
	s.State.Must(s.State.PutLeftRoot(t.Context(), identity.LeftRoot{Pin: pin, Allowed: true}))
	s.taintNow(x509Kind)
	s.switchRoot()

	for _, step := range []struct {
		name    string
		state   State
		err     error
		allowed bool
	}{
		{"when the write fails", failingLeftRoots{state}, errLost, true},
		{"when the write succeeds", state, nil, false},
		{"when nothing is left to write", failingLeftRoots{state}, nil, false},
	} {
		s.srv.cfg.State = step.state
		err := s.srv.recordLeftRoots(t.Context())
		if allowed := s.srv.leftRoot(pin).Allowed; !errors.Is(err, step.err) || allowed != step.allowed {
			t.Errorf("%s: got %v and allowed = %t, want %v and %t", step.name, err, allowed, step.err, step.allowed)
		}
	}
}

func TestOnlyACompanysRootsAreRejected(t *testing.T) {
	for _, sequence := range []uint64{0, 1} { // only an upstream cluster numbers its bundles
		s, _ := newCompany(t)
		left, next := servertest.NewUpstream(t).Root.Raw, servertest.NewUpstream(t).Root.Raw
		s.State.Must(s.State.PutLeftRoot(t.Context(), identity.LeftRoot{Pin: pinOf(left)}))

		above := &identity.Above{Foreign: identity.Foreign{X509: [][]byte{s.root.Raw, left, next}}, Sequence: sequence}
		rejection := s.loop.receiveAccepted(above, nil)
		s.loop.storePending(t.Context())

		stored, wantRejected := s.srv.upstreamBundle().X509, sequence == 0
		if contains(stored, left) == wantRejected || (len(s.srv.rejectedPins()) > 0) != wantRejected {
			t.Errorf("sequence %d: got the rejection %v, want rejected = %t", sequence, rejection, wantRejected)
		}
		if !contains(stored, next) {
			t.Errorf("sequence %d: the upstream's next root is missing, want it stored", sequence)
		}

		// A new leader has no bundle yet, and knows the kind of its upstream only from the state.
		s.publish()
		s.srv.upstream.setBundle(nil)
		if pins := s.srv.rejectedPins(); len(pins) > 0 {
			t.Errorf("below a cluster, the pins %q are rejected, want none", pins)
		}
	}
}

func TestUpstreamWithOnlyARejectedRootChangesNothing(t *testing.T) {
	s, _ := newCompany(t)
	left := servertest.NewUpstream(t).Root.Raw
	s.State.Must(s.State.PutLeftRoot(t.Context(), identity.LeftRoot{Pin: pinOf(left)}))
	before := s.loop.latest

	rejection := s.loop.receiveAccepted(&identity.Above{Foreign: identity.Foreign{X509: [][]byte{left}}}, nil)
	if rejection == nil || s.loop.latest != before {
		t.Errorf("got the rejection %v and the bundle %v, want a rejection and the earlier bundle",
			rejection, s.loop.latest)
	}
}

func TestOnlyACompanyWithdrawsARoot(t *testing.T) {
	s, _ := newCompany(t)
	check := func(what string, want bool, roots ...[]byte) {
		t.Helper()
		if got := s.srv.rootWithdrawn(&identity.Authority{Roots: roots}); got != want {
			t.Errorf("%s counts as withdrawn: %t, want %t", what, got, want)
		}
	}

	unlisted := servertest.NewUpstream(t).Root.Raw
	check("a root that the company does not list", true, unlisted)
	check("a root that it lists", false, s.root.Raw)
	check("the cluster's own root", false)

	s.publish()
	check("a root that an upstream cluster does not list", false, unlisted)
}

func TestUnusableRootHoldsUpNoOther(t *testing.T) {
	selfSigned := func(curve elliptic.Curve, isCA bool, usage x509.KeyUsage) []byte {
		key, err := ecdsa.GenerateKey(curve, rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		c := servertest.NewUpstream(t).Root
		c.PublicKey, c.IsCA, c.KeyUsage = key.Public(), isCA, usage
		der, err := x509.CreateCertificate(rand.Reader, c, c, key.Public(), key)
		if err != nil {
			t.Fatal(err)
		}
		return der
	}

	for name, odd := range map[string][]byte{
		"a curve without a JWK": selfSigned(elliptic.P224(), true, x509.KeyUsageCertSign),
		"no CA":                 selfSigned(elliptic.P256(), false, 0),
		"another key usage":     selfSigned(elliptic.P256(), true, x509.KeyUsageCRLSign),
		"unreadable":            {1},
	} {
		s, _ := newCompany(t)
		next := selfSigned(elliptic.P256(), true, x509.KeyUsageCertSign)
		s.loop.up = overlappingUpstream{s.up, odd}
		s.companyReports(odd, s.root.Raw, next)
		s.renewNow()
		s.companyReports(odd) // an answer without a usable root changes nothing

		if got := s.State.Bundle().X509; len(got) != 2 || !contains(got, next) || len(s.Active(x509Kind).Roots) != 1 {
			t.Errorf("%s: the bundle has %d roots, want the two usable ones", name, len(got))
		}

		s.companyReports(odd, s.root.Raw, next)
		for want, roots := range map[string][][]byte{
			"root 1": {odd, s.root.Raw, next}, "other roots than the leader's": {odd, s.root.Raw},
		} {
			try := func(context.Context) ([][]byte, error) { return roots, nil }
			err := s.srv.tryUpstream(t.Context(), probe.UpstreamCA{Try: try})
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("%s: the probe reports %v, want %q", name, err, want)
			}
		}
	}
}

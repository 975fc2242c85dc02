package authority

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"math/big"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

// tiered is an upstream that signs by an intermediate.
type tiered struct {
	*servertest.Upstream
	middle *x509.Certificate
	key    crypto.Signer
}

// renew gives it another intermediate below the same root.
func (u *tiered) renew(t *testing.T, life time.Duration) {
	t.Helper()
	key, _ := servertest.NewKey(t)
	now := u.Now()
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
		SerialNumber: big.NewInt(now.UnixNano()), Subject: pkix.Name{CommonName: "the middle"},
		NotBefore: now.Add(-time.Minute), NotAfter: now.Add(life),
		KeyUsage: x509.KeyUsageCertSign, BasicConstraintsValid: true, IsCA: true,
	}, u.Root, key.Public(), u.Upstream.Key)
	if err != nil {
		t.Fatal(err)
	}
	if u.middle, err = x509.ParseCertificate(der); err != nil {
		t.Fatal(err)
	}
	u.key = key
}

func (u *tiered) Sign(_ context.Context, req *x509.CertificateRequest,
	ttl time.Duration) ([]byte, [][]byte, [][]byte, error) {
	u.Signed++
	now := u.Now()
	end := now.Add(ttl)
	if u.middle.NotAfter.Before(end) {
		end = u.middle.NotAfter
	}
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
		SerialNumber: big.NewInt(now.UnixNano()), RawSubject: req.RawSubject, URIs: req.URIs,
		NotBefore: now.Add(-time.Second), NotAfter: end,
		KeyUsage: x509.KeyUsageCertSign, BasicConstraintsValid: true, IsCA: true,
	}, u.middle, req.PublicKey, u.key)
	return der, [][]byte{u.middle.Raw}, [][]byte{u.Root.Raw}, err
}

// leading is the leader's loop, whose steps the test takes.
func (r *rotor) leading(up Upstream, roots ...[]byte) (u *upstreamLoop, settle func()) {
	u = &upstreamLoop{Service: r.srv, up: up, since: map[string]time.Time{}, givenUpAt: map[string]time.Time{}}
	u.receive(&identity.Above{Foreign: identity.Foreign{X509: roots}}, nil)
	return u, func() {
		r.T.Helper()
		var waits []time.Duration
		for began := r.Now; len(waits) < 5000 && r.Now.Sub(began) < 2*time.Hour; {
			wait, err := u.step(r.T.Context())
			if err != nil {
				r.T.Fatalf("step = %v, want no error", err)
			}
			if wait >= upstreamPoll {
				r.srv.LoadAuthorities()
				return
			}
			r.Now = r.Now.Add(wait) // a gate opens with time
			waits = append(waits, wait)
		}
		r.T.Fatalf("the leader finds no rest: %v", waits[max(0, len(waits)-20):])
	}
}

// TestCertificateAboveNearsItsEnd: status and check warn when a third of its lifetime is left, until an authority is
// under a newer certificate.
func TestCertificateAboveNearsItsEnd(t *testing.T) {
	up := &tiered{Upstream: servertest.NewUpstream(t)}
	r := newRotor(t, func(c *Config) { c.Upstream, c.Keys.AuthorityTTL = up, 365*24*time.Hour })
	up.Now = r.srv.cfg.Now
	up.renew(t, 90*24*time.Hour)
	_, settle := r.leading(up, up.Root.Raw)
	settle()
	end := up.middle.NotAfter
	if got := r.srv.UpstreamEnds(); !got.Equal(end) {
		t.Errorf("the first above ends at %v, not %v", got, end)
	}
	said := func() string {
		var out []string
		for _, d := range r.srv.Degraded() {
			if strings.Contains(d, "the middle") {
				out = append(out, d)
			}
		}
		return strings.Join(out, "\n")
	}
	for day := range 62 {
		if s := said(); (s != "") != (end.Sub(r.Now) < 30*24*time.Hour) {
			t.Fatalf("on day %d it says %q", day, s)
		}
		r.Now = r.Now.Add(24 * time.Hour)
		settle()
	}
	if s := said(); !strings.Contains(s, end.UTC().Format(time.RFC3339)) ||
		!strings.Contains(s, "countersign bundle rotate") {
		t.Errorf("it says %q", s)
	}
	x := &checks.Report{Now: r.Now}
	r.srv.ExamineAuthorities(t.Context(), x)
	if f := x.Findings; len(f) != 1 || f[0].Severity != checks.Warning || !strings.Contains(f[0].What, "the middle") {
		t.Errorf("check finds %v", f)
	}
	if up.Signed > 3 { // the first, and at half of each one's life
		t.Errorf("it was asked %d times", up.Signed)
	}
	up.renew(t, 90*24*time.Hour)
	r.Now = r.Now.Add(15 * 24 * time.Hour)
	settle()
	if s := said(); s != "" || !r.srv.UpstreamEnds().Equal(up.middle.NotAfter) {
		t.Errorf("after it was renewed it says %q", s)
	}
}

// TestGivenUpRootEnds: a withdrawn root leaves the bundle once it is unused, but not if the upstream omits it only
// briefly.
func TestGivenUpRootEnds(t *testing.T) {
	up := servertest.NewUpstream(t)
	up.TTL = 365 * 24 * time.Hour
	r := newRotor(t, func(c *Config) { c.Upstream, c.Keys.AuthorityTTL = up, 365*24*time.Hour })
	r.srv.cfg.Rotating.Manual = false
	up.Now = r.srv.cfg.Now
	u, settle := r.leading(up, up.Root.Raw)
	settle()
	old, oldRoot := r.Active(x509Kind), up.Root.Raw
	finds := func() []*adminv1.Finding {
		x := &checks.Report{Now: r.Now}
		r.srv.examineGivenUpRoots(x)
		return x.Findings
	}
	if f := finds(); len(f) != 0 {
		t.Errorf("before it was given up, check finds %v", f)
	}
	up.Rotate(t)
	tell := func(roots ...[]byte) { u.receive(&identity.Above{Foreign: identity.Foreign{X509: roots}}, nil) }
	tell(up.Root.Raw)
	settle()
	r.Now = r.Now.Add(time.Hour)
	settle()
	if r.Active(x509Kind).ID == old.ID {
		t.Fatal("the old authority still signs")
	}
	f := finds()
	if len(f) != 1 || f[0].Severity != checks.Notice ||
		!strings.Contains(f[0].What, old.NotAfter.UTC().Format(time.RFC3339)) ||
		!strings.Contains(f[0].Todo, "countersign bundle revoke "+old.ID) {
		t.Errorf("check finds %v", f)
	}
	trusted := func(when string, want bool) {
		t.Helper()
		if settle(); contains(r.State.Bundle().X509, oldRoot) != want {
			t.Errorf("%s: trusted is %v", when, !want)
		}
	}
	r.Now = r.Now.Add(givenUpWait - 2*time.Hour)
	trusted("for less than a day", true)
	tell(up.Root.Raw, oldRoot)
	r.Now = r.Now.Add(givenUpWait)
	trusted("it changed its mind", true)
	if f := finds(); len(f) != 0 {
		t.Errorf("check finds %v", f)
	}
	tell(up.Root.Raw)
	trusted("given up again", true)
	r.Other("m2", func(self *memberv1.ReportResponse_Self) { self.SignsUnder = old.ID })
	r.Now = r.Now.Add(givenUpWait)
	trusted("while a member has something below it", true)
	if err := r.State.RemoveMember(t.Context(), "m2", time.Now()); err != nil {
		t.Fatal(err)
	}
	r.Now = r.Now.Add(2 * givenUpWait)
	trusted("with nothing below it", false)
	if got := r.authorityNow(x509Kind, old.ID).State; got != identity.AuthorityRevoked || len(finds()) != 0 {
		t.Errorf("the old authority is %s, and check finds %v", got, finds())
	}
}

// hasty fails once to store a root, and loses the first response to CreateAuthority.
type hasty struct {
	*storetest.State
	foreign, lost atomic.Bool
}

func (h *hasty) PutForeign(ctx context.Context, f identity.Foreign) error {
	if !h.foreign.Swap(true) {
		return fmt.Errorf("%w: no leader yet", identity.ErrUnavailable)
	}
	return h.State.PutForeign(ctx, f)
}

func (h *hasty) CreateAuthority(ctx context.Context, a identity.Authority) (identity.Authority, error) {
	a, err := h.State.CreateAuthority(ctx, a)
	if err == nil && a.Kind == identity.AuthorityX509 && !h.lost.Swap(true) {
		err = fmt.Errorf("%w: the answer was lost", identity.ErrUnavailable)
	}
	return a, err
}

// TestMendedIsNotDegraded: a failure at bootstrap is no longer reported after a successful retry.
func TestMendedIsNotDegraded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, _ := newUpperWorld(t)
		h := &hasty{State: w.State}
		w.srv.cfg.State = h
		w.start(t)
		servertest.Eventually(t, "both went wrong", func() bool { return h.foreign.Load() && h.lost.Load() })
		servertest.Eventually(t, "and nothing is left of it", func() bool {
			w.pass(upstreamPoll)
			return len(w.srv.Degraded()) == 0
		})
	})
}

// turns steps both of the leader's loops until neither has work.
func (r *rotor) turns(settle func()) {
	r.T.Helper()
	for before := uint64(0); before != r.State.Revision(); {
		before = r.State.Revision()
		settle()
		r.led(x509Kind)
	}
}

// TestAboveIsRenewedDuringARotation: a rotation that waits for an absent member before it revokes does not block the
// authority under a renewed certificate. The advice names no command that would be refused.
func TestAboveIsRenewedDuringARotation(t *testing.T) {
	const day = 24 * time.Hour
	up := &tiered{Upstream: servertest.NewUpstream(t)}
	r := newRotor(t, func(c *Config) { c.Upstream, c.Keys.AuthorityTTL = up, 365*day })
	up.Now = r.srv.cfg.Now
	up.renew(t, 90*day)
	_, settle := r.leading(up, up.Root.Raw)
	settle()
	first := r.Active(x509Kind)
	r.Other("m2", func(s *memberv1.ReportResponse_Self) { s.SignsUnder = first.ID })
	r.begin(x509Kind)
	r.turns(settle)
	r.Now = r.Now.Add(time.Minute)
	r.turns(settle)
	r.at(x509Kind, identity.RotationRevoke)
	said := func() string { return strings.Join(r.srv.Degraded(), "\n") }

	r.Now = r.Now.Add(70 * day)
	r.turns(settle)
	const rotate = "countersign bundle rotate --kind x509"
	if s := said(); !strings.Contains(s, "renew that certificate") ||
		!strings.Contains(s, "the current rotation is done") || !strings.Contains(s, rotate) {
		t.Errorf("before it is renewed, status says %q", s)
	}
	up.renew(t, 365*day)
	for old := r.Active(x509Kind).NotAfter; r.Now.Before(old.Add(-time.Hour)); r.Now = r.Now.Add(12 * time.Hour) {
		r.turns(settle)
	}
	r.at(x509Kind, identity.RotationRevoke)
	if got := r.Active(x509Kind); got.NotAfter.Sub(r.Now) < 100*day {
		t.Errorf("an hour before the end of everything, what signs ends at %v: %s", got.NotAfter, r.ids())
	}
	if s := said(); strings.Contains(s, "the middle") || strings.Contains(s, rotate) {
		t.Errorf("after it was renewed, status says %q", s)
	}
	signs := r.Active(x509Kind).ID
	ctx, trust := r.operator()
	if _, err := trust.Rollback(ctx,
		&adminv1.RollbackRequest{Kind: "x509"}); !errors.Is(err, identity.ErrPrecondition) ||
		r.Active(x509Kind).ID != signs {
		t.Errorf("rolled back to what is about to end: %v, %s", err, r.ids())
	}
}

// TestAboveEndedWhileAllWereOff: the member names the expired upstream certificate and what to do. Renewing it is
// enough.
func TestAboveEndedWhileAllWereOff(t *testing.T) {
	const day = 24 * time.Hour
	up := &tiered{Upstream: servertest.NewUpstream(t)}
	r := newRotor(t, func(c *Config) { c.Upstream, c.Keys.AuthorityTTL = up, 365*day })
	var err error
	if r.srv.cfg.CA, err = ca.New(ca.Config{TrustDomain: r.TD, MemberName: "m1", Now: r.srv.cfg.Now}); err != nil {
		t.Fatal(err)
	}
	r.byAge()
	up.Now = r.srv.cfg.Now
	up.renew(t, 90*day)
	u, settle := r.leading(up, up.Root.Raw)
	settle()
	if err := r.srv.CheckSigning(); err != nil {
		t.Fatal(err)
	}
	r.Now = r.Now.Add(200 * day)
	for range 20 { // tries in vain, each later than the one before
		wait, err := u.step(t.Context())
		if err != nil {
			t.Fatalf("step = %v, want no error", err)
		}
		r.Now = r.Now.Add(wait)
	}
	r.srv.LoadAuthorities()
	err = r.srv.CheckSigning()
	for _, want := range []string{
		`upstream CA certificate "CN=the middle" expired at`, "renew that certificate at test:upper",
	} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("/ready says %v, and not %s", err, want)
		}
		if s := strings.Join(r.srv.Degraded(), "\n"); !strings.Contains(s, want) ||
			strings.Contains(s, "countersign bundle rotate --kind x509") {
			t.Errorf("status says %q, and not %s", s, want)
		}
	}
	up.renew(t, 365*day)
	u.receive(&identity.Above{Foreign: identity.Foreign{X509: [][]byte{up.Root.Raw}}}, nil)
	for range 3 { // makes it, lets it sign, and rests
		u.step(t.Context())
	}
	r.srv.LoadAuthorities()
	if err := r.srv.CheckSigning(); err != nil {
		t.Errorf("after it was renewed: %v", err)
	}
}

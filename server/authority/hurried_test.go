package authority

import (
	"context"
	"crypto/rand"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"regexp"
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/servertest"
)

func (s *site) rotateHurriedly() {
	s.T.Helper()
	s.begin(x509Kind, func(r *identity.Rotation) { r.Taint, r.UseDeadline = true, time.Second })
	s.run(15 * time.Second)
	s.at(x509Kind, identity.RotationDone)
}

// wantFinding checks the severity of the rotation check's finding with these words; empty: there must be none.
func (s *site) wantFinding(words, severity string) {
	s.T.Helper()
	x, got := &checks.Report{Now: s.Now}, ""
	s.srv.ExamineRotations(s.T.Context(), x)
	for _, f := range x.Findings {
		if strings.Contains(f.What, words) {
			got = f.Severity
		}
	}
	if got != severity {
		s.T.Errorf("got the findings %v, want the severity %q for %q", x.Findings, severity, words)
	}
}

func (s *site) federate(root []byte) {
	s.State.Must(servertest.ErrOf(s.State.PutFederation(s.T.Context(), s.Now, identity.Federation{
		TrustDomain: "partner.org", URL: "https://partner.example", Profile: identity.ProfileWeb,
		Bundle: &identity.FederatedBundle{X509: [][]byte{root}},
	}, true, 0)))
}

// crossSigned is a company's CA whose root has become an intermediate.
type crossSigned struct {
	*servertest.Upstream
	cross, root []byte
}

func (u crossSigned) Sign(ctx context.Context, req *x509.CertificateRequest,
	ttl time.Duration) ([]byte, [][]byte, [][]byte, error) {
	cert, _, _, err := u.Upstream.Sign(ctx, req, ttl)
	return cert, [][]byte{u.cross}, [][]byte{u.root}, err
}

// crossSign puts a company's CA below a new root, and reports that root. It takes no other step.
func (s *site) crossSign(company *servertest.Upstream) {
	top := servertest.NewUpstream(s.T)
	cross, err := x509.CreateCertificate(rand.Reader, company.Root, top.Root, company.Root.PublicKey, top.Key)
	s.State.Must(err)
	s.loop.up = crossSigned{company, cross, top.Root.Raw}
	s.loop.receive(&identity.Above{Foreign: identity.Foreign{X509: [][]byte{top.Root.Raw}}}, nil)
	s.loop.storePending(s.T.Context())
}

func TestHurriedTaintBansNoRoot(t *testing.T) {
	for name, c := range map[string]struct {
		before  func(*site)
		returns bool
	}{
		"by itself":     {func(*site) {}, true},
		"after a theft": {func(s *site) { s.taintNow(x509Kind) }, false},
	} {
		t.Run(name, func(t *testing.T) {
			s, old := newCompany(t)
			c.before(s)
			last := s.Active(x509Kind).ID
			s.replaceRoot()
			s.rotateHurriedly()
			if !distrust.Compromised(s.authorityNow(x509Kind, last)) {
				t.Error("our old authority is not rejected, want it rejected after any taint")
			}

			s.federate(old.Root.Raw)
			s.wantFinding("proxies reject", map[bool]string{false: checks.Error}[c.returns])
			s.wantReturn(old, c.returns)
		})
	}
}

func TestEmergencyClearsHurriedForGood(t *testing.T) {
	for _, stolen := range []string{"the tainted authority", "the active authority", "the revoked authority"} {
		s, old := newCompany(t)
		s.Node("off")
		first := s.Active(x509Kind).ID
		s.replaceRoot()
		s.begin(x509Kind, func(r *identity.Rotation) { r.Taint, r.AckDeadline = true, time.Second })
		s.run(5 * time.Second)
		if stolen == "the revoked authority" {
			s.State.Must(s.State.RevokeAuthority(t.Context(), s.Now, x509Kind, first))
		}
		if !s.authorityNow(x509Kind, first).Hurried {
			t.Fatal("the authority counts as stolen, want its taint to be hurried")
		}

		ctx, trust := s.operator()
		if stolen == "the active authority" {
			s.taintNow(x509Kind)
		} else {
			req := &adminv1.AuthorityRequest{Kind: "x509", Id: first, Compromised: first}
			s.State.Must(servertest.ErrOf(trust.TaintAuthority(ctx, req)))
			s.run(time.Second)
		}
		err := s.State.TaintAuthority(ctx, s.Now, x509Kind, first, 0, false)
		if s.authorityNow(x509Kind, first).Hurried {
			t.Errorf("after the theft of %s and another taint (%v), the taint is hurried, want a theft", stolen, err)
		}
		s.wantReturn(old, false)
	}
}

func TestCrossSignedRootGetsNoNewBan(t *testing.T) {
	for theft, severity := range map[bool]string{false: "", true: checks.Warning} {
		s, company := newCompany(t)
		s.crossSign(company)
		s.begin(x509Kind, func(r *identity.Rotation) {
			r.Taint, r.Compromised, r.UseDeadline = true, theft, time.Second
		})
		for range 15 {
			s.State.Must(s.srv.recordLeftRoots(t.Context()))
			s.run(time.Second)
		}
		s.at(x509Kind, identity.RotationDone)
		if got := s.srv.rejectedPins(); len(got) > 0 {
			t.Errorf("theft = %t: the cluster rejects %v, want no root", theft, got)
		}
		s.wantFinding("is still trusted", severity)

		s.loop.up = s.up
		s.switchRoot()
		s.wantReturn(company, !theft)
	}
}

func TestBanDoesNotYieldToAnEmergency(t *testing.T) {
	s, company := newCompany(t)
	s.replaceRoot()
	s.taintNow(x509Kind)
	s.crossSign(company)
	s.begin(x509Kind, func(r *identity.Rotation) { r.Taint, r.Compromised = true, true })
	s.loop.step(t.Context())
	if err := s.lead(x509Kind); err == nil || !strings.Contains(err.Error(), pinOf(company.Root.Raw)) {
		t.Errorf("got the error %v, want one that names the banned key", err)
	}
	s.at(x509Kind, identity.RotationPrepare)
}

func TestBanDoesNotYieldToForce(t *testing.T) {
	s, company := newCompany(t)
	s.crossSign(company)
	s.run(time.Second)
	ctx, trust := s.operator()
	req := &adminv1.AuthorityRequest{Kind: "x509", Force: true, DryRun: true}
	s.State.Must(servertest.ErrOf(trust.ActivateAuthority(ctx, req)))
	s.wantFinding("key of a banned root", "")

	s.State.Must(s.State.PutLeftRoot(ctx, identity.LeftRoot{Pin: pinOf(company.Root.Raw)}))
	for _, req.DryRun = range []bool{true, false} {
		if _, err := trust.ActivateAuthority(ctx, req); !errors.Is(err, identity.ErrPrecondition) {
			t.Errorf("dry run = %t: got the error %v, want a failed precondition", req.DryRun, err)
		}
	}
	s.wantFinding("key of a banned root", checks.Error)
	s.run(time.Second)
	if a := s.x509By(identity.AuthorityPrepared); a != nil {
		t.Errorf("authority %s is still prepared, want it dropped", a.ID)
	}
}

func TestDownstreamClusterFollowsAHurriedTaintWithoutADeadline(t *testing.T) {
	for _, end := range []string{"the SVIDs are replaced", "the key is revoked", "the key is stolen"} {
		t.Run(end, func(t *testing.T) {
			s := newSite(t)
			earlier := s.Active(x509Kind)
			s.State.Must(s.loop.renew(t.Context(), &earlier, false))
			s.State.Must(s.srv.activate(t.Context(), s.x509By(identity.AuthorityPrepared), false))
			agent, last := s.connect(s.Node("a")), s.Active(x509Kind)
			run := func(svids uint32) {
				for range 15 {
					s.says(agent, used(earlier.ID, svids, time.Time{}), used(last.ID, svids, time.Time{}))
					s.run(time.Second)
				}
			}

			s.up.Rotate(t)
			key := [][]byte{distrust.Hash(s.root.RawSubjectPublicKeyInfo)}
			s.loop.receive(&identity.Above{
				Foreign: identity.Foreign{X509: [][]byte{s.up.Root.Raw, s.root.Raw}, RoutineKeys: key}, Sequence: 9,
				Ending: []identity.Ending{{ID: hex.EncodeToString(s.root.SubjectKeyId), Tainted: true}},
			}, nil)
			run(1)
			s.Now = s.Now.Add(2 * urgentUseDeadline)
			run(1)
			want := func(state identity.AuthorityState, hurried bool) {
				t.Helper()
				for _, id := range []string{earlier.ID, last.ID} {
					if a := s.authorityNow(x509Kind, id); a.State != state || a.Hurried != hurried {
						t.Errorf("%s is %s and hurried = %t, want %s and %t", id, a.State, a.Hurried, state, hurried)
					}
				}
			}
			want(identity.AuthorityTainted, true)
			if got := len(s.srv.upstreamBundle().RoutineKeys); got != 1 {
				t.Errorf("the state has %d routine keys, want 1", got)
			}

			switch end {
			case "the SVIDs are replaced":
				run(0)
			case "the key is revoked":
				s.tell(nil, key)
				run(1)
			default:
				s.retire(true)
				run(1)
			}
			want(identity.AuthorityRevoked, end == "the SVIDs are replaced")
		})
	}
}

func TestTaintedRotationNamesTheAuthoritiesThatItSpares(t *testing.T) {
	s, _ := newCompany(t)
	ctx, trust := s.operator()
	report := func(dry bool) (text string) {
		r, err := trust.Rotate(ctx, &adminv1.RotateRequest{Kind: "x509", Taint: true, DryRun: dry})
		s.State.Must(err)
		for _, h := range r.Holders {
			text += h.Name + ": " + h.Why + " " + h.Todo + "\n"
		}
		return text
	}
	cure := regexp.MustCompile(`countersign authority taint --now --kind x509 -- (\w+)`)
	if got := report(true); cure.MatchString(got) {
		t.Errorf("got the report %q before any renewal, want no earlier authority in it", got)
	}

	var earlier []string
	for range 2 {
		active := s.Active(x509Kind)
		earlier = append(earlier, active.ID)
		s.State.Must(s.loop.renew(t.Context(), &active, false))
		s.State.Must(s.srv.activate(t.Context(), s.x509By(identity.AuthorityPrepared), false))
	}
	wantState := func(want identity.AuthorityState) {
		t.Helper()
		for _, id := range earlier {
			if got := s.authorityNow(x509Kind, id).State; got != want {
				t.Errorf("the earlier authority %s is %s, want it to be %s", id, got, want)
			}
		}
	}

	var advised string
	for _, dry := range []bool{true, false} {
		got := report(dry)
		cures := cure.FindAllStringSubmatch(got, -1)
		if len(cures) != 1 || !strings.Contains(got, earlier[0]) || !strings.Contains(got, earlier[1]) {
			t.Fatalf("dry run = %t: got the report %q, want one command and the authorities %q", dry, got, earlier)
		}
		advised = cures[0][1]
	}
	s.run(time.Minute)
	s.at(x509Kind, identity.RotationDone)
	wantState(identity.AuthorityRetiring)

	req := &adminv1.AuthorityRequest{Kind: "x509", Id: advised, Compromised: advised}
	s.State.Must(servertest.ErrOf(trust.TaintAuthority(ctx, req)))
	s.run(time.Minute)
	wantState(identity.AuthorityRevoked)
}

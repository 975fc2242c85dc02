package authority

import (
	"bytes"
	"context"
	"crypto/x509"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

// faultyUpstream fails the requests for some common names.
type faultyUpstream struct {
	Upstream
	faults map[string]error
}

func (u faultyUpstream) Sign(ctx context.Context, req *x509.CertificateRequest,
	ttl time.Duration) ([]byte, [][]byte, [][]byte, error) {
	if err := u.faults[req.Subject.CommonName]; err != nil {
		return nil, nil, nil, err
	}
	return u.Upstream.Sign(ctx, req, ttl)
}

func TestFailedRequestForTheLongerName(t *testing.T) {
	const usual, longer = "example.org", "example-org authority"
	down := identity.ErrUnavailable
	for _, row := range []struct {
		name  string
		fault error // of the request for the longer name
		// change happens after the first attempt. Without one, that attempt must store an authority.
		change func(s *site, faults map[string]error)
		want   string
	}{
		{"none", nil, nil, longer},
		{"denied", identity.ErrDenied, nil, usual},
		{"short outage", down, func(_ *site, faults map[string]error) { clear(faults) }, longer},
		{"outage until five sixths", down, func(s *site, faults map[string]error) {
			faults[usual], s.Now = down, scheduledActivation(s.x509By(identity.AuthorityActive))
		}, usual},
		{"emergency", down, func(s *site, _ map[string]error) {
			ctx, trust := s.operator()
			req := &adminv1.RotateRequest{Kind: "x509", Compromised: s.Active(x509Kind).ID}
			s.State.Must(servertest.ErrOf(trust.Rotate(ctx, req)))
		}, usual},
	} {
		t.Run(row.name, func(t *testing.T) {
			s, _ := newCompany(t)
			var log bytes.Buffer
			s.srv.cfg.Log = slog.New(slog.NewTextHandler(&log, nil))
			faults := map[string]error{longer: row.fault}
			s.loop.up = faultyUpstream{
				s.newIntermediate(x509.Certificate{PermittedDNSDomains: []string{".example.org"}}), faults,
			}
			active := s.x509By(identity.AuthorityActive)
			s.Now = halfLife(active)

			if row.change != nil {
				if err := s.loop.renew(t.Context(), active, false); err == nil {
					t.Fatal("the first attempt has stored an authority, want an error that causes a retry")
				}
				row.change(s, faults)
			}
			s.State.Must(s.loop.renew(t.Context(), active, false))

			cert, err := x509.ParseCertificate(s.x509By(identity.AuthorityPrepared).Cert)
			s.State.Must(err)
			if got := cert.Subject.CommonName; got != row.want {
				t.Errorf("got the common name %q, want %q", got, row.want)
			}
			if got := strings.Contains(log.String(), "Java will reject"); got != (row.want == usual) {
				t.Errorf("got the log %q, want a warning only about the usual name", &log)
			}
		})
	}
}

// recordingUpstream notes the common name of each request.
type recordingUpstream struct {
	Upstream
	asked *[]string
}

func (u recordingUpstream) Sign(ctx context.Context, req *x509.CertificateRequest,
	ttl time.Duration) ([]byte, [][]byte, [][]byte, error) {
	*u.asked = append(*u.asked, req.Subject.CommonName)
	return u.Upstream.Sign(ctx, req, ttl)
}

func TestRenewalAsksForTheActiveNameFirst(t *testing.T) {
	const usual, longer = "example.org", "example-org authority"
	denied, down := identity.ErrDenied, identity.ErrUnavailable
	for _, row := range []struct {
		name, active string
		excluded     bool             // whether the next chain excludes the usual name
		faults       map[string]error // by the common name
		asked        []string
		want         string // empty: the renewal is retried
	}{
		{"usual", usual, false, nil, []string{usual}, usual},
		{"usual in an outage", usual, false, map[string]error{usual: down}, []string{usual}, ""},
		{"usual denied", usual, false, map[string]error{usual: denied}, []string{usual, longer}, longer},
		{"usual excluded", usual, true, nil, []string{usual, longer}, longer},
		{"longer", longer, true, nil, []string{longer}, longer},
		{"longer denied", longer, true, map[string]error{longer: denied}, []string{longer, usual}, usual},
		{"longer in an outage", longer, true, map[string]error{longer: down}, []string{longer, usual}, ""},
		{"longer no longer needed", longer, false, map[string]error{longer: down}, []string{longer, usual}, usual},
		{"both denied", longer, true, map[string]error{longer: denied, usual: denied}, []string{longer, usual}, ""},
	} {
		t.Run(row.name, func(t *testing.T) {
			s, _ := newCompany(t)
			chains := map[bool]Upstream{
				false: s.newIntermediate(x509.Certificate{}),
				true:  s.newIntermediate(x509.Certificate{PermittedDNSDomains: []string{".example.org"}}),
			}
			s.loop.up = chains[row.active == longer]
			s.State.Must(s.loop.renew(t.Context(), s.x509By(identity.AuthorityActive), false))
			s.State.Must(s.srv.activate(t.Context(), s.x509By(identity.AuthorityPrepared), false))

			var asked []string
			s.loop.up = recordingUpstream{faultyUpstream{chains[row.excluded], row.faults}, &asked}
			err := s.loop.renew(t.Context(), s.x509By(identity.AuthorityActive), false)

			got := ""
			if a := s.x509By(identity.AuthorityPrepared); a != nil {
				cert, err := x509.ParseCertificate(a.Cert)
				s.State.Must(err)
				got = cert.Subject.CommonName
			}
			if got != row.want || (err != nil) != (row.want == "") || !slices.Equal(asked, row.asked) {
				t.Errorf("got the name %q and the error %v after requests for %q, want %q after %q",
					got, err, asked, row.want, row.asked)
			}
		})
	}
}

package chaintrial

import (
	"context"
	"crypto/x509"
	"errors"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
)

// faultyCompany records the requested common names, and fails the requests for some of them.
type faultyCompany struct {
	*company
	faults map[string]error
	asked  []string
}

func (c *faultyCompany) Sign(ctx context.Context, req *x509.CertificateRequest,
	ttl time.Duration) (cert []byte, chain, roots [][]byte, err error) {
	c.asked = append(c.asked, req.Subject.CommonName)
	if err := c.faults[req.Subject.CommonName]; err != nil {
		return nil, nil, nil, err
	}
	return c.company.Sign(ctx, req, ttl)
}

func TestRenewalKeepsTheAuthorityName(t *testing.T) {
	const excluding, renamed = "| +DNS:.prod.example.org", "prod-example-org authority"
	for _, row := range []struct {
		name, chain string
		fault       error  // of each request for the longer name
		want        string // empty: the renewal fails
		asked       []string
	}{
		{"usual name", "| +DNS:example.org", nil, trustDomain, []string{trustDomain}},
		{"longer name", excluding, nil, renamed, []string{renamed}},
		{"outage", excluding, identity.ErrUnavailable, "", []string{renamed}},
		{"new policy", excluding, identity.ErrDenied, trustDomain, []string{renamed, trustDomain, renamed}},
	} {
		t.Run(row.name, func(t *testing.T) {
			up := &faultyCompany{company: newCompany(row.chain), faults: map[string]error{renamed: row.fault}}
			c := clusterUnder(t, up.company)

			next, _, err := ca.RenewX509AuthorityUnder(t.Context(), c.config.TrustDomain, up, &c.authority,
				48*time.Hour, time.Now)
			if !slices.Equal(up.asked, row.asked) {
				t.Errorf("got requests for %q, want %q", up.asked, row.asked)
			}

			var got string
			if err == nil {
				got = must(x509.ParseCertificate(next.Cert)).Subject.CommonName
			}
			if got != row.want || (err != nil && !errors.Is(err, row.fault)) {
				t.Errorf("got the name %q and the error %v, want the name %q", got, err, row.want)
			}
		})
	}
}

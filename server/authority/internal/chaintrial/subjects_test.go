package chaintrial

import (
	"crypto/x509"
	"fmt"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
)

// rejecting returns the sorted verifiers that some failure names.
func rejecting(broken []Breakage) (verifiers []string) {
	for _, b := range broken {
		verifiers = append(verifiers, b.Verifiers...)
	}
	slices.Sort(verifiers)
	return slices.Compact(verifiers)
}

func clusterUnder(t *testing.T, up ca.Upstream) *cluster {
	t.Helper()
	c, err := newCluster(t, ca.Config{}, up)
	if err != nil {
		t.Fatalf("got the error %v, want the chain to be accepted", err)
	}
	return c
}

func (c *cluster) prepared() *identity.Authority {
	a := c.authority
	a.State = identity.AuthorityPrepared
	return &a
}

// TestPredictions has a row for each rule that TestRealVerifiers confirms. See newCompany for the notation.
func TestPredictions(t *testing.T) {
	for _, row := range []struct {
		chain, names string
		want, words  string // the verifiers that reject, and a part of the report
	}{
		{chain: "| +DNS:example.org +IP:10.0.0.0/8 +email:example.org", names: "CN=web web.example.org"},
		{
			"| +IP:10.0.0.0/8", "10.1.2.3", "BoringSSL",
			`cannot compare the name constraint "permitted;IP:10.0.0.0/8" of "Corp CA" with the IP address 10.1.2.3`,
		},
		{"-IP:fd00::/8 |", "10.1.2.3", "BoringSSL", `"excluded;IP:fd00::/8"`},
		{chain: "| +DNS:example.org", names: "10.1.2.3"},
		{chain: "| +DNS:.prod.example.org", names: "*.prod.example.org"},
		{chain: "| +DNS:example.com"},
		{chain: "| -DNS:example.org", names: "CN=shop_web"},
		{chain: "+DNS:example.org | CN=issuing-ca"},
		{chain: "| +DNS:example.org CN=issuing-ca"},
		{chain: "| +DNS:example.org | CN=ca.example.org"},
		{
			"| +DNS:example.org | CN=issuing-ca", "", "Java",
			`every X.509-SVID is rejected by Java, because the name constraint "permitted;DNS:example.org" of ` +
				`"Corp CA" does not allow the common name "issuing-ca"`,
		},
		{"+DNS:example.org |", "CN=shop_web", "GnuTLS NSS", `entry web () is rejected by GnuTLS and NSS`},
		{"| +DNS:example.org", "CN=app_{k8s:ns}", "GnuTLS NSS", `"app_any"`},
		{"| +DNS:example.org", "CN=10.1.2.3", "GnuTLS NSS OpenSSL", `the common name "10.1.2.3"`},
		{"| +DNS:", "web.example.org", "Java", "cannot compare"},
		{"| +DNS:example.org +DNS:*.example.org", "web.example.org", "rustls", `"permitted;DNS:*.example.org"`},
		{chain: "| +DNS:example.org +DNS:*.example.org"},

		{"| +URI:prod.example.org", "", "rustls", "unsupported type"},
		{
			"| +URI:example.org", "", "BoringSSL Java NSS OpenSSL rustls",
			`does not allow the URIs of "prod.example.org"`,
		},
		{"+URI:example.org |", "", "BoringSSL NSS OpenSSL rustls", `"permitted;URI:example.org"`},
		{"| -URI:example.com", "", "GnuTLS rustls", `"excluded;URI:example.com"`},
		{"| +URI:prod.example.org +URI:spiffe://prod.example.org", "", "Java rustls", "cannot read"},
		{
			"| +email:example.org | email=pki@example.com", "", "BoringSSL Java NSS OpenSSL",
			`"pki@example.com" of "Corp CA"`,
		},
		{"| +RID: lax", "", "GnuTLS", "unsupported type"},
		{chain: "| +UPN:example.org lax"},

		{"| +dir:Corp lax", "", "BoringSSL Java NSS OpenSSL rustls", "CN=prod.example.org,O=Countersign"},
		{"| +dir:Corp +dir:COUNTERSIGN lax", "", "rustls", "unsupported type"},
		{"| +dir:Countersign lax", "CN=web", "BoringSSL Java NSS OpenSSL rustls", `the subject "CN=web"`},
		{
			"| +dir:Countersign/prod.example.org lax", "", "BoringSSL Java NSS OpenSSL rustls",
			`"CN=ca-1 issuer,O=Countersign"`,
		},
		{"| -dir:Other lax", "", "GnuTLS NSS rustls", "without a subject is rejected by NSS"},

		{chain: "| +DNS:example.com +DNS:example.org | +DNS:prod.example.org", names: "web.prod.example.org"},
		{"| +DNS:example.org +DNS:example.com | +DNS:prod.example.org", "", "Java", "cannot merge"},
		{"| +DNS:example.org | +DNS:a.example.org +DNS:b.example.org", "web.{k8s:ns}.example.org", "Java", "drops"},
	} {
		c := clusterUnder(t, newCompany(row.chain))
		broken, err := c.trial(row.names).Try(t.Context(), &c.authority, &c.authority)
		got := strings.Join(rejecting(broken), " ")
		if err != nil || got != row.want || !strings.Contains(fmt.Sprint(broken), row.words) {
			t.Errorf("got the failures %v and the error %v, want %+v", broken, err, row)
		}
	}
}

func TestOnlyALossHoldsAChain(t *testing.T) {
	for _, row := range []struct {
		old, next, names string
		hashed           bool
		holds            string // a part of the reason; empty: the chain is not held
		reported, minor  bool   // about a chain that is not held
	}{
		{old: "|", next: "| +DNS:example.org", names: "web.example.org"},
		{old: "|", next: "| +URI:example.org", holds: "every X.509-SVID is"},
		{old: "| +URI:example.org", next: "| +URI:example.org", reported: true},
		{old: "+URI:example.org |", next: "| +URI:example.org", holds: "Java"},
		{old: "|", next: "| +URI:prod.example.org", reported: true, minor: true},
		{old: "|", next: "| -dir:Other lax", reported: true, minor: true},

		{old: "|", next: "| +DNS:example.org", names: "CN=shop_web", holds: "entry web"},
		{old: "| +DNS:example.com", next: "| +DNS:example.org", names: "CN=shop_web", reported: true},
		{old: "| +DNS:example.com", next: "| +DNS:", names: "web.example.org", reported: true},
		{old: "| +DNS:example.org", next: "| +DNS:", names: "web.example.org", holds: "Java"},

		{old: "|", next: "| +IP:10.0.0.0/8", names: "web.example.org"},
		{old: "|", next: "| +IP:10.0.0.0/8", names: "10.1.2.3", holds: "BoringSSL"},
		{old: "| +IP:10.0.0.0/8", next: "| +IP:10.0.0.0/8", names: "10.1.2.3", reported: true},

		{old: "|", next: "| +dir:Corp lax", holds: "every X.509-SVID is"},
		{old: "|", next: "| -dir:Countersign lax", holds: "every X.509-SVID is"},
		{old: "|", next: "| +dir:Countersign/prod.example.org lax", holds: "member ca-1"},
		{old: "|", next: "| +dir:Countersign lax", names: "CN=web", holds: "entry web"},
		{old: "|", next: "| +dir:Countersign lax", hashed: true, holds: "x509_hashed_subject"},
		{old: "| +dir:Corp lax", next: "| +dir:Corp lax", reported: true},
		{old: "| +dir:Countersign lax", next: "| +dir:Countersign lax", names: "CN=web", reported: true},
	} {
		old, next := clusterUnder(t, newCompany(row.old)), clusterUnder(t, newCompany(row.next))
		trial := next.trial(row.names)
		trial.HashedSubject = row.hashed

		held, err := trial.TryHolds(t.Context(), &old.authority, next.prepared())
		if err != nil || (len(held) > 0) != (row.holds != "") || !strings.Contains(fmt.Sprint(held), row.holds) {
			t.Errorf("got the holds %v and the error %v, want %+v", held, err, row)
		}
		all, _ := trial.Try(t.Context(), &old.authority, next.prepared())
		reported := len(all) > 0
		if row.holds == "" && (reported != row.reported || (reported && all[0].Minor()) != row.minor) {
			t.Errorf("got the failures %v, want %+v", all, row)
		}
	}
}

func TestIssuerHasThePredictedSubject(t *testing.T) {
	got := must(x509.ParseCertificate(must(clusterUnder(t, newCompany("|")).issue("")).Certificate[1])).Subject
	got.SerialNumber, got.Names = "", nil
	if want := issuer("ca-1 issuer").Subject; got.String() != want.String() {
		t.Errorf("got the issuer %q, want %q", got, want)
	}
}

func TestAuthorityIsRenamedOnlyIfExcluded(t *testing.T) {
	const renamed = "prod-example-org authority"
	for _, row := range []struct{ chain, onlyName, want string }{
		{chain: "|", want: trustDomain},
		{chain: "| +DNS:example.org", want: trustDomain},
		{chain: "| +DNS:.example.org", want: trustDomain},
		{chain: "| +dir:Corp lax", want: trustDomain},
		{chain: "+DNS:example.com |", want: trustDomain}, // Java ignores a root's constraints
		{chain: "| +DNS:.prod.example.org", want: renamed},
		{chain: "| -DNS:example.org |", want: renamed},
		{chain: "| +DNS:example.com", onlyName: trustDomain, want: trustDomain},
	} {
		up := newCompany(row.chain)
		up.onlyName = row.onlyName
		c := clusterUnder(t, up)
		got := must(x509.ParseCertificate(c.authority.Cert)).Subject
		if got.CommonName != row.want || !slices.Equal(got.Organization, []string{identity.Organization}) {
			t.Errorf("got the subject %q, want %+v", got, row)
		}

		if row.onlyName != "" {
			broken, _ := c.trial("").Try(t.Context(), &c.authority, &c.authority)
			if len(broken) != 1 || !strings.Contains(broken[0].Remedy, "replace this authority") {
				t.Errorf("got the failures %+v, want one about the name that the upstream insists on", broken)
			}
			continue
		}
		got = must(x509.ParseCertificate(clusterUnder(t, c).authority.Cert)).Subject
		if got.CommonName != row.want || !slices.Equal(got.OrganizationalUnit, []string{identity.BelowMark(c.id())}) {
			t.Errorf("got the subject %q for a downstream cluster, want its mark and %+v", got, row)
		}
	}
}

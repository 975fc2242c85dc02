package chaintrial

import (
	"context"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/ca"
)

// generatedChains permits and excludes each subtree, at the root and at an intermediate. See newCompany.
func generatedChains() (chains []string) {
	subtrees := []string{
		"IP:10.0.0.0/8", "IP:192.0.2.0/24", "IP:fd00::/8",
		"dir:Corp lax", "dir:Countersign lax", "dir:Countersign", "dir:Other lax", "UPN:example.org lax", "RID: lax",
	}
	for _, kind := range []string{"DNS", "URI", "email"} {
		for _, domain := range []string{"example.org", trustDomain, "test.example.org"} { // above, at and beside
			subtrees = append(subtrees, kind+":"+domain, kind+":."+domain)
		}
	}

	for _, subtree := range subtrees {
		chains = append(chains, "+"+subtree+" |", "-"+subtree+" |", "| +"+subtree, "| -"+subtree)
	}
	return chains
}

// furtherChains have several constraints, unusual ones, or a company's own intermediate that they may exclude.
var furtherChains = []string{
	"| +DNS:example.org +IP:10.0.0.0/8 +email:example.org -DNS:test.example.org",
	"+DNS:example.org +IP:10.0.0.0/8 +IP:fd00::/8 +email:example.org | -DNS:test.example.org -IP:10.9.0.0/16",
	"| +DNS:example.org +DNS:.example.org",
	"| +DNS:example.org +DNS:*.example.org", "-DNS:*.example.com |",
	"| +DNS:EXAMPLE.org",
	"| +DNS:example.org lax",
	"| +DNS:", "| -DNS:", "| +email:", "| +email: +DNS:example.org lax",
	"| -IP:0.0.0.0/0 -IP:::/0",
	"| +URI:prod.example.org +URI:spiffe://prod.example.org", "+URI:prod.example.org +URI:spiffe://prod.example.org |",
	"| +dir:Corp +dir:Countersign lax |", "| +dir:COUNTERSIGN lax", "| +dir:Countersign/prod.example.org lax",

	"| +DNS:example.org | CN=issuing-ca", "+DNS:example.org | CN=issuing-ca", "| +DNS:example.org CN=issuing-ca",
	"| +DNS:example.org | CN=ca.example.org", "| +DNS:example.org | CN=ca.example.com",
	"| +email:example.org | email=pki@example.com", "+email:example.org | email=pki@example.com",
	"| +email:example.org | email=pki@example.org", "| +email:example.org | email=pki@ca.example.org",

	"| +DNS:example.org | +DNS:prod.example.org", "| +DNS:prod.example.org | +DNS:example.org",
	"| +DNS:.example.org | +DNS:prod.example.org", "| +DNS:example.org | +DNS:.example.org",
	"| +DNS:example.org | +DNS:test.example.org +DNS:prod.example.org",
	"| +DNS:example.org | +DNS:prod.example.org +DNS:test.example.org",
	"| +DNS:example.org +DNS:example.com | +DNS:prod.example.org",
	"| +DNS:example.com +DNS:example.org | +DNS:prod.example.org",
	"| +DNS:example.org +DNS:example.com | +DNS:example.org",
	"| +DNS:example.org | +DNS:example.com", "+DNS:example.org | +DNS:test.example.org +DNS:prod.example.org",
	"| +DNS:example.org | +IP:10.0.0.0/8", "| +DNS:example.org | -DNS:test.example.org",
	"| +IP:10.0.0.0/8 | +IP:10.9.0.0/16 +IP:10.1.0.0/16", "| +IP:10.0.0.0/8 | +IP:192.0.2.0/24",
	"| +URI:.example.org | +URI:prod.example.org", "| +email:example.org | +email:example.com",
}

// sampleNames are those of the SVIDs. See parseNames.
var sampleNames = []string{
	"", "web.prod.example.org", "*.prod.example.org", "prod.example.org 10.1.2.3",
	"CN=web", "CN=shop_web", "CN=web@example.org", "CN=web.prod.example.org", "CN=10.1.2.3",
	"CN=web web.prod.example.org",
}

// sample is a real certificate with its chain, and the verifiers that the trial expects to reject it.
type sample struct {
	name      string
	chain     [][]byte
	key       crypto.PrivateKey
	root      []byte
	predicted []Breakage
}

// TestRealVerifiers shows certificates that package ca has signed under generated chains to real verifiers, and
// compares their verdicts with the predictions. The shard consumers-other of make slow runs it.
func TestRealVerifiers(t *testing.T) {
	if os.Getenv("SLOW") == "" {
		t.Skip("too slow for CI: SLOW=1 runs it")
	}
	var samples []sample
	for _, chain := range slices.Concat(generatedChains(), furtherChains) {
		samples = append(samples, samplesUnder(t, chain, ca.Config{})...)
	}
	underscore := ca.Config{TrustDomain: spiffeid.RequireTrustDomainFromString("my_prod.example.org")}
	for _, chain := range []string{"| +URI:.example.org", "| -URI:example.com", "| +DNS:example.com"} {
		samples = append(samples, samplesUnder(t, chain, underscore)...)
	}

	folders := writeSamples(t, samples)
	for _, v := range realVerifiers(t) {
		t.Run(v.name, func(t *testing.T) {
			t.Parallel()
			rejected := 0
			for i, err := range v.verify(t, folders) {
				s := samples[i]
				if want := slices.Contains(rejecting(s.predicted), v.name); (err != nil) != want {
					t.Errorf("%s: got the verdict %v, want a rejection: %t (%v)", s.name, err, want, s.predicted)
				}
				if err != nil {
					rejected++
				}
			}
			t.Logf("%s rejected %d of %d certificates", v.name, rejected, len(samples))
		})
	}
}

// samplesUnder returns the certificates of a cluster under a company's chain. Go's verdicts show in what package ca
// does not sign, so they are checked here.
func samplesUnder(t *testing.T, chain string, config ca.Config) (samples []sample) {
	up := newCompany(chain)
	c, err := newCluster(t, config, up)
	if err != nil {
		if verifyByGo(up.certs[0].Raw, up.bareSVID()) == nil {
			t.Errorf("%s: got the error %v, but want the chain to be accepted, as it is by Go", chain, err)
		}
		return nil
	}

	add := func(name string, c *cluster, trial *Trial, cert *tls.Certificate, signing error) {
		name = strings.Join([]string{c.config.TrustDomain.Name(), chain, name}, ": ")
		predicted, err := trial.tryAll(t.Context(), &c.authority, &c.authority)
		refused := slices.ContainsFunc(predicted, func(b Breakage) bool { return len(b.Verifiers) == 0 })
		if err != nil || refused != (signing != nil) {
			t.Errorf("%s: signing gives %v, but the trial predicts %v with the error %v", name, signing, predicted, err)
		}
		if signing == nil {
			hasSubject := len(must(x509.ParseCertificate(cert.Certificate[0])).Subject.Names) > 0
			predicted = slices.DeleteFunc(predicted, func(b Breakage) bool {
				return b.who == withoutSubject && hasSubject
			})
			samples = append(samples, sample{name, cert.Certificate, cert.PrivateKey, up.certs[0].Raw, predicted})
		}
	}
	addSVID := func(name string, c *cluster, names string) {
		cert, err := c.issue(names)
		add(name, c, c.trial(names), cert, err)
	}
	addPort := func(name, host string, cert *tls.Certificate, err error) {
		trial := c.trial("")
		trial.ACMEHost = host
		add(name, c, trial, cert, err)
	}

	for _, names := range sampleNames {
		addSVID("SVID "+names, c, names)
	}
	for _, host := range []string{"ca.prod.example.org", "10.1.2.3"} {
		c := must(newCluster(t, config, up)) // a CA serves only one host
		cert, err := c.HostCertificate(host)
		addPort("ACME port "+host, host, cert, err)
	}
	addPort("member's port", "", must(c.MemberCertificate()), nil)
	addPort("bundle endpoint", "", must(c.EndpointCertificate()), nil)

	addSVID("downstream cluster", must(newCluster(t, config, c)), "")
	config.HashedSubject = true
	addSVID("hashed subject", must(newCluster(t, config, up)), "")
	return samples
}

func (c *cluster) issue(names string) (*tls.Certificate, error) {
	request, key := parseNames(names), newKey()
	request.ID, request.PublicKey = c.id(), key.Public()
	prepared, err := c.PrepareX509(request)
	if err != nil {
		return nil, err
	}
	svid, err := prepared.Issue()
	return &tls.Certificate{Certificate: svid.Chain, PrivateKey: key}, err
}

// bareSVID returns the chain of a certificate with only a SPIFFE ID, which the company signs without package ca.
func (c *company) bareSVID() [][]byte {
	request := &x509.CertificateRequest{PublicKey: newKey().Public()}
	request.URIs = append(request.URIs, spiffeid.RequireFromString("spiffe://"+trustDomain+"/web").URL())
	cert, chain, _, err := c.Sign(context.Background(), request, time.Hour)
	return append([][]byte{must(cert, err)}, chain...)
}

package simulation

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/spiffebundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
)

const (
	spireDomain = "spire.example"
	// spireTerm is how long each key signs. It is longer than the time between two dates, so home misses no key.
	spireTerm = 5 * month
	spireHint = 30 * time.Second
)

// spirePartner stands in for the bundle endpoint of a partner that runs SPIRE, where each server has keys of its own.
// A server publishes four of each kind: the next, the current, the previous and one that has expired.
type spirePartner struct {
	w                  *world
	endpoint           spiffeid.ID
	ip                 string
	published, signing int                         // servers
	roots              map[string]*tls.Certificate // by their name, which is also the ID of a JWT key
}

func (w *world) newSPIREPartner() *spirePartner {
	p := &spirePartner{
		w: w, endpoint: spiffeid.RequireFromString("spiffe://" + spireDomain + "/spire/server"), ip: w.newAddress(),
		published: 1, signing: 1, roots: map[string]*tls.Certificate{},
	}
	server := &http.Server{
		Handler: http.HandlerFunc(func(out http.ResponseWriter, _ *http.Request) {
			w.inside(func() { out.Write(p.bundle()) })
		}),
		TLSConfig: &tls.Config{GetCertificate: func(*tls.ClientHelloInfo) (svid *tls.Certificate, _ error) {
			w.inside(func() { svid = p.newEndpointSVID() })
			return svid, nil
		}},
		ErrorLog: slog.NewLogLogger(slog.DiscardHandler, slog.LevelError),
	}
	go server.ServeTLS(w.net.Listen(p.ip).ListenPort(443), "", "") // until the process ends
	return p
}

func (p *spirePartner) term() int { return int(time.Since(epoch) / spireTerm) }

// root returns the one with which a server signs during a term.
func (p *spirePartner) root(server, term int) *tls.Certificate {
	name := fmt.Sprintf("server-%d-term-%d", server, term)
	if p.roots[name] == nil {
		signs := epoch.Add(time.Duration(term) * spireTerm)
		template := newCATemplate(name, signs.Add(-spireTerm), signs.Add(2*spireTerm))
		template.URIs = []*url.URL{p.endpoint.TrustDomain().ID().URL()}
		p.roots[name] = p.w.sign(template, p.w.newKey(), nil)
	}
	return p.roots[name]
}

func (p *spirePartner) newEndpointSVID() *tls.Certificate {
	template := newTemplate("endpoint", time.Now().Add(-time.Minute), time.Now().Add(time.Hour))
	template.URIs, template.KeyUsage = []*url.URL{p.endpoint.URL()}, x509.KeyUsageDigitalSignature
	return p.w.sign(template, p.w.newKey(), p.root(0, p.term()))
}

func (p *spirePartner) bundle() []byte {
	b := spiffebundle.New(p.endpoint.TrustDomain())
	b.SetRefreshHint(spireHint)
	b.SetSequenceNumber(uint64(p.term() + p.published))
	for server := range p.published {
		for term := max(0, p.term()-2); term <= p.term()+1; term++ {
			root := p.root(server, term).Leaf
			b.AddX509Authority(root)
			p.w.must(b.AddJWTAuthority(root.Subject.CommonName, root.PublicKey))
		}
	}
	raw, err := b.Marshal()
	p.w.must(err)
	return raw
}

func (p *spirePartner) invitation() *adminv1.PutFederationRequest {
	return &adminv1.PutFederationRequest{
		TrustDomain: spireDomain, Url: "https://" + net.JoinHostPort(p.ip, "443"), Profile: identity.ProfileSPIFFE,
		EndpointId: p.endpoint.String(),
		Bundle:     &workloadv1.Bundle{TrustDomain: spireDomain, X509Authorities: p.root(0, p.term()).Certificate},
	}
}

// grow adds servers, which sign once home has had the time to fetch their keys.
func (p *spirePartner) grow(servers int) {
	p.published += servers
	p.w.sleep(spireHint + atOnce)
	p.signing = p.published
}

// checkTrustedBy requires that a workload has the keys with which the servers sign now.
func (p *spirePartner) checkTrustedBy(x *workload) error {
	b := x.bundleOf(&cluster{td: p.endpoint.TrustDomain()})
	for server := range p.signing {
		root := p.root(server, p.term()).Leaf
		isRoot := func(der []byte) bool { return slices.Equal(der, root.Raw) }
		if b == nil || !slices.ContainsFunc(b.X509, isRoot) || b.JWT[root.Subject.CommonName] == nil {
			return fmt.Errorf("%s lacks the keys %s of %s", x.name, root.Subject.CommonName, spireDomain)
		}
	}
	return nil
}

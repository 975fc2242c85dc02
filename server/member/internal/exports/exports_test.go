package exports

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"math/big"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"countersign.io/countersign/ca/federation"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/imports"
	"countersign.io/countersign/server/calls/authn"
)

const endpointPath = "/countersign/bundle-endpoint"

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// certificate returns a root for the ID if there is no parent, and else an SVID.
func certificate(id string, parent *tls.Certificate) *tls.Certificate {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	c := &x509.Certificate{
		SerialNumber: big.NewInt(1), URIs: []*url.URL{must(url.Parse(id))}, BasicConstraintsValid: true,
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		KeyUsage: x509.KeyUsageDigitalSignature,
	}
	if parent == nil {
		c.IsCA, c.KeyUsage, c.Subject.CommonName = true, x509.KeyUsageCertSign, "root"
		parent = &tls.Certificate{Leaf: c, PrivateKey: key}
	}
	der := must(x509.CreateCertificate(rand.Reader, c, parent.Leaf, key.Public(), parent.PrivateKey))
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: must(x509.ParseCertificate(der))}
}

// world is the public port of east.org, which federates with west.org.
type world struct {
	t          *testing.T
	east, west *tls.Certificate // the roots
	f          identity.Federation
	ended      atomic.Bool // east has deleted the federation
}

// newWorld serves other instead of the exports, if it is set.
func newWorld(t *testing.T, other http.Handler) *world {
	w := &world{t: t, east: certificate("spiffe://east.org", nil), west: certificate("spiffe://west.org", nil)}
	log, own := slog.New(slog.DiscardHandler), certificate("spiffe://east.org"+endpointPath, w.east)
	port := must(federation.NewPublic(federation.PublicConfig{
		TCP: must(net.Listen("tcp", "127.0.0.1:0")), Log: log,
		Certificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return own, nil },
	}))
	if other == nil {
		credentials := authn.New(authn.Config{Now: time.Now})
		other = &Handler{
			Federated: w.federated, Await: w.await, Now: time.Now, Log: log,
			Credentials: func() *authn.Checker { return credentials },
		}
	}
	port.Handle(Path, other)
	go port.Run(t.Context())
	w.f = identity.Federation{
		TrustDomain: "east.org", URL: "https://" + port.Addr().String() + federation.EndpointPath,
		Profile: identity.ProfileSPIFFE, EndpointID: "spiffe://east.org" + endpointPath,
		Bundle: &identity.FederatedBundle{X509: w.east.Certificate},
	}
	return w
}

func (w *world) federated(td string) *identity.Bundle {
	if td != "west.org" || w.ended.Load() {
		return nil
	}
	return &identity.Bundle{X509: w.west.Certificate}
}

func (w *world) await(_ context.Context, cluster, partner, _ string) (*imports.Catalog, error) {
	id := "spiffe://east.org/for/" + partner
	switch cluster {
	case "nosuch":
		return nil, identity.ErrNotFound
	case "broken":
		return nil, errors.New("the words of the API server")
	case "liar":
		id = "spiffe://west.org/db"
	case "ending":
		w.ended.Store(true)
	}
	return &imports.Catalog{
		Version: "1", Exports: map[string][]imports.Port{"db.shop": {{Number: 80, IDs: []string{id}}}},
	}, nil
}

func (w *world) member() *tls.Certificate {
	return certificate("spiffe://west.org"+endpointPath, w.west)
}

func (w *world) fetch(as *tls.Certificate, cluster, have string) (*imports.Catalog, error) {
	client := federation.NewClient(federation.ClientConfig{Dial: new(net.Dialer).DialContext})
	return Fetch(w.t.Context(), client, as, w.f, cluster, have)
}

func (w *world) wantFault(as *tls.Certificate, cluster, want string) {
	w.t.Helper()
	c, err := w.fetch(as, cluster, "")
	if _, ok := errors.AsType[*imports.Fault](err); !ok || c != nil || !strings.Contains(err.Error(), want) {
		w.t.Errorf("%s: got %v, %v, want the fault %q", cluster, c, err, want)
	}
}

func TestAPartnerReadsTheExports(t *testing.T) {
	w := newWorld(t, nil)
	c, err := w.fetch(w.member(), "main", "")
	if err != nil || c.Exports["db.shop"][0].IDs[0] != "spiffe://east.org/for/west.org" {
		t.Fatalf("got %v, %v", c, err)
	}
	if c, err := w.fetch(w.member(), "main", c.Version); c != nil || err != nil {
		t.Errorf("without a change: got %v, %v", c, err)
	}
	w.wantFault(w.member(), "nosuch", "trust domain has no Kubernetes cluster nosuch")
	w.wantFault(w.member(), "broken", "status 503")
	w.wantFault(w.member(), "liar", "not a valid workload ID in trust domain east.org")
}

func TestOnlyAPartnersMembersReadTheExports(t *testing.T) {
	w := newWorld(t, nil)
	for _, as := range []*tls.Certificate{
		{},
		certificate("spiffe://west.org/web", w.west),
		certificate("spiffe://west.org"+endpointPath, certificate("spiffe://west.org", nil)),
		certificate("spiffe://north.org"+endpointPath, w.west),
		certificate("spiffe://east.org"+endpointPath, w.east),
	} {
		w.wantFault(as, "main", "does not accept this member's certificate")
	}
	w.wantFault(w.member(), "ending", "does not accept this member's certificate")
}

func TestOtherClientsAreNotAskedForACertificate(t *testing.T) {
	w := newWorld(t, nil)
	conn := must(tls.Dial("tcp", must(url.Parse(w.f.URL)).Host, &tls.Config{
		InsecureSkipVerify: true, NextProtos: []string{"h2"},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			t.Error("the port asks for a certificate")
			return &tls.Certificate{}, nil
		},
	}))
	conn.Close()
}

func TestWhatAnotherServerAnswers(t *testing.T) {
	for want, h := range map[string]http.Handler{
		"does not publish": http.NotFoundHandler(),
		"status 302":       http.RedirectHandler("/elsewhere", http.StatusFound),
		"status 204":       http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(204) }),
		"larger than": http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Write(make([]byte, 2*imports.MaxBytes))
		}),
	} {
		w := newWorld(t, h)
		w.wantFault(w.member(), "main", want)
	}
	w := newWorld(t, nil)
	w.f.Bundle.X509 = w.west.Certificate
	w.wantFault(w.member(), "main", "does not verify")
	w.f.URL += ".json"
	w.wantFault(w.member(), "main", "does not end in /bundle")
}

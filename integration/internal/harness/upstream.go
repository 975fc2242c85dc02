package harness

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/integration/cluster"
)

// WebPKI writes a certificate of 127.0.0.1, its key and the CA above it: ca.pem, web.pem, web.key.
func WebPKI(t *testing.T, dir string) {
	t.Helper()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	write := func(name, kind string, der []byte) {
		must(os.WriteFile(filepath.Join(dir, name), pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o644))
	}
	caKey, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(err)
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(err)
	ca := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "web CA"}, NotBefore: time.Now().Add(-time.Hour),
		NotAfter:              time.Now().Add(time.Hour),
		IsCA:                  true,
		BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
		SubjectKeyId: []byte("web CA"), // Python rejects a leaf without its issuer's key ID
	}
	leaf := &x509.Certificate{
		SerialNumber: big.NewInt(2), Subject: pkix.Name{CommonName: "127.0.0.1"}, NotBefore: ca.NotBefore,
		NotAfter: ca.NotAfter, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, ca, ca, caKey.Public(), caKey)
	must(err)
	write("ca.pem", "CERTIFICATE", der)
	der, err = x509.CreateCertificate(rand.Reader, leaf, ca, key.Public(), caKey)
	must(err)
	write("web.pem", "CERTIFICATE", der)
	der, err = x509.MarshalPKCS8PrivateKey(key)
	must(err)
	write("web.key", "PRIVATE KEY", der)
}

// CompanyPKI is a company's own: a root that signs an intermediate, which is the upstream, in files.
type CompanyPKI struct {
	Nested     int // how many levels of clusters below the next Replace leaves room for
	t          *testing.T
	Dir        string
	Root, Cert *x509.Certificate
	rootKey    *ecdsa.PrivateKey
	Ahead      time.Duration // how far its clock is ahead
	Age        time.Duration // added to the age of new certificates
	Addresses  []*net.IPNet  // the IP ranges that new certificates permit; none: all
}

func NewCompanyPKI(t *testing.T) *CompanyPKI {
	p := &CompanyPKI{t: t, Dir: t.TempDir()}
	p.Replace()
	return p
}

// Replace makes everything anew, and puts the files in place one by one, each whole.
func (p *CompanyPKI) Replace() {
	p.t.Helper()
	p.Root, p.rootKey = p.sign("Root", -1, 25*time.Hour, nil, nil) // it outlasts intermediates that are signed later
	p.Renew(24 * time.Hour)
}

func (p *CompanyPKI) sign(name string, length int, left time.Duration, parent *x509.Certificate,
	by *ecdsa.PrivateKey) (*x509.Certificate, *ecdsa.PrivateKey) {
	p.t.Helper()
	now := time.Now().Add(p.Ahead)
	key, err := ecdsa.GenerateKey(elliptic.P384(), rand.Reader)
	if err != nil {
		p.t.Fatal(err)
	}
	tmpl := &x509.Certificate{
		SerialNumber:          big.NewInt(time.Now().UnixNano()),
		Subject:               pkix.Name{Organization: []string{"A Company"}, CommonName: name + " " + rand.Text()},
		NotBefore:             now.Add(-time.Hour - p.Age),
		NotAfter:              now.Add(left),
		KeyUsage:              x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
		BasicConstraintsValid: true, IsCA: true, MaxPathLen: length, PermittedIPRanges: p.Addresses,
	}
	if parent == nil {
		parent, by = tmpl, key
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, parent, key.Public(), by)
	if err != nil {
		p.t.Fatal(err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		p.t.Fatal(err)
	}
	return cert, key
}

// Renew replaces the intermediate and its key under the same root. The new certificate has the given time left.
func (p *CompanyPKI) Renew(left time.Duration) {
	p.t.Helper()
	cert, key := p.sign("Issuing CA", 2+p.Nested, left, p.Root, p.rootKey)
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		p.t.Fatal(err)
	}
	p.Put("key.pem", pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}))
	p.Put("chain.pem", append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert.Raw}),
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: p.Root.Raw})...))
	p.Cert = cert
}

func (p *CompanyPKI) Put(name string, data []byte) {
	p.t.Helper()
	if err := os.WriteFile(filepath.Join(p.Dir, name+".new"), data, 0o600); err != nil {
		p.t.Fatal(err)
	}
	if err := os.Rename(filepath.Join(p.Dir, name+".new"), filepath.Join(p.Dir, name)); err != nil {
		p.t.Fatal(err)
	}
}

func (p *CompanyPKI) YAML() string {
	return fmt.Sprintf("ca:\n  ttl: 2h\n  upstream:\n    disk:\n      cert_file: %s\n      key_file: %s\n",
		filepath.Join(p.Dir, "chain.pem"), filepath.Join(p.Dir, "key.pem"))
}

func X509Of(t *testing.T, ctx context.Context, a *cluster.Agent) *x509svid.SVID {
	t.Helper()
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	svid, err := workloadapi.FetchX509SVID(ctx, workloadapi.WithAddr(a.Endpoint()))
	if err != nil {
		t.Fatal(err)
	}
	return svid
}

// BundleRoots are the roots that operators are shown.
func (w *World) BundleRoots() []*x509.Certificate {
	w.T.Helper()
	rest := []byte(w.MustAdmin("bundle", "show", "--format", "pem"))
	var out []*x509.Certificate
	for {
		var block *pem.Block
		if block, rest = pem.Decode(rest); block == nil {
			return out
		}
		c, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			w.T.Fatal(err)
		}
		out = append(out, c)
	}
}

type ListedAuthority struct{ ID, Kind, State, Upstream string }

func (w *World) X509Authorities() map[string]ListedAuthority {
	w.T.Helper()
	var res struct{ Authorities []ListedAuthority }
	if err := json.Unmarshal([]byte(w.MustAdmin("authority", "list", "-o", "json")), &res); err != nil {
		w.T.Fatal(err)
	}
	out := map[string]ListedAuthority{}
	for _, a := range res.Authorities {
		if a.Kind == "x509" {
			out[a.State] = a
		}
	}
	return out
}

// Degraded waits until the first member reports that it is degraded, in status and on /ready, which stays 200.
func (w *World) Degraded(why string) {
	w.T.Helper()
	w.Eventually("the member says that it is degraded", func() error {
		var s struct {
			Issuing  bool
			Degraded []string
		}
		if err := json.Unmarshal([]byte(w.MustAdmin("status", "-o", "json")), &s); err != nil {
			return err
		}
		if !s.Issuing {
			w.T.Fatal("it does not issue any longer")
		}
		if len(s.Degraded) == 0 || !strings.Contains(s.Degraded[0], why) {
			return fmt.Errorf("degraded: %q, not for %q", s.Degraded, why)
		}
		return nil
	})
	res, err := http.Get("http://" + w.Members[0].Health + "/ready")
	if err != nil {
		w.T.Fatal(err)
	}
	defer res.Body.Close()
	body, _ := io.ReadAll(res.Body)
	if res.StatusCode != http.StatusOK || !bytes.HasPrefix(body, []byte("ready\ndegraded: ")) {
		w.T.Errorf("/ready: %d %q", res.StatusCode, body)
	}
	if n, _ := w.Metric(w.Members[0].Health, "countersign_degraded"); n < 1 {
		w.T.Errorf("countersign_degraded is %v", n)
	}
}

func VerifyUnder(t *testing.T, svid *x509svid.SVID, roots ...*x509.Certificate) error {
	t.Helper()
	bundle := x509bundle.FromX509Authorities(spiffeid.RequireTrustDomainFromString(TrustDomain), roots)
	_, _, err := x509svid.Verify(svid.Certificates, bundle)
	return err
}

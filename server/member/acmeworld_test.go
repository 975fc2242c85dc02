package member

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"golang.org/x/crypto/acme"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/acmetest"
	"countersign.io/countersign/store"
)

const acmeBase = "https://ca.test:9443/acme/"

// acmeWorld has members in this process behind a balancer that sends each request to the next one, and the targets of
// challenges. Its client is golang.org/x/crypto/acme.
type acmeWorld struct {
	t       *testing.T
	dir     string
	members []*testMember
	more    []string // each member's settings
	admin   adminv1.ACMEClient
	dns     *acmetest.DNS
	roots   *x509.CertPool // as at the start
	http    *http.Client

	turn    atomic.Int32
	only    atomic.Pointer[[]int] // the members that the balancer uses
	targets sync.Map              // by host: the http.HandlerFunc of http-01, and with "alpn " the *tls.Certificate
}

// newACMEWorld appends the lines in settings to each member's file, which ends within the block acme_server.
func newACMEWorld(t *testing.T, members int, settings ...string) *acmeWorld {
	w := &acmeWorld{t: t, dir: shortDir(t), dns: acmetest.NewDNS(t), roots: x509.NewCertPool()}
	target := http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		if h, ok := w.targets.Load(r.Host); ok {
			h.(http.HandlerFunc)(rw, r)
		} else {
			http.NotFound(rw, r)
		}
	})
	plain, secure := httptest.NewServer(target), httptest.NewUnstartedServer(target)
	secure.TLS = &tls.Config{GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if c, ok := w.targets.Load("alpn " + hello.ServerName); ok {
			all := []tls.Certificate{c.(tls.Certificate)}
			return &tls.Config{Certificates: all, NextProtos: []string{acme.ALPNProto}}, nil
		}
		return nil, nil
	}}
	secure.StartTLS()
	t.Cleanup(func() { plain.Close(); secure.Close() })
	port := func(s *httptest.Server) int { return s.Listener.Addr().(*net.TCPAddr).Port }
	var all []int
	var addresses []string // a dial can outlast its request, so it must not read w.members
	for i := range members {
		addresses = append(addresses, freeAddress(t))
		more := fmt.Sprintf("acme_server:\n  listen: %s\n  url: https://ca.test:9443\n  resolver: %s\n"+
			"  http_port: %d\n  tls_port: %d\n  redirect_hosts: [allowed.test]\n%s\n",
			addresses[i], w.dns.Address, port(plain), port(secure), strings.Join(settings, "\n"))
		if i > 0 {
			token, err := w.members[0].adminClient(t).CreateToken(t.Context(),
				&adminv1.CreateTokenRequest{Purpose: identity.JoinServer})
			w.must(err)
			file := filepath.Join(w.dir, fmt.Sprint("token", i))
			w.must(os.WriteFile(file, []byte(token.Token), 0o600))
			more += "join_token_file: " + file + "\n"
		}
		w.members, w.more, all = append(w.members, nil), append(w.more, more), append(all, i)
		w.start(i)
	}
	t.Cleanup(func() {
		for i := range w.members {
			w.stop(i)
		}
	})
	first := w.members[0]
	until(t, "every member votes, at the newest level", func() bool {
		votes := 0
		for _, m := range first.node.Members() {
			if m.Voter {
				votes++
			}
		}
		return votes == members && first.store.Level() == store.Level
	})
	w.admin = adminv1.NewACMEClient(first.adminConn(t))
	w.roots = w.currentRoots()
	w.use(all...)
	w.http = &http.Client{Transport: &http.Transport{
		DisableKeepAlives: true, TLSClientConfig: &tls.Config{RootCAs: w.roots},
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			only := *w.only.Load()
			address := addresses[only[int(w.turn.Add(1))%len(only)]]
			return new(net.Dialer).DialContext(ctx, "tcp", address)
		},
	}}
	return w
}

func (w *acmeWorld) must(err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

func (w *acmeWorld) start(i int) {
	w.members[i] = startHere(w.t, w.dir, fmt.Sprint("ca-", i), w.more[i], func(*member) {})
}

func (w *acmeWorld) stop(i int) {
	if m := w.members[i]; m != nil {
		m.stop()
		<-m.done
		w.members[i] = nil
	}
}

func (w *acmeWorld) use(members ...int) { w.only.Store(&members) }

func (w *acmeWorld) currentRoots() *x509.CertPool {
	pool := x509.NewCertPool()
	for _, der := range w.members[0].store.Bundle().X509 {
		c, err := x509.ParseCertificate(der)
		w.must(err)
		pool.AddCert(c)
	}
	return pool
}

func newKey(t *testing.T) *ecdsa.PrivateKey {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return key
}

// create makes the account NAME for the ID /NAME and the names *.NAME.test.
func (w *acmeWorld) create(name string, challenges ...string) *adminv1.ACMEBinding {
	w.t.Helper()
	b, err := w.admin.CreateACMEAccount(w.t.Context(), &adminv1.CreateACMEAccountRequest{Account: &adminv1.ACMEAccount{
		Name: name, SpiffeId: "spiffe://leak.test/" + name, DnsNames: []string{"*." + name + ".test"},
		Challenges: challenges,
	}})
	w.must(err)
	return b
}

type acmeClient struct {
	*acme.Client
	w *acmeWorld
}

func (w *acmeWorld) client() acmeClient {
	return acmeClient{&acme.Client{
		Key: newKey(w.t), HTTPClient: w.http, DirectoryURL: acmeBase + "directory",
		// Like other clients, it repeats a request after badNonce, and after a 503.
		RetryBackoff: func(n int, _ *http.Request, res *http.Response) time.Duration {
			if n < 100 && (res.StatusCode == http.StatusBadRequest || res.StatusCode == http.StatusServiceUnavailable) {
				return 10 * time.Millisecond
			}
			return -1
		},
	}, w}
}

func (c acmeClient) register(b *adminv1.ACMEBinding) error {
	key, _ := base64.RawURLEncoding.DecodeString(b.HmacKey)
	_, err := c.Register(c.w.t.Context(),
		&acme.Account{ExternalAccountBinding: &acme.ExternalAccountBinding{KID: b.KeyId, Key: key}}, acme.AcceptTOS)
	return err
}

func (w *acmeWorld) join(b *adminv1.ACMEBinding) acmeClient {
	w.t.Helper()
	c := w.client()
	w.must(c.register(b))
	return c
}

func (c acmeClient) order(names ...string) *acme.Order {
	c.w.t.Helper()
	o, err := c.AuthorizeOrder(c.w.t.Context(), acme.DomainIDs(names...))
	c.w.must(err)
	return o
}

// challenge returns the challenge of a type of an authorization.
func (c acmeClient) challenge(url, kind string) (*acme.Authorization, *acme.Challenge) {
	c.w.t.Helper()
	z, err := c.GetAuthorization(c.w.t.Context(), url)
	c.w.must(err)
	for _, ch := range z.Challenges {
		if ch.Type == kind {
			return z, ch
		}
	}
	c.w.t.Fatalf("%s is not offered: %+v", kind, z)
	return nil, nil
}

// prove answers every authorization of an order.
func (c acmeClient) prove(o *acme.Order, kind string) {
	c.w.t.Helper()
	for _, url := range o.AuthzURLs {
		z, ch := c.challenge(url, kind)
		switch name := z.Identifier.Value; kind {
		case identity.ChallengeHTTP:
			c.w.targets.Store(name, c.answers(ch))
		case identity.ChallengeDNS:
			record, _ := c.DNS01ChallengeRecord(ch.Token)
			c.w.dns.AddTXT("_acme-challenge."+name, record)
		case identity.ChallengeALPN:
			cert, err := c.TLSALPN01ChallengeCert(ch.Token, name)
			c.w.must(err)
			c.w.targets.Store("alpn "+name, cert)
		}
		if ch, err := c.Accept(c.w.t.Context(), ch); err != nil || ch.Status != acme.StatusValid {
			c.w.t.Fatalf("%+v, %v", ch, err)
		}
	}
}

func (c acmeClient) answers(ch *acme.Challenge) http.HandlerFunc {
	text, _ := c.HTTP01ChallengeResponse(ch.Token)
	return func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, text) }
}

func (w *acmeWorld) csr(template *x509.CertificateRequest, key crypto.Signer) []byte {
	der, err := x509.CreateCertificateRequest(rand.Reader, template, key)
	w.must(err)
	return der
}

func (c acmeClient) finalize(o *acme.Order) ([][]byte, error) {
	var names []string
	for _, id := range o.Identifiers {
		names = append(names, id.Value)
	}
	chain, _, err := c.CreateOrderCert(c.w.t.Context(), o.FinalizeURL,
		c.w.csr(&x509.CertificateRequest{DNSNames: names}, newKey(c.w.t)), true)
	return chain, err
}

// obtain gets a certificate for an account that needs no challenge.
func (c acmeClient) obtain(names ...string) *x509.Certificate {
	c.w.t.Helper()
	chain, err := c.finalize(c.order(names...))
	c.w.must(err)
	leaf, err := x509.ParseCertificate(chain[0])
	c.w.must(err)
	return leaf
}

// signed returns a request that is made by hand, with a fresh nonce.
func (c acmeClient) signed(url string, payload any) []byte {
	res, err := c.w.http.Head(acmeBase + "new-nonce")
	c.w.must(err)
	res.Body.Close()
	opts := (&jose.SignerOptions{EmbedJWK: c.KID == ""}).WithHeader("url", url).
		WithHeader("nonce", res.Header.Get("Replay-Nonce"))
	signer, err := jose.NewSigner(
		jose.SigningKey{Algorithm: jose.ES256, Key: jose.JSONWebKey{Key: c.Key, KeyID: string(c.KID)}}, opts)
	c.w.must(err)
	body, err := json.Marshal(payload)
	c.w.must(err)
	jws, err := signer.Sign(body)
	c.w.must(err)
	return []byte(jws.FullSerialize())
}

// post returns the body of a success, or the problem document as an *acme.Error.
func (w *acmeWorld) post(url string, body []byte) ([]byte, error) {
	res, err := w.http.Post(url, "application/jose+json", bytes.NewReader(body))
	w.must(err)
	defer res.Body.Close()
	if body, err = io.ReadAll(res.Body); err != nil || res.StatusCode < 400 {
		return body, err
	}
	var p struct{ Type, Detail string }
	w.must(json.Unmarshal(body, &p))
	return nil, &acme.Error{StatusCode: res.StatusCode, ProblemType: p.Type, Detail: p.Detail, Header: res.Header}
}

// wantProblem checks for a problem document with a fresh nonce. A failed challenge has status 0.
func wantProblem(t *testing.T, err error, status int, kind, says string) {
	t.Helper()
	e, ok := errors.AsType[*acme.Error](err)
	if !ok || e.ProblemType != "urn:ietf:params:acme:error:"+kind || !strings.Contains(e.Detail, says) {
		t.Errorf("got %v, want %s with %q", err, kind, says)
	} else if status != 0 && (e.StatusCode != status || e.Header.Get("Replay-Nonce") == "" ||
		e.Header.Get("Content-Type") != "application/problem+json") {
		t.Errorf("%v has the headers %v, want status %d", err, e.Header, status)
	}
}

// window returns a certificate's renewal information.
func (w *acmeWorld) window(c *x509.Certificate, userAgent string) (start, end time.Time) {
	w.t.Helper()
	id := base64.RawURLEncoding.EncodeToString(c.AuthorityKeyId) + "." +
		base64.RawURLEncoding.EncodeToString(c.SerialNumber.Bytes())
	req, _ := http.NewRequest(http.MethodGet, acmeBase+"renewal-info/"+id, nil)
	req.Header.Set("User-Agent", userAgent)
	res, err := w.http.Do(req)
	w.must(err)
	defer res.Body.Close()
	var info struct {
		SuggestedWindow struct{ Start, End time.Time }
	}
	if err := json.NewDecoder(res.Body).Decode(&info); err != nil || res.Header.Get("Retry-After") == "" {
		w.t.Fatal(res.Status, res.Header, err)
	}
	return info.SuggestedWindow.Start, info.SuggestedWindow.End
}

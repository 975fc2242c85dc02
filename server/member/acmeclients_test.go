package member

import (
	"context"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"net"
	"net/http"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/crypto/acme"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
)

// createWith is create, with other rules.
func (w *acmeWorld) createWith(name string, rules *adminv1.ACMEAccount) *adminv1.ACMEBinding {
	w.t.Helper()
	rules.Name, rules.SpiffeId = name, "spiffe://leak.test/"+name
	if len(rules.DnsNames)+len(rules.IpAddresses) == 0 {
		rules.DnsNames, rules.Challenges = []string{"*." + name + ".test"}, []string{identity.ChallengeNone}
	}
	b, err := w.admin.CreateACMEAccount(w.t.Context(), &adminv1.CreateACMEAccountRequest{Account: rules})
	w.must(err)
	return b
}

func (c acmeClient) id() string {
	_, id, _ := strings.Cut(path.Base(string(c.KID)), "_")
	return id
}

func TestACMEClientsComeAndGo(t *testing.T) {
	w, ctx := newACMEWorld(t, 1), t.Context()
	m := w.members[0]
	standing := m.checkStanding
	rekey := func() (*adminv1.ACMEBinding, error) {
		return w.admin.RekeyACMEAccount(ctx, &adminv1.RekeyACMEAccountRequest{Name: "shop", KeepClients: true})
	}
	successor := func() acmeClient {
		t.Helper()
		b, err := rekey()
		w.must(err)
		return w.join(b)
	}
	b := w.createWith("shop", &adminv1.ACMEAccount{MaxClients: 2, Ttl: durationpb.New(identity.MaxACMETTL)})
	stays, goes := w.join(b), w.join(b)
	kept, ended, open := stays.obtain("a.shop.test"), goes.obtain("b.shop.test"), goes.order("b.shop.test")
	start, end := w.window(kept, "CertbotACMEClient/5.9.0")
	if kept.NotAfter.Sub(kept.NotBefore) < identity.MaxACMETTL || start.Sub(kept.NotBefore) < 72*time.Hour ||
		kept.NotAfter.Sub(end) < 48*time.Hour {
		t.Errorf("the certificate expires at %v, and its window is from %v to %v", kept.NotAfter, start, end)
	}

	// A removed client loses its certificates' access at once, also if its key joins again.
	w.must(standing(ended))
	_, err := w.admin.RemoveACMEClient(ctx, &adminv1.RemoveACMEClientRequest{Name: "shop", Client: goes.id()})
	w.must(err)
	_, err = goes.finalize(open)
	wantProblem(t, err, 400, "accountDoesNotExist", "")
	wantProblem(t, w.client().register(b), 403, "unauthorized", "used up")
	b, err = rekey()
	w.must(err)
	w.must(goes.register(b))
	if err := standing(ended); !errors.Is(err, identity.ErrDenied) {
		t.Errorf("the removed client's certificate gives access: %v", err)
	}

	// A deactivated client frees its place, and keeps its certificate (RFC 8555, section 7.3.6).
	leaf := goes.obtain("b.shop.test")
	w.must(goes.DeactivateReg(ctx))
	silent := successor()
	w.must(errors.Join(standing(leaf), standing(kept)))

	// A silent client keeps its place if it renews first.
	for _, c := range []acmeClient{stays, silent} {
		w.must(m.store.Writer(m.node).SeeACMEClient(ctx, "shop", c.id(), time.Now().AddDate(0, 0, -31)))
	}
	until(t, "the renewal is recorded", func() bool {
		stays.obtain("a.shop.test")
		a, err := w.admin.GetACMEAccount(ctx, &adminv1.GetACMEAccountRequest{Name: "shop"})
		return err == nil && a.ClientCount == 2 && !a.Clients[0].Silent && a.Clients[2].Silent
	})
	successor()
	_, err = silent.AuthorizeOrder(ctx, acme.DomainIDs("b.shop.test"))
	wantProblem(t, err, 400, "accountDoesNotExist", "")
	if _, err := rekey(); err == nil {
		t.Error("a full account has a new key")
	}
	before, _ := m.store.ACMEAccount("shop")
	stays.obtain("a.shop.test")
	if after, _ := m.store.ACMEAccount("shop"); after.Revision != before.Revision {
		t.Error("a renewal has written the account")
	}
}

func TestACMECheckAfterARestart(t *testing.T) {
	w, ctx := newACMEWorld(t, 1), t.Context()
	short := func(name string) (acmeClient, *adminv1.ACMEAccount) {
		b := w.createWith(name, &adminv1.ACMEAccount{Ttl: durationpb.New(identity.MinTTL)})
		c := w.join(b)
		c.obtain("a." + name + ".test")
		return c, b.Account
	}
	retired, _ := short("retired")
	w.must(retired.DeactivateReg(ctx))
	renews, rules := short("renews")
	rules.Ttl, rules.Revision = nil, 0
	_, err := w.admin.UpdateACMEAccount(ctx, rules)
	w.must(err)
	renews.obtain("a.renews.test")
	short("stopped")

	for range 2 {
		w.stop(0)
		w.start(0)
		var x checks.Report
		until(t, "check reports the certificate", func() bool {
			x = checks.Report{}
			w.members[0].server.ACME().Examine(ctx, &x)
			return strings.Contains(fmt.Sprint(x.Findings), "a.stopped.test expire")
		})
		if text := fmt.Sprint(x.Findings); len(x.Findings) != 1 || strings.Contains(text, "may have renewed") {
			t.Errorf("want one sure finding, got %s", text)
		}
	}
}

func TestACMENames(t *testing.T) {
	w, ctx := newACMEWorld(t, 1), t.Context()
	deep := w.join(w.createWith("deep", &adminv1.ACMEAccount{
		DnsNames: []string{"**.deep.test"}, Challenges: []string{"none"}, IpAddresses: []string{"FD00:0::7"},
		CommonName: "app_deep",
	}))
	if leaf := deep.obtain("*.b.deep.test", "a.b.c.deep.test"); len(leaf.DNSNames) != 2 ||
		leaf.Subject.String() != "CN=app_deep" || len(leaf.IPAddresses) > 0 {
		t.Errorf("the certificate of %v is for %v and %v", leaf.Subject, leaf.DNSNames, leaf.IPAddresses)
	}
	for _, id := range slices.Concat(acme.DomainIDs("deep.test", "adeep.test", "**.deep.test", "fd00::7", "10.0.0.1"),
		acme.IPIDs("fd00::8", "::ffff:127.0.0.1")) {
		if _, err := deep.AuthorizeOrder(ctx, []acme.AuthzID{id}); err == nil {
			t.Errorf("%v can be ordered", id)
		}
	}
	finalize := func(c acmeClient, o *acme.Order, subject string, addresses ...net.IP) (*x509.Certificate, error) {
		asked := &x509.CertificateRequest{Subject: pkix.Name{CommonName: subject}, IPAddresses: addresses}
		chain, _, err := c.CreateOrderCert(ctx, o.FinalizeURL, w.csr(asked, newKey(t)), true)
		if err != nil {
			return nil, err
		}
		return x509.ParseCertificate(chain[0])
	}
	o, err := deep.AuthorizeOrder(ctx, acme.IPIDs("fd00::7"))
	w.must(err)
	_, err = finalize(deep, o, "postgres", net.ParseIP("fd00::7"))
	wantProblem(t, err, 400, "badCSR", "")
	_, err = finalize(deep, o, "", net.ParseIP("fd00::8"))
	wantProblem(t, err, 400, "badCSR", "")
	leaf, err := finalize(deep, o, "app_deep", net.ParseIP("fd00::7"))
	w.must(err)
	w.must(leaf.VerifyHostname("fd00::7"))

	// RFC 8738: an address is proved by http-01 or tls-alpn-01, and never by dns-01.
	host := w.join(w.createWith("host", &adminv1.ACMEAccount{IpAddresses: []string{"127.0.0.1"}}))
	for _, kind := range []string{identity.ChallengeHTTP, identity.ChallengeALPN} {
		o, err := host.AuthorizeOrder(ctx, acme.IPIDs("127.0.0.1"))
		w.must(err)
		z, ch := host.challenge(o.AuthzURLs[0], kind)
		if z.Identifier.Type != "ip" || len(z.Challenges) != 2 {
			t.Errorf("the authorization is %+v", z)
		}
		cert, err := host.TLSALPN01ChallengeCert(ch.Token, "127.0.0.1")
		w.must(err)
		w.targets.Store("alpn 1.0.0.127.in-addr.arpa", cert)
		w.targets.Store("127.0.0.1", host.answers(ch))
		if ch, err = host.Accept(ctx, ch); err != nil || ch.Status != acme.StatusValid {
			t.Fatalf("%s: %+v, %v", kind, ch, err)
		}
		leaf, err := finalize(host, o, "127.0.0.1")
		w.must(err)
		if leaf.VerifyHostname("127.0.0.1") != nil || leaf.Subject.CommonName != "" {
			t.Errorf("%s: the certificate of %v is for %v", kind, leaf.Subject, leaf.IPAddresses)
		}
	}

	for i, rules := range []*adminv1.ACMEAccount{{DnsNames: []string{"**.test"}}, {CommonName: "CA.test"}} {
		b := w.createWith(fmt.Sprint("poses", i), rules)
		if !strings.Contains(fmt.Sprint(b.Warnings), "impersonate") {
			t.Errorf("%v has the warnings %q", rules, b.Warnings)
		}
	}
}

// userAgent is a transport that names a client.
type userAgent struct {
	http.RoundTripper
	name string
}

func (u userAgent) RoundTrip(r *http.Request) (*http.Response, error) {
	r = r.Clone(r.Context())
	r.Header.Set("User-Agent", u.name)
	return u.RoundTripper.RoundTrip(r)
}

// certbot, lego and Traefik renew by ordering the certificate's common name and its names.
func TestACMECommonNameInAnOrder(t *testing.T) {
	w, ctx := newACMEWorld(t, 1), t.Context()
	for i, row := range []struct {
		commonName string
		id         acme.AuthzID
	}{
		{"app_shop", acme.AuthzID{Type: "dns", Value: "app_shop"}},
		{"App@Shop:1", acme.AuthzID{Type: "dns", Value: "app@shop:1"}},
		{"db.other.test", acme.AuthzID{Type: "dns", Value: "db.other.test"}},
		{"192.0.2.7", acme.AuthzID{Type: "ip", Value: "192.0.2.7"}},
	} {
		b := w.createWith(fmt.Sprint("shop", i),
			&adminv1.ACMEAccount{DnsNames: []string{"*.shop.test"}, CommonName: row.commonName})
		c, ids := w.join(b), append([]acme.AuthzID{row.id}, acme.DomainIDs("a.shop.test")...)
		o, err := c.AuthorizeOrder(ctx, ids)
		w.must(err)
		if len(b.Warnings) > 0 || !slices.Equal(o.Identifiers, ids) || len(o.AuthzURLs) != 1 {
			t.Fatalf("%s: the order is %+v, with the warnings %q", row.commonName, o, b.Warnings)
		}
		_, err = c.finalize(o)
		wantProblem(t, err, 403, "orderNotReady", "pending")
		c.prove(o, identity.ChallengeHTTP)
		asked := &x509.CertificateRequest{DNSNames: []string{"a.shop.test"}}
		if asked.Subject.CommonName = row.commonName; row.id.Type == "dns" {
			asked.DNSNames = append(asked.DNSNames, row.id.Value)
		}
		chain, _, err := c.CreateOrderCert(ctx, o.FinalizeURL, w.csr(asked, newKey(t)), true)
		w.must(err)
		leaf, err := x509.ParseCertificate(chain[0])
		w.must(err)
		if leaf.Subject.CommonName != row.commonName || !slices.Equal(leaf.DNSNames, []string{"a.shop.test"}) ||
			len(leaf.IPAddresses) > 0 {
			t.Errorf("the certificate of %v is for %v and %v", leaf.Subject, leaf.DNSNames, leaf.IPAddresses)
		}
		_, err = c.AuthorizeOrder(ctx, ids[:1])
		wantProblem(t, err, 400, "rejectedIdentifier", "the common name of ACME account")
		_, err = c.AuthorizeOrder(ctx, acme.DomainIDs("postgres", "a.shop.test"))
		wantProblem(t, err, 400, "rejectedIdentifier", "may not order")

		b.Account.Revision, b.Account.CommonName = 0, "another"
		a, err := w.admin.UpdateACMEAccount(ctx, b.Account)
		w.must(err)
		if !strings.Contains(fmt.Sprint(a.Warnings), "previous common name "+row.commonName) {
			t.Errorf("a change of the common name has the warnings %q", a.Warnings)
		}
	}

	// A common name that is one of the account's names becomes a SAN, so it must be proved.
	b := w.createWith("named", &adminv1.ACMEAccount{DnsNames: []string{"*.named.test"}, CommonName: "DB.named.test"})
	c := w.join(b)
	if o := c.order("db.named.test", "a.named.test"); len(o.AuthzURLs) != 2 {
		t.Errorf("the order is %+v", o)
	}
	b.Account.Revision, b.Account.Challenges = 0, []string{identity.ChallengeNone}
	a, err := w.admin.UpdateACMEAccount(ctx, b.Account)
	if err != nil || len(a.Warnings) > 0 {
		t.Fatal(a, err)
	}
	c.HTTPClient = &http.Client{Transport: userAgent{w.http.Transport, "Caddy/2.11.2 CertMagic acmez (linux; amd64)"}}
	for name, want := range map[string]string{"db.named.test": "DB.named.test", "a.named.test": ""} {
		if got := c.obtain(name).Subject.CommonName; got != want {
			t.Errorf("Caddy's certificate for %s has the common name %q, want %q", name, got, want)
		}
	}
}

// Traefik has all its names validated at once, each on its own connection, and repeats no request that fails.
func TestACMEHundredNamesAtOnce(t *testing.T) {
	const names = 100
	w := newACMEWorld(t, 1)
	c := w.join(w.create("shop", identity.ChallengeHTTP))
	all, release := context.WithCancel(t.Context())
	defer release()
	var arrived atomic.Int32
	requests := map[string][]byte{}
	var orders []*acme.Order
	w.http.Transport.(*http.Transport).DisableKeepAlives = false
	defer w.http.CloseIdleConnections()
	for i := range names {
		name := fmt.Sprintf("h%d.shop.test", i)
		orders = append(orders, c.order(name))
		_, ch := c.challenge(orders[i].AuthzURLs[0], identity.ChallengeHTTP)
		requests[ch.URI] = c.signed(ch.URI, struct{}{})
		w.targets.Store(name, http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
			if arrived.Add(1) == names {
				release()
			}
			<-all.Done()
			c.answers(ch)(rw, r)
		}))
	}
	var wg sync.WaitGroup
	for url, body := range requests {
		wg.Go(func() {
			res, err := w.http.Post(url, "application/jose+json", strings.NewReader(string(body)))
			if err != nil || res.Body.Close() != nil || res.StatusCode != http.StatusOK {
				t.Errorf("%v, %v", res, err)
				release()
			}
		})
	}
	wg.Wait()
	for _, o := range orders {
		_, err := c.finalize(o)
		w.must(err)
	}
}

package member

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"golang.org/x/crypto/acme"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/member/internal/leaktest"
)

func orderOf(name string) map[string]any {
	return map[string]any{"identifiers": []map[string]string{{"type": "dns", "value": name}}}
}

// Every request goes to another member than the one before.
func TestACMEBehindABalancer(t *testing.T) {
	w, ctx := newACMEWorld(t, 3), t.Context()
	b := w.create("shop")
	c, first := w.join(b), w.members[0]
	res, err := w.http.Get(strings.TrimSuffix(acmeBase, "acme/") + "roots.pem")
	w.must(err)
	bundle, err := x509bundle.Read(first.td, res.Body)
	res.Body.Close()
	w.must(err)

	for kind, names := range map[string][]string{
		identity.ChallengeHTTP: {"a.shop.test", "b.shop.test"}, identity.ChallengeDNS: {"*.shop.test"},
		identity.ChallengeALPN: {"c.shop.test"},
	} {
		o := c.order(names...)
		c.prove(o, kind)
		chain, err := c.finalize(o)
		w.must(err)
		id, chains, err := x509svid.ParseAndVerify(chain, bundle)
		w.must(err)
		leaf := chains[0][0]
		if id.String() != "spiffe://leak.test/shop" || !slices.Equal(leaf.DNSNames, names) ||
			leaf.NotAfter.Sub(leaf.NotBefore) < 23*time.Hour {
			t.Errorf("%s: %s for %v until %v", kind, id, leaf.DNSNames, leaf.NotAfter)
		}
	}
	shown, err := w.admin.GetACMEAccount(ctx, &adminv1.GetACMEAccountRequest{Name: "shop"})
	if err != nil || shown.CertificateCount != 3 || shown.ClientCount != 1 || shown.KeyUsable {
		t.Errorf("%v, %v", shown, err)
	}

	// A request that one member has served is refused by all.
	var request []byte
	until(t, "a request is served", func() bool { // a member that is slow to redeem its nonce causes badNonce
		request = c.signed(acmeBase+"new-order", orderOf("a.shop.test"))
		_, err = w.post(acmeBase+"new-order", request)
		return err == nil
	})
	for range w.members {
		_, err = w.post(acmeBase+"new-order", request)
		wantProblem(t, err, 400, "badNonce", "")
	}

	// A lost member costs its orders, and no other member's.
	w.use(2)
	lost := c.order("lost.shop.test")
	w.use(1)
	kept := c.order("kept.shop.test")
	w.stop(2)
	w.use(0, 1)
	_, err = c.GetOrder(ctx, lost.URI)
	wantProblem(t, err, 404, "unauthorized", "Place a new order")
	c.prove(kept, identity.ChallengeHTTP)
	_, err = c.finalize(kept)
	w.must(err)
	w.start(2)
	_, err = c.GetOrder(ctx, lost.URI)
	wantProblem(t, err, 404, "unauthorized", "was restarted")

	// Without a quorum nothing can be written, and the client still renews.
	w.stop(1)
	w.stop(2)
	w.use(0)
	c = acmeClient{&acme.Client{Key: c.Key, HTTPClient: w.http, DirectoryURL: c.DirectoryURL}, w} // it has only its key
	o := c.order("a.shop.test")
	c.prove(o, identity.ChallengeHTTP)
	_, err = c.finalize(o)
	w.must(err)
}

func TestACMERefusesBadInput(t *testing.T) {
	w, ctx := newACMEWorld(t, 1), t.Context()
	m := w.members[0]
	used, unused := w.create("shop"), w.create("unused")
	shop, free, flood := w.join(used), w.join(w.create("free", "none")), w.join(w.create("flood", "http-01"))
	accounts := m.store.ACMEAccounts()

	t.Run("bindings", func(t *testing.T) {
		_, err := w.client().Register(ctx, &acme.Account{}, acme.AcceptTOS)
		wantProblem(t, err, 400, "externalAccountRequired", "")
		wantProblem(t, w.client().register(used), 403, "unauthorized", "used up")
		// A client that has lost the answer, or only kept its key, asks again with the used binding.
		again := w.client()
		again.Key = shop.Key
		if err := again.register(used); !errors.Is(err, acme.ErrAccountAlreadyExists) || again.KID != shop.KID {
			t.Errorf("a second registration gives %q, %v", again.KID, err)
		}
		wrong := &adminv1.ACMEBinding{KeyId: unused.KeyId, HmacKey: used.HmacKey}
		wantProblem(t, w.client().register(wrong), 401, "unauthorized", "not signed with the correct HMAC key")

		// A binding that was made for one key is replayed with another.
		key, _ := base64.RawURLEncoding.DecodeString(unused.HmacKey)
		signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.HS256, Key: key},
			new(jose.SignerOptions).WithHeader("kid", unused.KeyId).WithHeader("url", acmeBase+"new-account"))
		w.must(err)
		jwk, _ := json.Marshal(jose.JSONWebKey{Key: newKey(t).Public()})
		binding, err := signer.Sign(jwk)
		w.must(err)
		for text, want := range map[string]struct {
			status int
			kind   string
		}{binding.FullSerialize(): {401, "unauthorized"}, `{"protected":"!"}`: {400, "malformed"}} {
			_, err = w.post(acmeBase+"new-account", w.client().signed(acmeBase+"new-account",
				map[string]any{"externalAccountBinding": json.RawMessage(text)}))
			wantProblem(t, err, want.status, want.kind, "")
		}
	})

	t.Run("requests", func(t *testing.T) {
		const url = acmeBase + "new-order"
		forger := w.client()
		forger.KID = shop.KID
		stranger := w.client()
		stranger.KID = acmeBase + "account/shop_x"
		unsigned := `{"protected":"` + base64.RawURLEncoding.EncodeToString([]byte(`{"alg":"none"}`)) +
			`","payload":"","signature":""}`
		for _, row := range []struct {
			url, body  string
			status     int
			kind, says string
		}{
			{url, string(forger.signed(url, orderOf("a.shop.test"))), 400, "malformed", "verifying jws"},
			{url, string(stranger.signed(url, orderOf("a.shop.test"))), 400, "accountDoesNotExist", ""},
			{url, string(shop.signed(acmeBase+"other", orderOf("a.shop.test"))), 401, "unauthorized", "does not match"},
			{url, string(shop.signed(url, []int{1})), 400, "malformed", ""},
			{url, unsigned, 400, "badSignatureAlgorithm", ""},
			{url, "junk", 400, "malformed", ""},
			{url, strings.Repeat("x", 33<<10), 413, "malformed", "longer than"},
			{acmeBase + "nothing", "", 404, "malformed", "resource not found"},
			{acmeBase + "key-change", string(shop.signed(acmeBase+"key-change", 1)), 400, "malformed", "inner JWS"},
		} {
			_, err := w.post(row.url, []byte(row.body))
			wantProblem(t, err, row.status, row.kind, row.says)
		}
	})

	t.Run("names", func(t *testing.T) {
		for _, name := range []string{"a.free.test", "shop.test", "a.b.shop.test", "a.shop.test.", "*.test"} {
			_, err := shop.AuthorizeOrder(ctx, acme.DomainIDs("a.shop.test", name))
			wantProblem(t, err, 400, "rejectedIdentifier", "may not order")
		}
		_, err := shop.AuthorizeOrder(ctx, acme.IPIDs("127.0.0.1"))
		wantProblem(t, err, 400, "rejectedIdentifier", "may not order the address")
		_, err = shop.AuthorizeOrder(ctx, acme.DomainIDs(slices.Repeat([]string{"a.shop.test"}, 33)...))
		wantProblem(t, err, 400, "rejectedIdentifier", "at most 32")
		_, err = flood.AuthorizeOrder(ctx, acme.DomainIDs("*.flood.test"))
		wantProblem(t, err, 400, "rejectedIdentifier", "needs the challenge dns-01")
		_, err = shop.AuthorizeOrder(ctx, acme.DomainIDs("a.shop.test"), acme.WithOrderNotAfter(time.Now()))
		wantProblem(t, err, 400, "malformed", "notAfter")
		if n := m.acmePort.Stats().Orders; n != 0 {
			t.Errorf("refused requests have left %d orders", n)
		}
	})

	t.Run("another account's order", func(t *testing.T) {
		o := shop.order("a.shop.test")
		_, ch := shop.challenge(o.AuthzURLs[0], identity.ChallengeHTTP)
		_, err1 := free.GetOrder(ctx, o.URI)
		_, err2 := free.GetAuthorization(ctx, o.AuthzURLs[0])
		_, err3 := free.Accept(ctx, ch)
		_, err4 := free.finalize(o)
		_, err5 := free.FetchCert(ctx, strings.Replace(o.URI, "/order/", "/certificate/", 1), true)
		for _, err := range []error{err1, err2, err3, err4, err5} {
			wantProblem(t, err, 403, "unauthorized", "belongs to another account")
		}
		// Looking at a challenge does not use up its one attempt.
		if ch, err := shop.GetChallenge(ctx, ch.URI); err != nil || ch.Status != acme.StatusPending {
			t.Errorf("%+v, %v", ch, err)
		}
		_, err := shop.finalize(o)
		wantProblem(t, err, 403, "orderNotReady", "pending")
	})

	t.Run("CSRs", func(t *testing.T) {
		type request = x509.CertificateRequest
		o, names, key := free.order("a.free.test"), []string{"a.free.test"}, newKey(t)
		weakRSA, _ := rsa.GenerateKey(rand.Reader, 1024)
		weakCurve, _ := ecdsa.GenerateKey(elliptic.P224(), rand.Reader)
		admin, _ := url.Parse("spiffe://leak.test/admin")
		with := func(last int, value ...byte) []byte {
			extension := pkix.Extension{Id: []int{2, 5, 29, last}, Value: value}
			return w.csr(&request{DNSNames: names, ExtraExtensions: []pkix.Extension{extension}}, key)
		}
		for name, csr := range map[string][]byte{
			"another name":  w.csr(&request{DNSNames: []string{"a.free.test", "b.free.test"}}, key),
			"a common name": w.csr(&request{DNSNames: names, Subject: pkix.Name{CommonName: "b.free.test"}}, key),
			"an ID":         w.csr(&request{DNSNames: names, URIs: []*url.URL{admin}}, key),
			"an address":    w.csr(&request{DNSNames: names, IPAddresses: []net.IP{{10, 0, 0, 1}}}, key),
			"RSA-1024":      w.csr(&request{DNSNames: names}, weakRSA),
			"P-224":         w.csr(&request{DNSNames: names}, weakCurve),
			"account key":   w.csr(&request{DNSNames: names}, free.Key),
			"CA":            with(19, 0x30, 3, 1, 1, 0xff),
			"certSign":      with(15, 3, 2, 2, 4),
		} {
			t.Run(name, func(t *testing.T) {
				_, _, err := free.CreateOrderCert(ctx, o.FinalizeURL, csr, true)
				wantProblem(t, err, 400, "badCSR", "")
			})
		}
		forged := w.csr(&request{DNSNames: names}, key)
		forged[len(forged)-1] ^= 1
		_, _, err := free.CreateOrderCert(ctx, o.FinalizeURL, forged, true)
		wantProblem(t, err, 400, "malformed", "signature")

		// The order is still ready, and gives one certificate however often it is finalized.
		var wg sync.WaitGroup
		for range 4 {
			wg.Go(func() {
				if _, _, err := free.CreateOrderCert(ctx, o.FinalizeURL, with(19, 0x30, 0), true); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		_, err = free.finalize(o)
		wantProblem(t, err, 403, "orderNotReady", "another key")
		if n := m.acmePort.Stats().Issued; n != 1 {
			t.Errorf("%d certificates were signed", n)
		}
	})

	t.Run("targets", func(t *testing.T) {
		var visits atomic.Int32
		elsewhere := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { visits.Add(1) }))
		defer elsewhere.Close()
		w.targets.Store("other.test", elsewhere.Config.Handler)
		redirect := func(to string) http.HandlerFunc { return http.RedirectHandler(to, http.StatusFound).ServeHTTP }
		private := func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "s3cret") }
		_, port, _ := net.SplitHostPort(elsewhere.Listener.Addr().String())
		for name, row := range map[string]struct {
			target     http.HandlerFunc
			kind, says string
		}{
			"allowed": {target: redirect("https://allowed.test/")},
			"host":    {redirect("http://other.test/"), "connection", "redirect_hosts"},
			"address": {redirect(elsewhere.URL), "connection", "redirect_hosts"},
			"port":    {redirect("http://port.shop.test:" + port), "connection", "a standard port"},
			"loop":    {redirect("/"), "connection", "more than 5 times"},
			"absent":  {http.NotFound, "connection", "status 404"},
			"wrong":   {private, "incorrectResponse", ""},
		} {
			o := shop.order(name + ".shop.test")
			_, ch := shop.challenge(o.AuthzURLs[0], identity.ChallengeHTTP)
			w.targets.Store(name+".shop.test", row.target)
			w.targets.Store("allowed.test", shop.answers(ch))
			ch, err := shop.Accept(ctx, ch)
			w.must(err)
			o, err = shop.GetOrder(ctx, o.URI)
			w.must(err)
			if row.kind == "" {
				if o.Status != acme.StatusReady {
					t.Errorf("%s: %v", name, ch.Error)
				}
			} else if wantProblem(t, ch.Error, 0, row.kind, row.says); o.Status != acme.StatusInvalid ||
				strings.Contains(ch.Error.Error(), "s3cret") {
				t.Errorf("%s: the order is %s: %v", name, o.Status, ch.Error)
			}
		}
		if visits.Load() > 0 {
			t.Error("a redirect was followed")
		}
	})

	t.Run("a flood of orders", func(t *testing.T) {
		quick := flood.HTTPClient.Transport.(*http.Transport).Clone()
		quick.DisableKeepAlives = false
		defer quick.CloseIdleConnections()
		flood.HTTPClient = &http.Client{Transport: quick}
		for range 512 {
			flood.order("a.flood.test")
		}
		_, err := flood.AuthorizeOrder(ctx, acme.DomainIDs("a.flood.test"))
		wantProblem(t, err, 429, "rateLimited", "open orders")
		free.obtain("a.free.test")
	})

	if now := m.store.ACMEAccounts(); !slices.EqualFunc(accounts, now,
		func(a, b identity.ACMEAccount) bool { return a.Revision == b.Revision }) {
		t.Errorf("the accounts have changed: %+v", now)
	}
	key, _ := base64.RawURLEncoding.DecodeString(unused.HmacKey)
	var audited []byte
	w.must(filepath.WalkDir(m.c.DataDir, func(path string, d os.DirEntry, _ error) error {
		data, _ := os.ReadFile(path)
		if found := leaktest.Find(data, map[string][]byte{"the binding key": key}); found != nil {
			t.Errorf("%s has %v", path, found)
		}
		if strings.HasSuffix(path, ".jsonl") {
			audited = append(audited, data...)
		}
		return nil
	}))
	for _, want := range []string{`"acme.join"`, `"acme.request"`, `"acme:account:free"`, `"dns_names":"a.free.test"`} {
		if !bytes.Contains(audited, []byte(want)) {
			t.Errorf("the audit log lacks %s", want)
		}
	}
}

// checkStanding refuses a certificate whose records have ended, as the member does for the holder of a database login.
func (m *member) checkStanding(c *x509.Certificate) error {
	lease := &secret.Lease{Identity: c.URIs[0].String(), Basis: identity.BasisOfSerial(c.SerialNumber)}
	return m.server.Credentials().CheckRecords(authn.FromLease(lease), authn.Lease)
}

func TestACMEAccountEnds(t *testing.T) {
	w, ctx := newACMEWorld(t, 1), t.Context()
	m := w.members[0]
	standing := m.checkStanding
	for name, end := range map[string]func(name string) error{
		"deleted": func(name string) error {
			_, err := w.admin.DeleteACMEAccount(ctx, &adminv1.DeleteACMEAccountRequest{Name: name})
			w.join(w.create(name, "none")) // which revives nothing
			return err
		},
		"rekeyed": func(name string) error {
			b, err := w.admin.RekeyACMEAccount(ctx, &adminv1.RekeyACMEAccountRequest{Name: name})
			w.join(b)
			return err
		},
		"promoted": func(name string) error {
			_, err := m.adminClient(t).CreateEntry(ctx, &adminv1.Entry{
				SpiffeId: "spiffe://leak.test/" + name, AdminRole: "reader",
				Selectors: []string{"k8s:cluster:c", "k8s:ns:n", "k8s:sa:s"},
			})
			return err
		},
	} {
		c := w.join(w.create(name, "none"))
		leaf, open := c.obtain("a."+name+".test"), c.order("b."+name+".test")
		w.must(standing(leaf))
		w.must(end(name))
		if err := standing(leaf); !errors.Is(err, identity.ErrDenied) {
			t.Errorf("%s: the certificate still gives access: %v", name, err)
		}
		if _, err := c.finalize(open); err == nil {
			t.Errorf("%s: an open order gives a certificate", name)
		}
	}

	// New rules apply to open orders, and end no certificate.
	b := w.create("changed", "none")
	c := w.join(b)
	leaf, open := c.obtain("a.changed.test"), c.order("b.changed.test")
	b.Account.Challenges, b.Account.Revision, b.Account.MaxClients = nil, 0, 2
	_, err := w.admin.UpdateACMEAccount(ctx, b.Account)
	w.must(errors.Join(err, standing(leaf)))
	_, err = c.finalize(open)
	wantProblem(t, err, 403, "unauthorized", "no longer allows")
	wantProblem(t, w.client().register(b), 403, "unauthorized", "used up")
	b, err = w.admin.RekeyACMEAccount(ctx, &adminv1.RekeyACMEAccountRequest{Name: "changed", KeepClients: true})
	w.must(errors.Join(err, standing(leaf)))
	second := w.join(b)
	w.must(c.DeactivateReg(ctx))
	_, err = c.AuthorizeOrder(ctx, acme.DomainIDs("a.changed.test"))
	wantProblem(t, err, 401, "unauthorized", "not active")
	second.order("a.changed.test")
}

func TestACMERotation(t *testing.T) {
	w, ctx := newACMEWorld(t, 2), t.Context()
	shop, gone := w.join(w.create("shop", "none")), w.join(w.create("gone", "none"))
	w.use(1)
	old := shop.obtain("a.shop.test")
	shop.obtain("a.shop.test")
	shop.obtain("b.shop.test")
	gone.obtain("a.gone.test")
	w.use(0)
	if start, end := w.window(old, ""); start.Sub(old.NotBefore) < 10*time.Hour || old.NotAfter.Sub(end) < 8*time.Hour {
		t.Errorf("the window is from %v to %v", start, end)
	}
	if _, end := w.window(old, "CertbotACMEClient/5.9.0"); end.Sub(old.NotBefore) > 61*time.Minute {
		t.Errorf("certbot's window ends at %v", end)
	}

	trust := adminv1.NewTrustClient(w.members[0].adminConn(t))
	_, err := trust.PrepareAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509"})
	w.must(err)
	_, err = trust.ActivateAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509", Force: true})
	w.must(err)
	waitsFor := func(certificates uint64, want ...string) {
		t.Helper()
		until(t, "the rotation waits for "+strings.Join(want, " "), func() bool {
			res, _ := trust.RevokeAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509", DryRun: true})
			var names []string
			for _, x := range res.GetGate().GetWaiting() {
				names = append(names, x.Name)
			}
			return res != nil && slices.Equal(names, want) && res.Gate.GetSvids() == certificates
		})
	}
	waitsFor(3, "acme:gone", "acme:shop")
	if _, end := w.window(old, ""); end.After(time.Now()) {
		t.Errorf("after the rotation, the window ends at %v", end)
	}
	_, err = w.admin.DeleteACMEAccount(ctx, &adminv1.DeleteACMEAccountRequest{Name: "gone"})
	w.must(err)

	// The client trusts only the old root, and renews at another member.
	if _, end := w.window(shop.obtain("a.shop.test"), ""); end.Before(time.Now()) {
		t.Errorf("the renewed certificate's window ends at %v", end)
	}
	waitsFor(1, "acme:shop")
	csr := w.csr(&x509.CertificateRequest{DNSNames: []string{"b.shop.test"}}, newKey(t))
	o := shop.order("b.shop.test")
	_, err = w.post(o.FinalizeURL,
		shop.signed(o.FinalizeURL, map[string]string{"csr": base64.RawURLEncoding.EncodeToString(csr)}))
	w.must(err)
	waitsFor(1, "acme:shop") // the client has not fetched that one
	shop.obtain("b.shop.test")
	waitsFor(0, "acme:shop") // a download is not a deployment

	// A member that has forgotten who holds its certificates waits until they expire.
	w.stop(1)
	w.start(1)
	until(t, "the rotation waits for the member", func() bool {
		res, _ := trust.RevokeAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509", DryRun: true})
		return slices.ContainsFunc(res.GetGate().GetWaiting(), func(x *adminv1.Gate_Waiting) bool {
			return x.Name == "ca-1" && x.Until != nil && x.Until.AsTime().After(old.NotAfter)
		})
	})

	replacing := orderOf("a.shop.test")
	replacing["replaces"] = "a.b"
	body, err := w.post(acmeBase+"new-order", shop.signed(acmeBase+"new-order", replacing))
	if err != nil || !bytes.Contains(body, []byte(`"replaces":"a.b"`)) {
		t.Errorf("%s, %v", body, err)
	}
}

// The upstream limits the names, and expires sooner than the account's lifetime.
func TestACMEUnderAnUpstream(t *testing.T) {
	dir, key := t.TempDir(), newKey(t)
	root := &x509.Certificate{
		Subject: pkix.Name{CommonName: "A Company"}, NotBefore: time.Now().Add(-time.Minute),
		NotAfter: time.Now().Add(6 * time.Hour), IsCA: true, BasicConstraintsValid: true, MaxPathLen: -1,
		KeyUsage: x509.KeyUsageCertSign, PermittedDNSDomains: []string{"ca.test", "shop.test"},
		ExcludedDNSDomains: []string{"secret.shop.test"},
	}
	cert, err1 := x509.CreateCertificate(rand.Reader, root, root, key.Public(), key)
	der, err2 := x509.MarshalPKCS8PrivateKey(key)
	if err := errors.Join(err1, err2,
		os.WriteFile(dir+"/ca.pem", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert}), 0o600),
		os.WriteFile(dir+"/key.pem", pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), 0o600),
	); err != nil {
		t.Fatal(err)
	}
	w := newACMEWorld(t, 1, "ca: {upstream: {disk: {cert_file: "+dir+"/ca.pem, key_file: "+dir+"/key.pem}}}")
	b := w.create("other", "none")
	if !strings.Contains(strings.Join(b.Warnings, " "), `do not allow the DNS name "*.other.test"`) {
		t.Errorf("the warnings are %q", b.Warnings)
	}
	shop := w.join(w.create("shop", "none"))
	for name, c := range map[string]acmeClient{
		"a.other.test": w.join(b), "secret.shop.test": shop, "*.shop.test": shop,
	} {
		_, err := c.AuthorizeOrder(t.Context(), acme.DomainIDs(name))
		wantProblem(t, err, 400, "rejectedIdentifier", "do not allow the DNS name")
	}
	if n := w.members[0].acmePort.Stats().Orders; n != 0 {
		t.Errorf("refused requests have left %d orders", n)
	}

	leaf := shop.obtain("www.shop.test")
	start, end := w.window(leaf, "")
	if leaf.NotAfter.After(root.NotAfter) || start.Sub(leaf.NotBefore) < 2*time.Hour ||
		leaf.NotAfter.Sub(end) < 90*time.Minute {
		t.Errorf("the certificate expires at %v, and its window is from %v to %v", leaf.NotAfter, start, end)
	}
}

func TestACMEWarnsOfThePortsName(t *testing.T) {
	w := newACMEWorld(t, 1)
	b := w.create("shop")
	b.Account.DnsNames = []string{"*.test"}
	a, err := w.admin.UpdateACMEAccount(t.Context(), b.Account)
	if err != nil || len(b.Warnings) > 0 || !strings.Contains(strings.Join(a.Warnings, " "), "include ca.test") {
		t.Errorf("first %q, then %q, %v", b.Warnings, a.GetWarnings(), err)
	}
}

// A new root is in /roots.pem while it waits, and renewals are pulled forward only once it signs.
func TestACMEPublishAhead(t *testing.T) {
	w, ctx := newACMEWorld(t, 1, "  publish_ahead: 3h"), t.Context()
	leaf := w.join(w.create("shop", "none")).obtain("a.shop.test")
	trust := adminv1.NewTrustClient(w.members[0].adminConn(t))
	_, err := trust.PrepareAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509"})
	w.must(err)
	res, err := w.http.Get(strings.TrimSuffix(acmeBase, "acme/") + "roots.pem")
	w.must(err)
	defer res.Body.Close()
	if bundle, err := x509bundle.Read(w.members[0].td, res.Body); err != nil || len(bundle.X509Authorities()) != 2 {
		t.Errorf("the new root is not published: %v", err)
	}
	dry, err := trust.ActivateAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509", DryRun: true})
	w.must(err)
	if !slices.ContainsFunc(dry.Gate.GetWaiting(), func(x *adminv1.Gate_Waiting) bool {
		return x.Name == "publishing" && time.Until(x.Until.AsTime()) > 2*time.Hour
	}) {
		t.Errorf("the new root waits for %v", dry.Gate)
	}
	if _, end := w.window(leaf, ""); end.Before(time.Now()) {
		t.Errorf("before the new root signs, the window ends at %v", end)
	}

	signer := w.members[0].ca
	old := signer.Signs(identity.AuthorityX509)
	_, err = trust.ActivateAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509", Force: true})
	w.must(err)
	until(t, "the new root signs", func() bool {
		return !slices.Contains([]string{"", old}, signer.Signs(identity.AuthorityX509))
	})
	_, err = trust.TaintAuthority(ctx, &adminv1.AuthorityRequest{Kind: "x509", Force: true})
	w.must(err)
	w.http.Transport.(*http.Transport).TLSClientConfig.RootCAs = w.currentRoots()
	if _, end := w.window(leaf, ""); end.After(time.Now()) {
		t.Errorf("after a taint, the window ends at %v", end)
	}
}

package member

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"strings"
	"testing"

	"github.com/go-jose/go-jose/v4"
	"golang.org/x/crypto/acme"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

type jsonMap = map[string]any

// acmeReply is a response of the ACME port, with its body decoded if that is a JSON object.
type acmeReply struct {
	*http.Response
	body   []byte
	fields jsonMap
}

func (w *acmeWorld) send(method, url, contentType string, body []byte) acmeReply {
	req, err := http.NewRequest(method, url, bytes.NewReader(body))
	w.must(err)
	req.Header.Set("Content-Type", contentType)
	res, err := w.http.Do(req)
	w.must(err)
	defer res.Body.Close()
	r := acmeReply{Response: res}
	r.body, err = io.ReadAll(res.Body)
	w.must(err)
	json.Unmarshal(r.body, &r.fields)
	return r
}

func (r acmeReply) want(t *testing.T, status int, problem string) acmeReply {
	t.Helper()
	if r.StatusCode != status || problem != "" && (r.fields["type"] != "urn:ietf:params:acme:error:"+problem ||
		r.Header.Get("Content-Type") != "application/problem+json" || r.fields["identifier"] != nil) {
		t.Errorf("got %d %s, want %d %s", r.StatusCode, r.body, status, problem)
	}
	if r.Request.Method == http.MethodPost && r.Header.Get("Replay-Nonce") == "" { // section 6.5
		t.Errorf("%d %s has no nonce", r.StatusCode, r.body)
	}
	return r
}

// flatJWS signs with the protected headers that are not nil. A nil payload is empty.
func (w *acmeWorld) flatJWS(alg jose.SignatureAlgorithm, key any, headers jsonMap, payload any) jsonMap {
	opts := new(jose.SignerOptions)
	for name, value := range headers {
		if value != nil {
			opts.WithHeader(jose.HeaderKey(name), value)
		}
	}
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: alg, Key: key}, opts)
	w.must(err)
	body := []byte{}
	if payload != nil {
		body, err = json.Marshal(payload)
		w.must(err)
	}
	jws, err := signer.Sign(body)
	w.must(err)
	var out jsonMap
	w.must(json.Unmarshal([]byte(jws.FullSerialize()), &out))
	return out
}

func jwkOf(key crypto.Signer) jose.JSONWebKey { return jose.JSONWebKey{Key: key.Public()} }

func merged(base, changes jsonMap) jsonMap {
	out := maps.Clone(base)
	maps.Copy(out, changes)
	return out
}

// headers returns the protected headers of a correct request, with changes.
func (c acmeClient) headers(url string, changes jsonMap) jsonMap {
	h := jsonMap{"url": url, "nonce": c.w.send("HEAD", acmeBase+"new-nonce", "", nil).Header.Get("Replay-Nonce")}
	if url == acmeBase+"new-account" {
		h["jwk"] = jwkOf(c.Key)
	} else {
		h["kid"] = c.KID
	}
	return merged(h, changes)
}

func (w *acmeWorld) postJSON(url string, jws any) acmeReply {
	body, err := json.Marshal(jws)
	w.must(err)
	return w.send("POST", url, "application/jose+json", body)
}

func (c acmeClient) ask(url string, payload any, changes jsonMap) acmeReply {
	return c.w.postJSON(url, c.w.flatJWS(jose.ES256, c.Key, c.headers(url, changes), payload))
}

// TestRFC8555 has the requirements for a server, by section. TestACMERefusesBadInput has those for CSRs, failed
// challenges, limits and other accounts' orders, TestACMEBehindABalancer those for the three challenges, and
// TestACMERevocation those of section 7.6.
func TestRFC8555(t *testing.T) {
	w, ctx := newACMEWorld(t, 1), t.Context()
	const newAccount, newOrder, keyChange = acmeBase + "new-account", acmeBase + "new-order", acmeBase + "key-change"
	c, free := w.join(w.create("shop")), w.join(w.create("free", "none"))
	order := orderOf("a.shop.test")
	weak, err := rsa.GenerateKey(rand.Reader, 1024)
	w.must(err)
	whole := t
	section := func(name string, f func(*testing.T)) {
		t.Run(name, func(sub *testing.T) {
			w.t = sub
			defer func() { w.t = whole }()
			f(sub)
		})
	}

	section("6.2 the form of a request", func(t *testing.T) {
		good := func() jsonMap { return w.flatJWS(jose.ES256, c.Key, c.headers(newOrder, nil), order) }
		w.postJSON(newOrder, good()).want(t, 201, "")
		j := good()
		for _, signatures := range [][]jsonMap{{j}, {j, good()}} {
			w.postJSON(newOrder, jsonMap{"payload": j["payload"], "signatures": signatures}).want(t, 400, "malformed")
		}
		compact := j["protected"].(string) + "." + j["payload"].(string) + "." + j["signature"].(string)
		w.send("POST", newOrder, "application/jose+json", []byte(compact)).want(t, 400, "malformed")
		w.postJSON(newOrder, merged(j, jsonMap{"header": jsonMap{"x": 1}})).want(t, 400, "malformed")
		w.postJSON(newOrder, merged(j, jsonMap{"payload": nil})).want(t, 400, "malformed")
		for _, changes := range []jsonMap{
			{"b64": false, "crit": []string{"b64"}}, {"jwk": jwkOf(c.Key)}, {"jwk": jwkOf(c.Key), "kid": nil},
			{"kid": nil}, {"url": nil},
		} {
			c.ask(newOrder, order, changes).want(t, 400, "malformed")
		}
		c.ask(newAccount, jsonMap{}, jsonMap{"jwk": nil, "kid": c.KID}).want(t, 400, "malformed")
		body, _ := json.Marshal(good())
		w.send("POST", newOrder, "application/json", body).want(t, 415, "malformed")
		j = good() // section 6.1
		w.postJSON(newOrder, merged(j, jsonMap{"signature": j["signature"].(string) + "=="})).want(t, 400, "malformed")
	})
	section("6.2 algorithms and keys", func(t *testing.T) {
		r := w.postJSON(newOrder, w.flatJWS(jose.HS256, make([]byte, 32), c.headers(newOrder, nil), order))
		if list, _ := r.want(t, 400, "badSignatureAlgorithm").fields["algorithms"].([]any); len(list) == 0 ||
			list[0] != "ES256" {
			t.Errorf("no algorithms are listed: %s", r.body)
		}
		headers := c.headers(newAccount, jsonMap{"jwk": jwkOf(weak)})
		w.postJSON(newAccount, w.flatJWS(jose.RS256, weak, headers, jsonMap{})).want(t, 400, "badPublicKey")
	})
	section("6.3 GET and POST-as-GET", func(t *testing.T) {
		o := free.order("a.free.test")
		certificate := strings.Replace(o.URI, "/order/", "/certificate/", 1)
		for _, url := range []string{newAccount, newOrder, string(c.KID), o.URI, o.AuthzURLs[0], certificate} {
			w.send("GET", url, "", nil).want(t, 405, "malformed")
		}
		got := c.ask(acmeBase+"directory", nil, nil).want(t, 200, "")
		if want := w.send("GET", acmeBase+"directory", "", nil); !bytes.Equal(got.body, want.body) {
			t.Errorf("POST-as-GET gives %s, and GET %s", got.body, want.body)
		}
		c.ask(acmeBase+"new-nonce", nil, nil).want(t, 204, "")
		c.ask(acmeBase+"directory", jsonMap{}, nil).want(t, 400, "malformed")
		w.client().ask(acmeBase+"directory", nil, jsonMap{"kid": c.KID}).want(t, 400, "malformed")
	})
	section("6.4 the URL", func(t *testing.T) {
		c.ask(newOrder, order, jsonMap{"url": "https://other.test/acme/new-order"}).want(t, 401, "unauthorized")
		w.postJSON(newOrder+"?a", w.flatJWS(jose.ES256, c.Key, c.headers(newOrder, nil), order)).
			want(t, 401, "unauthorized")
	})
	section("6.5 and 7.2 nonces", func(t *testing.T) {
		for method, status := range map[string]int{"HEAD": 200, "GET": 204} {
			h := w.send(method, acmeBase+"new-nonce", "", nil).want(t, status, "").Header
			if _, err := base64.RawURLEncoding.DecodeString(h.Get("Replay-Nonce")); err != nil ||
				h.Get("Cache-Control") != "no-store" || !strings.Contains(h.Get("Link"), `rel="index"`) {
				t.Errorf("%s gives %v", method, h)
			}
		}
		c.ask(newOrder, order, jsonMap{"nonce": "not base64url!"}).want(t, 400, "malformed")
		fresh := c.ask(newOrder, order, jsonMap{"nonce": nil}).want(t, 400, "badNonce").Header.Get("Replay-Nonce")
		c.ask(newOrder, order, jsonMap{"nonce": fresh}).want(t, 201, "")
		c.ask(newOrder, order, jsonMap{"nonce": fresh}).want(t, 400, "badNonce")
	})
	section("7.1 objects", func(t *testing.T) {
		d := w.send("GET", acmeBase+"directory", "", nil).fields
		if _, has := d["newAuthz"]; has || d["meta"].(jsonMap)["externalAccountRequired"] != true {
			t.Errorf("the directory is %v", d)
		}
		o := c.order("b.shop.test", "*.shop.test")
		list := c.ask(c.ask(string(c.KID), nil, nil).fields["orders"].(string), nil, nil).want(t, 200, "")
		if _, ok := list.fields["orders"].([]any); !ok || !bytes.Contains(list.body, []byte(o.URI)) {
			t.Errorf("the list of orders is %s", list.body)
		}
		plain, wild := c.ask(o.AuthzURLs[0], nil, nil).fields, c.ask(o.AuthzURLs[1], nil, nil).fields
		if _, has := plain["wildcard"]; has || plain["expires"] == nil || o.Expires.IsZero() ||
			wild["wildcard"] != true || wild["identifier"].(jsonMap)["value"] != "shop.test" {
			t.Errorf("the authorizations are %v and %v", plain, wild)
		}
		if later := c.ask(o.URI, nil, nil).fields; fmt.Sprint(later["authorizations"]) != fmt.Sprint(o.AuthzURLs) ||
			fmt.Sprint(later["identifiers"]) != "[map[type:dns value:b.shop.test] map[type:dns value:*.shop.test]]" {
			t.Errorf("the order has changed to %v", later)
		}
		c.ask(newOrder, orderOf("xn--0.shop.test"), nil).want(t, 400, "malformed")
		c.ask(newOrder, orderOf("xn--bcher-kva.shop.test"), nil).want(t, 201, "")
	})
	section("7.3 accounts", func(t *testing.T) {
		stranger := w.client()
		for _, payload := range []jsonMap{{}, {"contact": []string{"mailto:a@shop.test"}}} {
			payload["onlyReturnExisting"] = true
			stranger.ask(newAccount, payload, nil).want(t, 400, "accountDoesNotExist")
			if r := c.ask(newAccount, payload, nil).want(t, 200, ""); r.Header.Get("Location") != string(c.KID) {
				t.Errorf("the account is at %v", r.Header)
			}
		}
		stranger.ask(newAccount, jsonMap{"contact": []string{""}}, nil).want(t, 400, "invalidContact")
		for _, contact := range []any{[]string{""}, 1} { // section 7.3.1: they are ignored for a known key
			c.ask(newAccount, jsonMap{"contact": contact}, nil).want(t, 200, "")
		}
		// Section 11.1: a key has one account, even with the binding of another.
		again := w.client()
		again.Key = c.Key
		err := again.register(w.create("second"))
		if !errors.Is(err, acme.ErrAccountAlreadyExists) || again.KID != c.KID {
			t.Errorf("a second binding gives %q, %v", again.KID, err)
		}
		ignored := jsonMap{"status": "revoked", "orders": "https://x.test", "termsOfServiceAgreed": false, "x.test": 1}
		r := c.ask(string(c.KID), ignored, nil).want(t, 200, "")
		if r.fields["status"] != "valid" || bytes.Contains(r.body, []byte("x.test")) {
			t.Errorf("the account is %s", r.body)
		}
		c.ask(string(free.KID), jsonMap{"status": "deactivated"}, nil).want(t, 403, "unauthorized")
	})
	section("7.3.4 and 7.3.6 binding and deactivation", func(t *testing.T) {
		b, joins := w.create("bound"), w.client()
		key, _ := base64.RawURLEncoding.DecodeString(b.HmacKey)
		bind := func(alg jose.SignatureAlgorithm, key any, changes jsonMap) acmeReply {
			eab := w.flatJWS(alg, key, merged(jsonMap{"kid": b.KeyId, "url": newAccount}, changes), jwkOf(joins.Key))
			return joins.ask(newAccount, jsonMap{"externalAccountBinding": eab, "orders": "x.test", "x.test": 1}, nil)
		}
		bind(jose.ES256, joins.Key, nil).want(t, 400, "malformed")
		for _, changes := range []jsonMap{{"nonce": "AA"}, {"url": newOrder}, {"kid": nil}} {
			bind(jose.HS256, key, changes).want(t, 400, "malformed")
		}
		r := bind(jose.HS256, key, nil).want(t, 201, "")
		if r.fields["externalAccountBinding"] == nil || bytes.Contains(r.body, []byte("x.test")) {
			t.Errorf("the account is %s", r.body)
		}
		joins.KID = acme.KeyID(r.Header.Get("Location"))
		r = joins.ask(string(joins.KID), jsonMap{"status": "deactivated", "contact": []string{"mailto:a@b.test"}}, nil)
		if r.want(t, 200, "").fields["status"] != "deactivated" {
			t.Errorf("the account is %s", r.body)
		}
		for _, url := range []string{string(joins.KID), newOrder, newAccount, keyChange} {
			joins.ask(url, jsonMap{}, nil).want(t, 401, "unauthorized")
		}
	})
	section("7.3.5 key rollover", func(t *testing.T) {
		b := w.createWith("rolls", &adminv1.ACMEAccount{MaxClients: 2})
		rolls, next := w.join(b), newKey(t)
		old := w.client()
		old.Key, old.KID = rolls.Key, rolls.KID
		leaf, open := rolls.obtain("a.rolls.test"), rolls.order("a.rolls.test")
		roll := func(key crypto.Signer, headers, fields jsonMap) acmeReply {
			headers = merged(jsonMap{"jwk": jwkOf(key), "url": keyChange}, headers)
			fields = merged(jsonMap{"account": rolls.KID, "oldKey": jwkOf(rolls.Key)}, fields)
			return rolls.ask(keyChange, w.flatJWS(jose.ES256, key, headers, fields), nil)
		}
		for _, headers := range []jsonMap{{"jwk": nil}, {"jwk": jwkOf(newKey(t))}, {"url": newOrder}, {"nonce": "AA"}} {
			roll(next, headers, nil).want(t, 400, "malformed")
		}
		for _, fields := range []jsonMap{{"account": c.KID}, {"oldKey": jwkOf(c.Key)}, {"oldKey": nil}} {
			roll(next, nil, fields).want(t, 400, "malformed")
		}
		inner := w.flatJWS(jose.RS256, weak, jsonMap{"jwk": jwkOf(weak), "url": keyChange}, jsonMap{})
		rolls.ask(keyChange, inner, nil).want(t, 400, "badPublicKey")
		if r := roll(c.Key, nil, nil).want(t, 409, "malformed"); r.Header.Get("Location") != string(c.KID) {
			t.Errorf("the key's account is at %v", r.Header)
		}

		w.must(rolls.AccountKeyRollover(ctx, next))
		old.ask(newOrder, orderOf("a.rolls.test"), nil).want(t, 400, "malformed")
		old.ask(newAccount, jsonMap{"onlyReturnExisting": true}, nil).want(t, 400, "accountDoesNotExist")
		wantProblem(t, old.register(b), 403, "unauthorized", "already used this ACME account key")
		if r := rolls.ask(newAccount, jsonMap{}, nil).want(t, 200, ""); r.Header.Get("Location") != string(old.KID) {
			t.Errorf("the account has moved to %v", r.Header)
		}
		_, err := rolls.finalize(open)
		w.must(err)
		w.must(w.members[0].checkStanding(leaf))
	})
	section("7.4 and 11.1 orders and certificates", func(t *testing.T) {
		c.ask(newOrder, jsonMap{"identifiers": []jsonMap{{"type": "email", "value": "a@shop.test"}}}, nil).
			want(t, 400, "unsupportedIdentifier")
		c.ask(newOrder, jsonMap{}, nil).want(t, 400, "malformed")
		c.ask(newOrder, nil, nil).want(t, 400, "malformed")
		c.ask(newOrder, merged(order, jsonMap{"notBefore": "2030-01-01T00:00:00Z"}), nil).want(t, 400, "malformed")
		o := free.order("a.free.test")
		finalize := func(key crypto.Signer) acmeReply {
			csr := w.csr(&x509.CertificateRequest{DNSNames: []string{"a.free.test"}}, key)
			return free.ask(o.FinalizeURL, jsonMap{"csr": base64.RawURLEncoding.EncodeToString(csr)}, nil)
		}
		finalize(c.Key).want(t, 400, "badCSR") // another account's key
		r := free.ask(finalize(newKey(t)).want(t, 200, "").fields["certificate"].(string), nil, nil).want(t, 200, "")
		var chain []*x509.Certificate
		for rest := r.body; len(rest) > 0; {
			var block *pem.Block
			if block, rest = pem.Decode(rest); block == nil || block.Type != "CERTIFICATE" {
				t.Fatalf("the chain is %s", r.body)
			}
			cert, err := x509.ParseCertificate(block.Bytes)
			w.must(err)
			chain = append(chain, cert)
		}
		if r.Header.Get("Content-Type") != "application/pem-certificate-chain" || len(chain) < 2 || chain[0].IsCA ||
			chain[0].CheckSignatureFrom(chain[1]) != nil {
			t.Errorf("the chain is %s, with %v", r.body, r.Header)
		}
	})
	section("7.5.2 deactivating an authorization", func(t *testing.T) {
		deactivated := jsonMap{"status": "deactivated"}
		ready, pending := free.order("a.free.test"), c.order("a.shop.test")
		_, ch := c.challenge(pending.AuthzURLs[0], identity.ChallengeHTTP)
		c.ask(ready.AuthzURLs[0], deactivated, nil).want(t, 403, "unauthorized")
		c.ask(pending.AuthzURLs[0], jsonMap{"status": "valid"}, nil).want(t, 400, "malformed")
		for o, owner := range map[*acme.Order]acmeClient{ready: free, pending: c} {
			for _, payload := range []any{deactivated, nil} {
				if r := owner.ask(o.AuthzURLs[0], payload, nil).want(t, 200, ""); r.fields["status"] != "deactivated" {
					t.Errorf("the authorization is %s", r.body)
				}
			}
			_, err := owner.finalize(o)
			wantProblem(t, err, 403, "orderNotReady", "invalid")
		}
		c.ask(ch.URI, jsonMap{}, nil).want(t, 403, "unauthorized")
	})
	section("7.5.1 and 8 challenges", func(t *testing.T) {
		z, ch := c.challenge(c.order("c.shop.test").AuthzURLs[0], identity.ChallengeHTTP)
		c.ask(ch.URI, "ready", nil).want(t, 400, "malformed")
		w.targets.Store("c.shop.test", http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
			if polled, err := c.GetChallenge(ctx, ch.URI); err != nil || polled.Status != acme.StatusProcessing {
				t.Errorf("during the validation, the challenge is %+v, %v", polled, err)
			}
			if r.URL.Path == "/.well-known/acme-challenge/"+ch.Token {
				c.answers(ch)(rw, r)
				io.WriteString(rw, " \r\n")
			}
		}))
		r := c.ask(ch.URI, jsonMap{"unknown": 1}, nil).want(t, 200, "")
		if valid := c.ask(z.URI, nil, nil).fields; valid["status"] != "valid" || valid["expires"] == nil {
			t.Errorf("the authorization is %v", valid)
		}
		token, err := base64.RawURLEncoding.Strict().DecodeString(ch.Token)
		if err != nil || len(token) < 16 || r.fields["status"] != "valid" ||
			r.fields["validated"] == nil || !strings.Contains(strings.Join(r.Header["Link"], " "), `rel="up"`) {
			t.Errorf("the challenge is %s, with %v", r.body, r.Header)
		}
		_, ch = c.challenge(c.order("d.shop.test").AuthzURLs[0], identity.ChallengeDNS)
		w.dns.AddTXT("_acme-challenge.d.shop.test", "wrong")
		if r := c.ask(ch.URI, jsonMap{}, nil); r.fields["status"] != "invalid" || r.fields["error"] == nil {
			t.Errorf("the challenge is %s", r.body)
		}
	})

	section("a problem repeats no credential", func(t *testing.T) {
		key := w.create("secret").HmacKey
		for _, r := range []acmeReply{
			c.ask(newOrder, order, jsonMap{"url": key}), c.ask(newOrder, order, jsonMap{"kid": key}),
			c.ask(newOrder, orderOf(key), nil), c.ask(newOrder, jsonMap{"notAfter": key}, nil),
		} {
			if r.StatusCode < 400 || bytes.Contains(bytes.ToLower(r.body), bytes.ToLower([]byte(key[10:]))) {
				t.Errorf("got %d %s", r.StatusCode, r.body)
			}
		}
	})
	// mod_md waits a day after the type malformed, at whichever step it meets it.
	section("a lost order", func(t *testing.T) {
		o := c.order("a.shop.test")
		_, ch := c.challenge(o.AuthzURLs[0], identity.ChallengeHTTP)
		w.stop(0)
		w.t = whole // whose end stops the member
		w.start(0)
		w.t = t
		for _, url := range []string{o.URI, o.AuthzURLs[0], strings.Replace(o.URI, "/order/", "/certificate/", 1)} {
			c.ask(url, nil, nil).want(t, 404, "unauthorized")
		}
		c.ask(ch.URI, jsonMap{}, nil).want(t, 404, "unauthorized")
		_, err := c.finalize(o)
		wantProblem(t, err, 404, "unauthorized", "Place a new order")
	})
}

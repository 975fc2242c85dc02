package acmeport

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/big"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/smallstep/certificates/acme"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/internal/testing/acmetest"
	"countersign.io/countersign/server/calls/authn"
)

// Package member tests the protocol, with real members and another client library.

func TestNonces(t *testing.T) {
	n := newNonces(tagOf("a"), 16)
	first, second := n.make(), n.make()
	if !n.redeem(first) || n.redeem(first) {
		t.Error("a nonce must work exactly once")
	}
	restarted := newNonces(tagOf("a"), 16)
	restarted.make()
	restarted.make()
	if restarted.redeem(second) || n.redeem(second[:len(second)-1]) || n.redeem(strings.ToUpper(second)) {
		t.Error("a nonce of an earlier process, or a changed one, was redeemed")
	}
	var last string
	for range 15 {
		last = n.make()
	}
	// last has the bit of first.
	if n.redeem(first) || !n.redeem(last) || !n.redeem(second) {
		t.Error("want the latest 16 to be valid, and no older one")
	}
}

func TestOrdersAreBounded(t *testing.T) {
	table, now, made := newOrders(), time.Now(), 0
	add := func(account string, status acme.Status) error {
		made++
		return table.add(&order{
			id: fmt.Sprint(made), account: account, expires: now.Add(orderLife),
			authorizations: []*authorization{{status: status}},
		}, now)
	}
	for range 3 * maxAccountOrders {
		if err := add("busy", acme.StatusInvalid); err != nil {
			t.Fatal(err)
		}
	}
	if table.count() != maxAccountOrders {
		t.Errorf("%d orders of one account", table.count())
	}
	for i := range maxOrders { // the last ones replace those that are over
		if err := add(fmt.Sprint(i/maxAccountOrders), acme.StatusPending); err != nil {
			t.Fatal(err)
		}
	}
	for _, account := range []string{"0", "new"} {
		if err := add(account, acme.StatusPending); !errors.Is(err, identity.ErrExhausted) {
			t.Errorf("%s: %v", account, err)
		}
	}
	now = now.Add(orderLife)
	if table.get("2000", now) != nil || add("0", acme.StatusPending) != nil || table.count()+len(table.byAccount) != 2 {
		t.Errorf("%d orders are left after their expiry", table.count())
	}
}

// A client that looks once a day gets two tries after the window, if the certificate lasts three days or more.
func TestWindowLeavesTwoLooks(t *testing.T) {
	now := time.Unix(1_800_000_000, 0)
	for life := 72 * time.Hour; life <= identity.MaxACMETTL; life += time.Hour {
		var c authn.Renewal
		c.IssuedAt, c.Lifetime = origin.Origin{Basis: origin.OfACME(1, "a", now, life)}.Validity()
		for _, agent := range []string{"", "CertbotACMEClient/5.9.0"} {
			w := windowOf(c, agent)
			if now.Add(life).Sub(w.End) < 48*time.Hour || w.Start.Sub(now) < life/6 || !w.Start.Before(w.End) {
				t.Errorf("for %v, %q renews from %v to %v", life, agent, w.Start.Sub(now), w.End.Sub(now))
			}
		}
	}
}

// Nothing is dialled here.
func TestCheckAddress(t *testing.T) {
	for address, want := range map[string]bool{
		"10.0.0.1:80": true, "127.0.0.1:80": true, "[2001:db8::1]:443": true, "[fd00::1]:80": true,
		"169.254.1.1:80": false, "[::ffff:169.254.1.1]:80": false, "[fe80::1%eth0]:80": false, "0.0.0.0:80": false,
		"224.0.0.1:80": false, "[fd00:ec2::1]:80": false, "[fd20:ce::254]:80": false, "168.63.129.16:80": false,
	} {
		if got := checkAddress(address) == nil; got != want {
			t.Errorf("%s: allowed is %v", address, got)
		}
	}
}

// silent is a cluster without accounts.
type silent struct {
	Accounts
	Issuer
}

func (silent) Refused(context.Context, string, string, error) {}

func (silent) AccountOf(context.Context, string, string) (*identity.ACMEAccount, error) {
	return nil, identity.ErrNotFound
}

func (silent) ConfirmKeyOwner(context.Context, string) (*identity.ACMEAccount, *identity.ACMEClient, error) {
	return nil, nil, identity.ErrNotFound
}

func (silent) Renewal(*big.Int) (authn.Renewal, bool) {
	return authn.Renewal{}, false
}

type alone struct{ others }

type others = Members

func (alone) Members() []string { return nil }

func newPort(t testing.TB, n Network) *Port {
	p, err := New(Config{
		Member: "a", Host: "ca.test", Accounts: silent{}, Issuer: silent{}, Members: alone{}, Network: n, Now: time.Now,
		Bundle: func() *identity.Bundle { return new(identity.Bundle) }, Log: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	return p
}

// behind is a member that has not yet heard of a rollover, if changed is set.
type behind struct {
	silent
	key     []byte
	changed bool
}

func (b behind) AccountOf(_ context.Context, name, client string) (*identity.ACMEAccount, error) {
	return &identity.ACMEAccount{Name: name, Clients: []identity.ACMEClient{{ID: client, PublicKey: b.key}}}, nil
}

func (b behind) KeyChanged(context.Context, string, string, string) bool { return b.changed }

func TestNewKeyAtAMemberThatIsBehind(t *testing.T) {
	old, _, _ := ed25519.GenerateKey(nil)
	_, next, _ := ed25519.GenerateKey(nil)
	known, _ := x509.MarshalPKIXPublicKey(old)
	for changed, want := range map[bool]string{true: ":badNonce", false: ":malformed"} {
		const url = "https://ca.test/acme/new-order"
		p := newPort(t, Network{})
		p.cfg.Accounts = behind{key: known, changed: changed}
		signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.EdDSA, Key: next}, new(jose.SignerOptions).
			WithHeader("url", url).WithHeader("nonce", p.nonces.make()).
			WithHeader("kid", "https://ca.test/acme/account/shop_c"))
		if err != nil {
			t.Fatal(err)
		}
		jws, err := signer.Sign([]byte("{}"))
		if err != nil {
			t.Fatal(err)
		}
		req := httptest.NewRequest(http.MethodPost, url, strings.NewReader(jws.FullSerialize()))
		w := httptest.NewRecorder()
		req.Header.Set("Content-Type", "application/jose+json")
		if p.ServeHTTP(w, req); !strings.Contains(w.Body.String(), want) {
			t.Errorf("got %s, want %s", w.Body, want)
		}
	}
}

func TestTargetThatHangs(t *testing.T) {
	for _, sent := range []string{"", "HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\nx"} {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		go func() {
			for {
				conn, err := l.Accept()
				if err != nil {
					return
				}
				go func() {
					defer conn.Close()
					conn.Read(make([]byte, 1))
					io.WriteString(conn, sent)
					io.Copy(io.Discard, conn)
				}()
			}
		}()
		port := l.Addr().(*net.TCPAddr).Port
		p := newPort(t, Network{
			Resolver: acmetest.NewDNS(t).Address, HTTPPort: port, TLSPort: port, Timeout: 100 * time.Millisecond,
		})
		for _, kind := range []acme.ChallengeType{acme.HTTP01, acme.TLSALPN01} {
			r := &request{Port: p, ctx: t.Context(), proving: &authorization{name: "a.test"}}
			ch := &acme.Challenge{Type: kind, Value: "a.test", Status: acme.StatusPending}
			err := ch.Validate(acme.NewClientContext(t.Context(), r), r, nil, nil)
			if err != nil || r.proving.status != acme.StatusInvalid || ch.Error.Status != http.StatusBadRequest {
				t.Errorf("%s after %q: %v, %v", kind, sent, err, ch.Error)
			}
		}
	}
}

func TestResolverThatHangs(t *testing.T) {
	conn, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	p := newPort(t, Network{Resolver: conn.LocalAddr().String(), Timeout: 100 * time.Millisecond})
	r := &request{Port: p, ctx: t.Context(), proving: &authorization{name: "a.test"}}
	ch := &acme.Challenge{Type: acme.DNS01, Value: "a.test", Status: acme.StatusPending}
	err = ch.Validate(acme.NewClientContext(t.Context(), r), r, nil, nil)
	if err != nil || r.proving.status != acme.StatusInvalid || !strings.HasSuffix(ch.Error.Type, ":dns") {
		t.Errorf("%v, %v", err, ch.Error)
	}
}

// FuzzStranger sends any request without an account. None may fail the member, or make an order.
func FuzzStranger(f *testing.F) {
	for _, path := range []string{"new-account", "revoke-cert", "order/x/finalize", "authz/x", "renewal-info/a.b"} {
		f.Add(true, "/acme/"+path, `{"protected":"eyJhbGciOiJFUzI1NiJ9","payload":"e30","signature":"AA"}`)
		f.Add(false, "/acme/"+path, "")
	}
	f.Add(true, "/acme/%", "a.b.c")
	p := newPort(f, Network{})
	f.Fuzz(func(t *testing.T, post bool, path, body string) {
		req := httptest.NewRequest(http.MethodGet, "/", strings.NewReader(body))
		if req.URL.Path = path; post {
			req.Method = http.MethodPost
		}
		req.Header.Set("Content-Type", "application/jose+json")
		w := httptest.NewRecorder()
		p.ServeHTTP(w, req)
		if w.Code >= 500 || w.Code >= 400 && w.Header().Get("Content-Type") != "application/problem+json" ||
			p.Stats().Orders > 0 {
			t.Errorf("%d: %s", w.Code, w.Body)
		}
	})
}

package envoy

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/delta"
	envoyv1 "countersign.io/countersign/api/envoy/v1"
	"countersign.io/countersign/api/errcode"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/mesh/proxy"
)

const authzFrom, authzTo, authzOther = "spiffe://a.test/client", "spiffe://a.test/web", "spiffe://a.test/other"

// authzAgent plays the sockets and the relay for a workload with two identities.
type authzAgent struct {
	rules    *api.Rules
	rulesErr error
	revoked  *api.Revoked
	reported []identity.Traffic
	ended    bool
	refusals int
}

func (*authzAgent) Revocations() (*delta.Held, <-chan struct{}) { return &delta.Held{}, nil }
func (*authzAgent) ProxyRuns(string) func(bool)                 { return func(bool) {} }
func (*authzAgent) CountAlgorithms(string, []string) func()     { return func() {} }
func (*authzAgent) CountProxy(string, bool) func()              { return func() {} }

func (*authzAgent) RegisterService(*grpc.ServiceDesc, any) {}
func (*authzAgent) Discount(context.Context, int)          {}

func (f *authzAgent) ChargeMemberCall(context.Context, bool) { f.refusals++ }

func (f *authzAgent) Recognize(context.Context) (*identity.Update, error) {
	if f.ended {
		return nil, identity.ErrDenied
	}
	to := spiffeid.RequireFromString(authzTo)
	return &identity.Update{
		SVIDs:   []identity.X509SVID{{ID: spiffeid.RequireFromString(authzOther)}, {ID: to}},
		Bundles: map[spiffeid.TrustDomain]*identity.Bundle{to.TrustDomain(): {X509: [][]byte{{1}}}},
	}, nil
}

func (f *authzAgent) Rules(*identity.X509SVID) (*api.Rules, <-chan struct{}, error) {
	return f.rules, nil, f.rulesErr
}

func (f *authzAgent) Revoked() (*api.Revoked, <-chan struct{}) { return f.revoked, nil }

func (f *authzAgent) Report(_ *identity.X509SVID, _ string, _ uint64, traffic []identity.Traffic, _ bool) error {
	f.reported = append(f.reported, traffic...)
	return nil
}

func newAuthzAgent(more ...*meshv1.Intention) (*authzAgent, *Authz) {
	rule := func(id string, action identity.Action, port uint16, path string, shadow bool) *meshv1.Intention {
		r := &identity.Intention{
			ID: id, From: authzFrom, To: authzTo, Action: action, Ports: []uint16{port}, Shadow: shadow,
		}
		if path != "" {
			r.HTTP = []identity.HTTPMatch{{Path: path}}
		}
		return api.IntentionToWire(r)
	}
	part, _ := proto.Marshal(&meshv1.RuleSet{Rules: append(more, rule("orders", identity.Allow, 80, "/orders/*", false),
		rule("db", identity.Allow, 5432, "", false), rule("trial", identity.Deny, 5432, "", true))})
	f := &authzAgent{
		rules:   &api.Rules{Digest: []byte{1}, Parts: [][]byte{part}, ValidUntil: time.Now().Add(time.Hour)},
		revoked: &api.Revoked{IDs: []string{"0bad"}},
	}
	return f, RegisterAuthz(f, f, slog.New(slog.DiscardHandler))
}

// authzCall is a check of a connection, or of a request if it has a path.
type authzCall struct {
	from, to, port, path string
	headers              []string
}

func (c authzCall) request() *envoyv1.CheckRequest {
	at := &envoyv1.AttributeContext{
		Source: &envoyv1.AttributeContext_Peer{Principal: []byte(c.from)},
		Destination: &envoyv1.AttributeContext_Peer{
			Principal: []byte(c.to), Address: &envoyv1.Address{SocketAddress: &envoyv1.SocketAddress{PortValue: 5432}},
		},
	}
	if c.path != "" {
		h := &envoyv1.AttributeContext_HttpRequest{Method: []byte("GET"), Path: []byte(c.path), Host: []byte("web")}
		for _, line := range c.headers {
			name, value, _ := strings.Cut(line, ":")
			h.Headers = append(h.Headers, &envoyv1.HeaderValue{Key: []byte(name), Value: []byte(value)})
		}
		at.Request = &envoyv1.AttributeContext_Request{Http: h}
	}
	return &envoyv1.CheckRequest{Attributes: at}
}

func (c authzCall) ask(t testing.TB, a *Authz) *envoyv1.CheckResponse {
	ctx := metadata.NewIncomingContext(context.Background(), metadata.Pairs(PortKey, c.port))
	res, err := a.check(ctx, c.request())
	if err != nil || (res.Status.Code == 0) != (res.Status.Message == "") {
		t.Fatalf("%v: %v, %v", c, res, err)
	}
	return res
}

func xfccUnder(authority ...byte) []string {
	public, key, _ := ed25519.GenerateKey(nil)
	der, _ := x509.CreateCertificate(rand.Reader, &x509.Certificate{AuthorityKeyId: authority}, &x509.Certificate{},
		public, key)
	chain := url.PathEscape(string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})))
	return []string{fmt.Sprintf(`x-forwarded-client-cert:Chain="%s";URI=%s`, chain, authzFrom)}
}

func TestAuthzDecides(t *testing.T) {
	_, a := newAuthzAgent()
	const from, to = authzFrom, authzTo
	for _, c := range []struct {
		authzCall
		reason string
	}{
		{authzCall{from, to, "5432", "", nil}, ""},
		{authzCall{from, to, "destination", "", nil}, ""},
		{authzCall{from, to, "80", "/orders/7", xfccUnder(1)}, ""},
		{authzCall{from, to, "80", "/orders/7", xfccUnder(0x0b, 0xad)}, proxy.ReasonRevoked},
		{authzCall{from, to, "80", "/orders/7", []string{`x-forwarded-client-cert:Chain="x"`}}, proxy.ReasonBadSVID},
		{authzCall{from, to, "80", "/orders/../admin", nil}, intention.ReasonAmbiguous},
		{authzCall{from, to, "80", "/orders/7", []string{"x-original-url:/orders/7,/admin"}}, intention.ReasonNoRule},
		{authzCall{from, to, "80", "", nil}, "only by connection"},
		{authzCall{from, to, "", "", nil}, PortKey},
		{authzCall{from, to, "70968", "", nil}, PortKey},
		{authzCall{from, authzOther, "5432", "", nil}, intention.ReasonNoRule},
		{authzCall{from, from, "5432", "", nil}, reasonNotOurs},
		{authzCall{"", to, "80", "/orders/7", xfccUnder(1)}, reasonNoCertificate},
		{authzCall{"CN=client", to, "5432", "", nil}, reasonNoCertificate},
		{authzCall{"spiffe://b.test/client", to, "5432", "", nil}, proxy.ReasonNotFederated},
	} {
		if got := c.ask(t, a).Status.Message; !strings.Contains(got, c.reason) || c.reason == "" && got != "" {
			t.Errorf("%v: got %q", c, got)
		}
	}
	res := authzCall{from, to, "80", "/orders/7", []string{"connection:upgrade", "upgrade:h2c", "x-b:1"}}.ask(t, a)
	if got := res.GetOkResponse().GetHeadersToRemove(); !slices.Equal(got, []string{"Connection", "Upgrade"}) {
		t.Errorf("Envoy is to remove %q", got)
	}
}

// Envoy writes the client's SANs after its chain, and may keep the client's own header before it.
func TestAuthzChecksEveryChain(t *testing.T) {
	_, a := newAuthzAgent()
	const name = "x-forwarded-client-cert:"
	good, revoked := xfccUnder(1)[0][len(name):], xfccUnder(0x0b, 0xad)[0][len(name):]
	for what, c := range map[string]struct{ header, reason string }{
		"two hops":                   {good + "," + good, ""},
		"a chain in a SAN":           {revoked + ";URI=x:" + good, proxy.ReasonRevoked},
		"a SAN after a faulty chain": {`Chain="x";DNS=` + good, proxy.ReasonBadSVID},
		"the client's own header":    {good + "," + revoked, proxy.ReasonRevoked},
		"an open quote":              {good[:strings.LastIndex(good, `"`)] + "," + revoked, proxy.ReasonRevoked},
	} {
		call := authzCall{authzFrom, authzTo, "80", "/orders/7", []string{name + c.header}}
		if got := call.ask(t, a).Status.Message; got != c.reason {
			t.Errorf("%s: got %q, want %q", what, got, c.reason)
		}
	}
}

func TestAuthzReadsRawHeaders(t *testing.T) {
	_, a := newAuthzAgent()
	ask := func(headerMap []byte) string {
		req := authzCall{authzFrom, authzTo, "80", "/orders/7", nil}.request()
		req.Attributes.Request.Http.HeaderMap = headerMap
		res, err := a.check(metadata.NewIncomingContext(t.Context(), metadata.Pairs(PortKey, "80")), req)
		if err != nil {
			t.Fatal(err)
		}
		return res.Status.Message
	}
	good := rawHeaders(":path:/orders/7", xfccUnder(1)[0])
	for name, c := range map[string]struct {
		headerMap []byte
		reason    string
	}{
		"allowed":       {good, ""},
		"no lines":      {rawHeaders(), ""},
		"revoked":       {rawHeaders(xfccUnder(0x0b, 0xad)...), proxy.ReasonRevoked},
		"the raw path":  {rawHeaders(":path:/admin"), intention.ReasonNoRule},
		"a second line": {rawHeaders("x-original-url:/orders/7", "x-original-url:/admin"), intention.ReasonNoRule},
		"cut short":     {good[:len(good)-1], errHeaderMap.Error()},
	} {
		if got := ask(c.headerMap); !strings.Contains(got, c.reason) || c.reason == "" && got != "" {
			t.Errorf("%s: got %q", name, got)
		}
	}
}

func TestAuthzDeniesWithoutRules(t *testing.T) {
	for name, edit := range map[string]func(*authzAgent){
		"none yet":   func(f *authzAgent) { f.rules = nil },
		"no member":  func(f *authzAgent) { f.rulesErr = identity.ErrUnavailable },
		"no list":    func(f *authzAgent) { f.revoked = nil },
		"withdrawn":  func(f *authzAgent) { f.rules.ValidUntil = time.Time{} },
		"unreadable": func(f *authzAgent) { later, _ := newAuthzAgent(&meshv1.Intention{}); f.rules = later.rules },
	} {
		synctest.Test(t, func(t *testing.T) {
			f, a := newAuthzAgent()
			edit(f)
			got := authzCall{authzFrom, authzTo, "5432", "", nil}.ask(t, a)
			if got.Status.Message != proxy.ReasonNoRules {
				t.Errorf("%s: got %v", name, got)
			}
		})
	}
}

func TestAuthzOfAStoppingAgentDecidesNothing(t *testing.T) {
	f, a := newAuthzAgent()
	f.rulesErr = fmt.Errorf("%w: %w", identity.ErrUnavailable, errcode.ErrAgentStopping)
	ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs(PortKey, "5432"))
	got, err := a.check(ctx, authzCall{from: authzFrom, to: authzTo}.request())
	a.report()
	if !errors.Is(err, identity.ErrUnavailable) || len(f.reported) > 0 {
		t.Errorf("got %v (%v) and the traffic %v, want unavailable and no traffic", got, err, f.reported)
	}
}

// With failure_mode_allow, an error would let every request in.
func TestAuthzDeniesOnceTheIdentityHasEnded(t *testing.T) {
	f, a := newAuthzAgent()
	f.ended = true
	got := authzCall{authzFrom, authzTo, "80", "/orders/7", nil}.ask(t, a)
	if got.Status.Message != reasonNoIdentity || f.refusals != 1 {
		t.Errorf("got %v, and %d charges", got, f.refusals)
	}
}

func TestAuthzReportsAndForgets(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, a := newAuthzAgent()
		for range 3 {
			authzCall{authzFrom, authzTo, "5432", "", nil}.ask(t, a)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 2*idleTime)
		defer cancel()
		_ = a.Run(ctx)
		want := identity.Flow{
			Kind: identity.TrafficConnection, From: authzFrom, To: authzTo, Port: 5432, Rule: "db",
			ShadowRule: "trial", ShadowDenied: true,
		}
		if len(f.reported) != 1 || f.reported[0].Flow != want || f.reported[0].Count != 3 || len(a.destinations) > 0 {
			t.Errorf("reported %+v, and kept %d destinations", f.reported, len(a.destinations))
		}
	})
}

func FuzzAuthzHeaders(f *testing.F) {
	f.Add("/orders/7", xfccUnder(1)[0])
	f.Add("/admin?_method=\xff", "x-original-url:/orders/7,")
	_, a := newAuthzAgent()
	f.Fuzz(func(t *testing.T, path, header string) {
		if (authzCall{authzOther, authzTo, "80", path, []string{header}}).ask(t, a).Status.Code == 0 {
			t.Error("a source without a rule got in")
		}
	})
}

// rawHeaders encodes lines of the form name:value as Envoy does with encode_raw_headers.
func rawHeaders(lines ...string) []byte {
	m := new(envoyv1.HeaderMap)
	for _, line := range lines {
		name, value, _ := strings.Cut(line[1:], ":")
		m.Headers = append(m.Headers, &envoyv1.HeaderValue{Key: []byte(line[:1] + name), RawValue: []byte(value)})
	}
	wire, _ := proto.MarshalOptions{}.MarshalAppend([]byte{}, m)
	return wire
}

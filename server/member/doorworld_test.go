package member

import (
	"context"
	"crypto/ecdsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"maps"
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
	"github.com/go-jose/go-jose/v4/jwt"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	authv1 "k8s.io/api/authentication/v1"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/store"
)

// doorWorld has three members with every port open. The way to the last one can be held up, so that it lags.
type doorWorld struct {
	*acmeWorld
	socket  *grpc.ClientConn // of the first member
	held    sync.RWMutex     // locked while nothing reaches the last member from the others
	lagging *testMember      // the last member, while held is locked
	sources atomic.Uint32
	// brokersAgent is an agent that stays served.
	brokersAgent *tls.Certificate
}

// newDoorWorld names the tenants' admins, clusters and providers in the members' configuration.
func newDoorWorld(t *testing.T, tenants []string) *doorWorld {
	t.Helper()
	w := &doorWorld{acmeWorld: &acmeWorld{t: t, dir: shortDir(t)}}
	web := httptest.NewTLSServer(nil) // for its certificate
	web.Close()
	key, err := x509.MarshalPKCS8PrivateKey(web.TLS.Certificates[0].PrivateKey)
	w.must(err)
	certFile := w.write("web.pem", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: web.Certificate().Raw}))
	keyFile := w.write("web.key", pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}))
	common := "shared_addresses: [127.0.0.1]\nadmin:\n  ids:\n"
	var audiences, clusters, providers string
	for _, name := range tenants {
		common += "  - {id: " + tenantID(name, "listed") + ", role: operator}\n"
		audiences += name + "-watched: [vault], "
		clusters += name + "-watched, "
		providers += name + "-ci, " + name + "-sso, "
	}
	vault := fmt.Sprintf("cert_file: %s, key_file: %s, kube_audiences: {%s}, kube_account_tokens: [%s], "+
		"providers: [%s]", certFile, keyFile, audiences, clusters, providers)
	t.Cleanup(func() {
		for i := range w.members {
			w.stop(i)
		}
	})
	for i := range 3 {
		more := common + fmt.Sprintf("acme_server: {listen: %q, url: 'https://ca.test:9443'}\n"+
			"vault_api: {listen: %q, %s}\n", freeAddress(t), freeAddress(t), vault)
		if i > 0 {
			token, err := w.members[0].adminClient(t).CreateToken(t.Context(),
				&adminv1.CreateTokenRequest{Purpose: identity.JoinServer})
			w.must(err)
			more += "join_token_file: " + w.write(fmt.Sprint("token", i), []byte(token.Token)) + "\n"
		}
		prepare := keepLeader
		if i == 2 {
			front, err := net.Listen("tcp", "127.0.0.1:0")
			w.must(err)
			t.Cleanup(func() { front.Close() })
			more += "advertise: " + front.Addr().String() + "\n"
			prepare = func(m *member) {
				keepLeader(m)
				go w.relay(front, m.c.Listen)
			}
		}
		w.members = append(w.members, startHere(t, w.dir, fmt.Sprint("ca-", i), more, prepare))
	}
	first := w.members[0]
	until(t, "every member votes, at the newest level", func() bool {
		votes := 0
		for _, m := range first.node.Members() {
			if m.Voter {
				votes++
			}
		}
		return votes == len(w.members) && first.store.Level() == store.Level
	})
	w.socket = first.adminConn(t)
	w.admin = adminv1.NewACMEClient(w.socket)
	w.http = &http.Client{Transport: &http.Transport{
		DisableKeepAlives: true, TLSClientConfig: &tls.Config{RootCAs: w.currentRoots()},
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return w.dialer().DialContext(ctx, "tcp", first.c.ACMEServer.Listen)
		},
	}}
	return w
}

// keepLeader prevents the election that follows when a busy machine stalls the members for a second. A write that is
// under way would end with an unknown outcome, and most writes of this test cannot be repeated.
func keepLeader(m *member) { m.hooks.heartbeatTimeout = 10 * time.Second }

func (w *doorWorld) write(name string, data []byte) (path string) {
	path = filepath.Join(w.dir, name)
	w.must(os.WriteFile(path, data, 0o600))
	return path
}

// ok takes the results of a call whose answer is not needed.
func (w *doorWorld) ok(_ any, err error) {
	w.t.Helper()
	w.must(err)
}

// relay passes the connections of front on to an address, except while held is locked.
func (w *doorWorld) relay(front net.Listener, to string) {
	pass := func(to, from net.Conn) {
		defer to.Close()
		_, _ = io.Copy(heldWriter{to, &w.held}, from)
	}
	for {
		in, err := front.Accept()
		if err != nil {
			return
		}
		out, err := net.Dial("tcp", to)
		if err != nil {
			in.Close()
			continue
		}
		go pass(in, out)
		go pass(out, in)
	}
}

type heldWriter struct {
	to   io.Writer
	held *sync.RWMutex
}

func (h heldWriter) Write(p []byte) (int, error) {
	h.held.RLock()
	to := h.to
	h.held.RUnlock()
	return to.Write(p)
}

// dialer dials from another loopback address each time, because members limit the calls of one address.
func (w *doorWorld) dialer() *net.Dialer {
	n := w.sources.Add(1)
	return &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 1, byte(n>>8), byte(n))}}
}

func clientTLS(cert *tls.Certificate, protocols ...string) *tls.Config {
	conf := &tls.Config{NextProtos: protocols, InsecureSkipVerify: true, CurvePreferences: []tls.CurveID{tls.CurveP256}}
	if cert != nil {
		conf.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return cert, nil }
	}
	return conf
}

// dial connects to a member's own port. The caller closes the connection.
func (w *doorWorld) dial(m *testMember, cert *tls.Certificate, protocol string) *grpc.ClientConn {
	conn, err := grpc.NewClient("passthrough:///"+m.c.Listen, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			return (&tls.Dialer{NetDialer: w.dialer(), Config: clientTLS(cert, protocol)}).DialContext(ctx, "tcp", addr)
		}))
	if err != nil {
		panic(err) // the options are constant
	}
	return conn
}

// vault calls the port for Vault's clients, and returns the status and the token in the answer.
func (w *doorWorld) vault(m *testMember, cert *tls.Certificate, token, path, body string) (int, string, error) {
	req, err := http.NewRequestWithContext(w.t.Context(), http.MethodPost,
		"https://"+m.c.VaultAPI.Listen+"/v1/"+path, strings.NewReader(body))
	if err != nil {
		return 0, "", err
	}
	req.Header.Set("X-Vault-Token", token)
	res, err := (&http.Transport{
		DisableKeepAlives: true, DialContext: w.dialer().DialContext, TLSClientConfig: clientTLS(cert),
	}).RoundTrip(req)
	if err != nil {
		return 0, "", err
	}
	defer res.Body.Close()
	var answer struct {
		Auth struct {
			Token string `json:"client_token"`
		}
	}
	err = json.NewDecoder(res.Body).Decode(&answer)
	return res.StatusCode, answer.Auth.Token, err
}

// catchUp returns when the members have every write.
func (w *doorWorld) catchUp(members ...*testMember) {
	for _, m := range members {
		until(w.t, m.c.Name+" has caught up", func() bool { return m.node.ReadBarrier(w.t.Context()) == nil })
	}
}

// tokenIssuer signs tokens as a kube cluster or an identity provider does.
type tokenIssuer struct {
	w    *doorWorld
	name string
	key  *ecdsa.PrivateKey
}

func (w *doorWorld) issuer(name string) tokenIssuer { return tokenIssuer{w, name, newKey(w.t)} }

func (i tokenIssuer) url() string { return "https://" + i.name + ".test" }

func (i tokenIssuer) jwks() []byte {
	raw, err := json.Marshal(jose.JSONWebKeySet{
		Keys: []jose.JSONWebKey{{Key: i.key.Public(), KeyID: i.name, Algorithm: "ES256", Use: "sig"}},
	})
	i.w.must(err)
	return raw
}

func (i tokenIssuer) token(more map[string]any) string {
	now := time.Now().Unix()
	claims := map[string]any{"iss": i.url(), "aud": "countersign", "iat": now, "nbf": now, "exp": now + 3600}
	maps.Copy(claims, more)
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: i.key},
		new(jose.SignerOptions).WithHeader("kid", i.name))
	i.w.must(err)
	token, err := jwt.Signed(signer).Claims(claims).Serialize()
	i.w.must(err)
	return token
}

func (i tokenIssuer) podUID(name string) string { return i.name + "-" + name }

// podToken is that of a pod on the node n1, which is named as its service account.
func (i tokenIssuer) podToken(name string) string { return i.accountToken(name, "countersign", true) }

func (i tokenIssuer) accountToken(name, audience string, bound bool) string {
	named := func(name, uid string) map[string]string { return map[string]string{"name": name, "uid": uid} }
	claim := map[string]any{"namespace": "shop", "serviceaccount": named(name, "sa")}
	if bound {
		claim["pod"], claim["node"] = named(name, i.podUID(name)), named("n1", "n1")
	}
	return i.token(map[string]any{"sub": "system:serviceaccount:shop:" + name, "aud": audience, "kubernetes.io": claim})
}

// review answers a TokenReview by the token's signature.
func (i tokenIssuer) review(body io.Reader) (r authv1.TokenReview) {
	var claims struct {
		Subject    string `json:"sub"`
		Kubernetes struct {
			Pod map[string]string `json:"pod"`
		} `json:"kubernetes.io"`
	}
	_ = json.NewDecoder(body).Decode(&r) // an empty token is rejected below
	token, err := jwt.ParseSigned(r.Spec.Token, []jose.SignatureAlgorithm{jose.ES256})
	if err != nil || token.Claims(i.key.Public(), &claims) != nil {
		return r
	}

	r.Status.Authenticated, r.Status.Audiences, r.Status.User.Username = true, r.Spec.Audiences, claims.Subject
	if pod := claims.Kubernetes.Pod; pod != nil {
		const extra = "authentication.kubernetes.io/"
		r.Status.User.Extra = map[string]authv1.ExtraValue{
			extra + "pod-name": {pod["name"]}, extra + "pod-uid": {pod["uid"]},
			extra + "node-name": {"n1"}, extra + "node-uid": {"n1"},
		}
	}
	return r
}

// apiServer lists the pods of a kube cluster. All but the first end when ended is closed. It returns a kubeconfig.
func (i tokenIssuer) apiServer(ended <-chan struct{}, pods ...string) string {
	object := func(kind string, metadata map[string]string) map[string]any {
		return map[string]any{"kind": kind, "apiVersion": "meta.k8s.io/v1", "metadata": metadata}
	}
	var items []any
	for _, name := range pods {
		items = append(items, object("PartialObjectMetadata",
			map[string]string{"namespace": "shop", "name": name, "uid": i.podUID(name), "resourceVersion": "1"}))
	}
	s := httptest.NewTLSServer(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		rw.Header().Set("Content-Type", "application/json")
		switch out := json.NewEncoder(rw); {
		case strings.HasSuffix(r.URL.Path, "/tokenreviews"):
			_ = out.Encode(i.review(r.Body))
		case r.URL.Path != "/api/v1/pods":
			http.NotFound(rw, r)
		case !r.URL.Query().Has("watch"):
			list := object("PartialObjectMetadataList", map[string]string{"resourceVersion": "1"})
			list["items"] = items
			_ = out.Encode(list)
		default:
			_ = http.NewResponseController(rw).Flush()
			select {
			case <-r.Context().Done():
				return
			case <-ended:
			}
			for _, pod := range items[1:] {
				_ = out.Encode(map[string]any{"type": "DELETED", "object": pod})
			}
			_ = http.NewResponseController(rw).Flush()
			<-r.Context().Done()
		}
	}))
	i.w.t.Cleanup(func() { s.Config.Close() })
	ca := i.w.write(i.name+".pem", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Certificate().Raw}))
	return i.w.write(i.name+".yaml", fmt.Appendf(nil, "apiVersion: v1\nkind: Config\ncurrent-context: c\n"+
		"clusters: [{name: c, cluster: {server: %q, certificate-authority: %q}}]\n"+
		"users: [{name: c, user: {token: t}}]\ncontexts: [{name: c, context: {cluster: c, user: c}}]\n", s.URL, ca))
}

package kubejoin

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"log"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"path"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
)

const firstToken = "the-token-of-the-operator's-join"

// world is an API server, and the state with its one cluster.
type world struct {
	State
	*Service
	k        identity.KubeCluster
	records  int
	auditErr error
	twin     string
	facts    Facts

	authorities []identity.Authority // the active one first
	foreign     []identity.Foreign

	mu      sync.Mutex
	now     time.Time
	life    time.Duration        // the most that the API server grants
	objects map[string]string    // by the last part of their path; the others are forbidden
	tokens  map[string]time.Time // with their expiry
	kid     string               // the published keys, separated by spaces
	signer  string               // the kid of new tokens; empty: they are no JWTs
	claims  string               // of new tokens, as the members of a JSON object
	hiccup  bool                 // the next request is refused
}

func newWorld(t *testing.T) *world {
	w := &world{now: time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC), life: 24 * time.Hour, kid: "one"}
	w.tokens = map[string]time.Time{firstToken: w.now.Add(10 * time.Minute)}
	w.facts = Facts{
		Agents: map[string]Agents{"edge": {Connected: 1}}, Sidecars: func() []string { return nil },
	}
	w.install(`"tokenSeconds": "86400"`)
	api := httptest.NewUnstartedServer(w)
	api.Config.ErrorLog = log.New(io.Discard, "", 0)
	api.StartTLS()
	t.Cleanup(api.Close)
	w.k = identity.KubeCluster{
		Name: "edge", Kubeconfig: identity.KubeconfigJoined, APIServer: api.URL, Issuer: api.URL + "/issuer",
		CAPEM: pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: api.Certificate().Raw}),
	}
	w.Service = New(Config{
		Self: peers.Self{
			TrustDomain: spiffeid.RequireTrustDomainFromString("example.org"), MemberID: "m",
			Now: func() time.Time { return w.pass(0) }, Log: slog.New(slog.DiscardHandler),
		},
		State: w, SameKeys: func(*identity.KubeCluster) string { return w.twin },
		Seal:   func(text, ad []byte) ([]byte, error) { return append(ad, text...), nil },
		Open:   func(text, ad []byte) ([]byte, error) { return bytes.Clone(bytes.TrimPrefix(text, ad)), nil },
		Record: func(context.Context, ...audit.Event) error { w.records++; return w.auditErr },
	})
	return w
}

func (w *world) pass(d time.Duration) time.Time {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.now = w.now.Add(d)
	return w.now
}

func (w *world) set(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	f()
}

func (w *world) ServeHTTP(out http.ResponseWriter, r *http.Request) {
	w.mu.Lock()
	defer w.mu.Unlock()
	token := strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ")
	keys := func(kids string) {
		var all []string
		for kid := range strings.FieldsSeq(kids) {
			all = append(all, fmt.Sprintf(`{"kty": "EC", "kid": %q, "crv": "P-256",
			"x": "MKBCTNIcKUSDii11ySs3526iDZ8AiTo7Tu6KPAqv7D4",
			"y": "4Etl6SRW2YiLUrN5vfvVHuhp7x8PxltmWWlbbM4IFyM"}`, kid))
		}
		fmt.Fprintf(out, `{"keys": [%s]}`, strings.Join(all, ","))
	}
	switch issuer := "https://" + r.Host + "/issuer"; {
	case token == "" && r.URL.Path == "/issuer/.well-known/openid-configuration":
		fmt.Fprintf(out, `{"issuer": %q, "jwks_uri": %q}`, issuer, issuer+"/keys")
	case token == "" && r.URL.Path == "/issuer/keys":
		keys("of-the-issuer")
	case !w.now.Before(w.tokens[token]) || w.hiccup:
		w.hiccup = false
		out.WriteHeader(http.StatusUnauthorized)
		fmt.Fprintf(out, `{"kind": "Status", "reason": "Unauthorized", "code": 401, "message": %q}`, "bad: "+token)
	case r.URL.Path == "/openid/v1/jwks":
		keys(w.kid)
	case r.URL.Path == "/api/v1/namespaces/ns/serviceaccounts/sa/token":
		token = fmt.Sprint("a-token-of-the-members-", len(w.tokens))
		if w.signer != "" {
			encode := base64.RawURLEncoding.EncodeToString
			token = encode([]byte(`{"alg":"ES256","kid":"`+w.signer+`"}`)) + "." + encode([]byte("{"+w.claims+"}")) +
				"." + encode([]byte(token))
		}
		var ask struct {
			Spec struct{ ExpirationSeconds int }
		}
		json.NewDecoder(r.Body).Decode(&ask)
		w.tokens[token] = w.now.Add(min(w.life, time.Duration(ask.Spec.ExpirationSeconds)*time.Second))
		fmt.Fprintf(out, `{"status": {"token": %q, "expirationTimestamp": %q}}`, token,
			w.tokens[token].Format(time.RFC3339))
	case w.objects[path.Base(r.URL.Path)] != "":
		fmt.Fprint(out, w.objects[path.Base(r.URL.Path)])
	default:
		out.WriteHeader(http.StatusForbidden)
		fmt.Fprint(out, `{"kind": "Status", "reason": "Forbidden", "code": 403}`)
	}
}

// install describes a chart with agents, and with these further items.
func (w *world) install(items string) {
	w.objects = map[string]string{"countersign-joined": `{"data": {"agents": "true", ` + items + `}}`}
}

func (w *world) KubeClusters() []identity.KubeCluster { return []identity.KubeCluster{w.k} }

func (w *world) Authorities() []identity.Authority { return w.authorities }

func (w *world) Foreign() []identity.Foreign { return w.foreign }

func (w *world) RenewKubeCredential(_ context.Context, _ string, _ uint64, c identity.KubeCredential) error {
	w.k.Credential = c
	return nil
}

func (w *world) finding() string {
	all := w.Assess(context.Background(), w.facts)["edge"]
	if len(all) == 0 {
		return ""
	}
	return all[0].Severity + ": " + all[0].Problem + ": " + all[0].Remedy
}

func TestRenewalRotationAndLapse(t *testing.T) {
	for _, life := range []time.Duration{24 * time.Hour, time.Hour} {
		w := newWorld(t)
		w.set(func() { w.install(fmt.Sprintf(`"tokenSeconds": "%.0f"`, life.Seconds())) })
		refresh := func() error { return w.refresh(t.Context(), &w.KubeClusters()[0]) }
		finds := func(want string) {
			t.Helper()
			if got := w.finding(); !strings.HasPrefix(got, want) || (want == "") != (got == "") ||
				want != "" && !strings.Contains(got, "countersign kube join edge") {
				t.Errorf("check says %q, want %q", got, want)
			}
		}
		finds("error: the members have no token")
		if err := w.Admit(t.Context(), &w.k, "ns/sa", []byte(firstToken)); err != nil {
			t.Fatal(err)
		}
		if bytes.Contains(w.k.Credential.SealedToken, []byte(firstToken)) {
			t.Error("the operator's token is kept")
		}
		if err := refresh(); err != nil || w.records != 0 {
			t.Errorf("with nothing due: %d records, %v", w.records, err)
		}
		for range 5 { // for longer than one token lasts
			now := w.pass(life / 2)
			finds("warning: the leader cannot renew")
			if err := refresh(); err != nil || !w.k.Credential.ExpiresAt.Equal(now.Add(life)) {
				t.Fatalf("at %v the token lasts until %v: %v", now, w.k.Credential.ExpiresAt, err)
			}
			finds("")
		}
		w.set(func() { w.kid = "two" })
		stored := func() bool { return bytes.Contains(w.k.Credential.JWKS, []byte(`"two"`)) }
		if w.auditErr = errors.New("the disk is full"); refresh() == nil || stored() {
			t.Error("keys were stored without a record")
		}
		if w.auditErr = nil; refresh() != nil || !stored() {
			t.Errorf("after a rotation the keys are %s", w.k.Credential.JWKS)
		}
		w.pass(life)
		if err := refresh(); err == nil || strings.Contains(err.Error(), "a-token-of") || !stored() {
			t.Errorf("after a lapse: %v, and the keys are %s", err, w.k.Credential.JWKS)
		}
		finds("error: the members' token for the cluster's API server expired")
	}
}

func TestAdmitRefuses(t *testing.T) {
	for _, tc := range []struct {
		edit                 func(*world)
		account, token, want string
	}{
		{func(w *world) { w.k.CAPEM = nil }, "ns/sa", "", "current CA certificate with --ca-file"},
		{func(w *world) { w.k.APIServerName = "other.test" }, "ns/sa", "", "works only on the cluster's own machine"},
		{func(w *world) { w.k.APIServerName = "other.test" }, "ns/sa", firstToken, "--api-server-name"},
		{func(*world) {}, "ns/sa", "the-token-of-another-cluster", "cannot use the service account token"},
		{func(*world) {}, "ns/../sa", firstToken, "namespace/serviceaccount"},
		{func(w *world) { w.twin = "hub" }, "ns/sa", firstToken, `same signing key as Kubernetes cluster "hub"`},
	} {
		w := newWorld(t)
		tc.edit(w)
		err := w.Admit(t.Context(), &w.k, tc.account, []byte(tc.token))
		if !errors.Is(err, identity.ErrPrecondition) || !strings.Contains(err.Error(), tc.want) ||
			strings.Contains(err.Error(), "the-token-of") {
			t.Errorf("got %v, want %q and no token", err, tc.want)
		}
	}
}

func TestAdmitWantsTheSigningKeyPublished(t *testing.T) {
	for kid, refused := range map[string]bool{"one": false, "of-the-issuer": false, "unpublished": true} {
		w := newWorld(t)
		token := base64.RawURLEncoding.EncodeToString([]byte(`{"alg":"ES256","kid":"`+kid+`"}`)) + ".e30.c2ln"
		w.set(func() { w.tokens[token] = w.now.Add(time.Minute) })
		err := w.Admit(t.Context(), &w.k, "ns/sa", []byte(token))
		if (err != nil) != refused || (refused && !strings.Contains(err.Error(), "missing from the OIDC issuer's")) {
			t.Errorf("with key %s: %v", kid, err)
		}
		if stored := w.k.Credential.JWKS; bytes.Contains(stored, []byte(`"`+kid+`"`)) == refused {
			t.Errorf("with key %s, the keys are %s", kid, stored)
		}
	}
}

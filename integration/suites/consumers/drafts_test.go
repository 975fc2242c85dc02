//go:build integration

package consumers

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/spiffebundle"
	"github.com/spiffe/go-spiffe/v2/exp/bundle/witbundle"
	"github.com/spiffe/go-spiffe/v2/exp/svid/witsvid"
	"github.com/spiffe/go-spiffe/v2/exp/witwpt"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/ca/federation"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// draftsPage returns the blocks of YAML under a heading of the manual.
func draftsPage(t *testing.T, heading string) []string {
	text, err := os.ReadFile("../docs/previews/spiffe-drafts.md")
	if err != nil {
		t.Fatal(err)
	}
	w := &consumerWorld{AccessWorld: &harness.AccessWorld{World: &harness.World{T: t}}}
	r := &consumerRecipes{w, "spiffe-drafts.md", string(text), map[string]string{pageDomain: harness.TrustDomain}}
	return r.blocks(heading, "yaml")
}

// witWorld has WIT-SVIDs on, and the test is the workload "web".
type witWorld struct {
	*consumerWorld
	client *workloadapi.Client
	web    *consumerPeer
}

func newWITWorld(t *testing.T, edits ...func(*cluster.Cluster)) *witWorld {
	on := draftsPage(t, "WIT-SVIDs")[0]
	w := &witWorld{consumerWorld: newConsumerWorld(t, append([]func(*cluster.Cluster){func(c *cluster.Cluster) {
		c.ServerYAML += on
		c.AgentYAML += on
	}}, edits...)...)}
	w.web = w.peer("web")
	var err error
	w.client, err = workloadapi.New(w.Ctx, workloadapi.WithAddr(w.Node.Endpoint()))
	w.Must(err)
	t.Cleanup(func() { w.client.Close() })
	return w
}

func (w *witWorld) wit() (*witsvid.SVID, *witbundle.Set) {
	w.T.Helper()
	svid, err := w.client.FetchWITSVID(w.Ctx, "")
	w.Must(err)
	bundles, err := w.client.FetchWITBundles(w.Ctx)
	w.Must(err)
	return svid, bundles
}

// presentWIT shows a WIT-SVID with a proof, as one workload does to another.
func presentWIT(ctx context.Context, svid *witsvid.SVID, bundles witbundle.Source) error {
	const target = "https://db.shop/orders"
	proof, err := witwpt.Mint(svid, target)
	if err != nil {
		return err
	}
	audience, err := witwpt.AcceptAudience(target)
	if err == nil {
		_, err = witwpt.Verify(ctx, svid.Marshal(), proof, bundles, audience)
	}
	return err
}

func wantDraftCode(t *testing.T, what string, err error, want codes.Code) {
	t.Helper()
	if status.Code(err) != want {
		t.Errorf("%s: got %v, want %v", what, err, want)
	}
}

// WIT-SVID sections 2 and 3. We validate no WIT-SVIDs for others; package wit shows that a future nbf is refused.
func TestConformance37WITHeaderAndClaims(t *testing.T) {
	t.Parallel()
	w := newWITWorld(t)
	svid, bundles := w.wit()
	got, err := witsvid.ParseAndValidate(svid.Marshal(), bundles)
	w.Must(err)
	first, _, _ := strings.Cut(svid.Marshal(), ".")
	header, err := base64.RawURLEncoding.DecodeString(first)
	want := fmt.Sprintf(`{"alg":"ES256","kid":%q,"typ":"wit+jwt"}`, got.KeyID)
	if err != nil || string(header) != want {
		t.Errorf("header %s, want %s", header, want)
	}
	if got.ID.String() != w.IDOf("web") || got.ConfirmationAlgorithm() != "ES256" || len(got.Claims) != 6 ||
		got.Claims["_revision"] == nil ||
		got.Claims["aud"] != nil || got.Claims["iss"] != nil || time.Until(got.Expiry) <= 0 {
		t.Errorf("claims: %v", got.Claims)
	}
	records := w.MustAdmin("audit", "query", "--action", "issue.wit", "-o", "json")
	if !strings.Contains(records, got.Claims["jti"].(string)) || strings.Contains(records, svid.Marshal()) {
		t.Errorf("the audit log must have the jti and not the token: %s", records)
	}
}

// WIT-SVID sections 5, 6.1 and 7.1.
func TestConformance38WITIsNoBearerToken(t *testing.T) {
	t.Parallel()
	public, vault, dir := harness.FreeAddress(t), harness.FreeAddress(t), t.TempDir()
	harness.WebPKI(t, dir)
	w := newWITWorld(t, func(c *cluster.Cluster) {
		files := fmt.Sprintf("cert_file: %q, key_file: %q",
			filepath.Join(dir, "web.pem"), filepath.Join(dir, "web.key"))
		c.ServerYAML += fmt.Sprintf("public: {listen: %q, url: %q, tls: {%s}}\noidc: {issuer: %[2]q}\n"+
			"vault_api: {listen: %[4]q, %[3]s}\n", public, "https://"+public, files, vault)
	})
	svid, bundles := w.wit()
	w.Must(presentWIT(w.Ctx, svid, bundles))
	stolen := *svid
	other, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	w.Must(err)
	stolen.PrivateKey, stolen.PublicKey = other, other.Public()
	if presentWIT(w.Ctx, &stolen, bundles) == nil {
		t.Error("the token passed without its key")
	}

	audience := "vault." + w.TrustDomain
	jwt, err := w.client.FetchJWTSVID(w.Ctx, jwtsvid.Params{Audience: audience})
	w.Must(err)
	_, err = w.client.ValidateJWTSVID(w.Ctx, svid.Marshal(), audience)
	wantDraftCode(t, "ValidateJWTSVID of a WIT-SVID", err, codes.InvalidArgument)
	if _, err := witsvid.ParseAndValidate(jwt.Marshal(), bundles); err == nil {
		t.Error("a JWT-SVID passed as a WIT-SVID")
	}
	roots, err := os.ReadFile(filepath.Join(dir, "ca.pem"))
	w.Must(err)
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(roots)
	client := &http.Client{Transport: &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: pool}, DisableKeepAlives: true,
	}}
	read := func(res *http.Response, err error) (int, []byte) {
		t.Helper()
		w.Must(err)
		defer res.Body.Close()
		body, err := io.ReadAll(res.Body)
		w.Must(err)
		return res.StatusCode, body
	}
	for token, good := range map[string]bool{jwt.Marshal(): true, svid.Marshal(): false} {
		code, _ := read(client.Post("https://"+vault+"/v1/auth/jwt/login", "application/json",
			strings.NewReader(fmt.Sprintf(`{"jwt":%q}`, token))))
		if (code == http.StatusOK) != good {
			t.Errorf("a login at Vault's port (with the JWT-SVID: %v): status %d", good, code)
		}
	}
	_, keysPath := federation.OIDCPaths("https://" + public)
	if code, keys := read(client.Get("https://" + public + keysPath)); code != http.StatusOK ||
		strings.Contains(string(keys), svid.KeyID) {
		t.Errorf("OIDC's keys must lack the WIT-SVID's kid: %d %s", code, keys)
	}

	td := spiffeid.RequireTrustDomainFromString(w.TrustDomain)
	_, document := read(client.Get("https://" + public + federation.EndpointPath))
	published, err := spiffebundle.Parse(td, document)
	w.Must(err)
	w.Must(presentWIT(w.Ctx, svid, published))
	if published.HasJWTAuthority(svid.KeyID) || strings.Count(string(document), `"`+svid.KeyID+`"`) != 1 {
		t.Errorf("the kid is not unique: %s", document)
	}
	if b, err := federation.Parse(td, document); err != nil || len(b.JWT) != 1 || b.JWT[svid.KeyID] != nil {
		t.Errorf("a partner that knows no WIT-SVIDs reads %v, %v", b, err)
	}
}

// witWatcher keeps the newest of what both streams have sent.
type witWatcher struct {
	svid    atomic.Pointer[witsvid.SVID]
	bundles atomic.Pointer[witbundle.Set]
	failed  atomic.Pointer[error] // the first error
}

func (x *witWatcher) OnWITSVIDsUpdate(all []*witsvid.SVID) { x.svid.Store(all[0]) }

func (x *witWatcher) OnWITSVIDsWatchError(err error) { x.failed.CompareAndSwap(nil, &err) }

func (x *witWatcher) OnWITBundlesUpdate(s *witbundle.Set) { x.bundles.Store(s) }

func (x *witWatcher) OnWITBundlesWatchError(err error) { x.failed.CompareAndSwap(nil, &err) }

func (w *witWorld) watchWITs() *witWatcher {
	x := &witWatcher{}
	go func() { _ = w.client.WatchWITSVIDs(w.Ctx, x, "") }()
	go func() { _ = w.client.WatchWITBundles(w.Ctx, x) }()
	w.holds("both streams answer", func() bool { return x.svid.Load() != nil && x.bundles.Load() != nil })
	return x
}

func (w *consumerWorld) holds(what string, ok func() bool) {
	w.T.Helper()
	w.Eventually(what, func() error {
		if !ok() {
			return fmt.Errorf("not yet")
		}
		return nil
	})
}

// Workload API section 7.
func TestConformance39WITStreams(t *testing.T) {
	t.Parallel()
	t.Run("on", func(t *testing.T) {
		w := newWITWorld(t)
		x := w.watchWITs()
		_, err := w.client.FetchWITSVID(w.Ctx, w.IDOf("db"))
		wantDraftCode(t, "another's ID", err, codes.PermissionDenied)

		old := x.svid.Load() // it lasts five minutes, so only the taint can replace it
		w.MustAdmin("bundle", "prepare", "--kind", "jwt")
		w.Eventually("the new key is activated", func() error {
			_, err := w.Admin(w.Ctx, "bundle", "activate", "--kind", "jwt")
			return err
		})
		authority := strings.TrimPrefix(old.KeyID, "wit.")
		w.refuses("revoking the key of a live WIT-SVID", func() error {
			_, err := w.Admin(w.Ctx, "bundle", "revoke", "--kind", "jwt", authority)
			return err
		}, "signed SVIDs that may still be valid")
		w.MustAdmin("bundle", "taint", "--kind", "jwt")
		w.holds("a token of the new key arrives", func() bool {
			return x.svid.Load().KeyID != old.KeyID && presentWIT(w.Ctx, x.svid.Load(), x.bundles.Load()) == nil
		})
		if x.svid.Load().PublicKey.(*ecdsa.PublicKey).Equal(old.PublicKey) || x.failed.Load() != nil {
			t.Error("the workload's key stayed, or a stream failed")
		}

		second := w.peerEntry("second")
		w.holds("a second identity arrives", func() bool {
			_, err := w.client.FetchWITSVID(w.Ctx, w.IDOf("second"))
			return err == nil
		})
		y := &witWatcher{}
		go func() { _ = w.client.WatchWITSVIDs(w.Ctx, y, w.IDOf("second")) }()
		w.holds("its stream answers", func() bool { return y.svid.Load() != nil })
		w.MustAdmin("entry", "delete", second)
		w.holds("its stream ends", func() bool { return y.failed.Load() != nil })
		wantDraftCode(t, "a lost identity", *y.failed.Load(), codes.PermissionDenied)
	})
	t.Run("off on the members", func(t *testing.T) {
		w := newWITWorld(t, func(c *cluster.Cluster) { c.ServerYAML = "" })
		_, err := w.client.FetchWITSVID(w.Ctx, "")
		wantDraftCode(t, "FetchWITSVID", err, codes.Unimplemented)
	})
	t.Run("off on the agent", func(t *testing.T) {
		w := newWITWorld(t, func(c *cluster.Cluster) { c.AgentYAML = "" })
		_, err := w.client.FetchWITSVID(w.Ctx, "")
		wantDraftCode(t, "FetchWITSVID", err, codes.Unimplemented)
		_, err = w.client.FetchWITBundles(w.Ctx)
		wantDraftCode(t, "FetchWITBundles", err, codes.Unimplemented)
	})
}

// peerEntry gives the test one more identity, and returns the entry's ID.
func (w *consumerWorld) peerEntry(name string) string {
	self, err := os.Executable()
	w.Must(err)
	return w.entryOf(name, []string{"-s", "unix:path:" + self, "-s", "agent:kind:join_token"})
}

// The streams of WIT-SVIDs and of a broker renew, and never hold anything that a peer would refuse.
func TestConsumerDraftsRotate(t *testing.T) {
	harness.Slow(t)
	w := newBrokerWorld(t, func(c *cluster.Cluster) { c.ServerYAML += "jwt_ttl: 10s\n" })
	x := w.watchWITs()
	first := x.svid.Load()
	source, err := w.broker.NewX509Source(w.Ctx, pidReference(w.pod("db")))
	w.Must(err)
	defer source.Close()
	server := w.web.serve()
	show := func() error {
		if svid := x.svid.Load(); time.Now().Before(svid.Expiry) {
			return presentWIT(w.Ctx, svid, x.bundles.Load())
		}
		return fmt.Errorf("the token has expired")
	}
	w.MustAdmin("bundle", "rotate", "--kind", "jwt")
	w.rotateUnder(consumerLoads{
		"WIT": show,
		"broker": httpLoad("https://"+server, tlsconfig.MTLSClientConfig(source, source, tlsconfig.AuthorizeAny()),
			w.IDOf("db")),
	})
	w.holds("the old key has left the WIT bundle", func() bool {
		w.Must(show())
		return !x.bundles.Load().Bundles()[0].HasWITAuthority(first.KeyID)
	})
	if err := x.failed.Load(); err != nil {
		t.Errorf("a stream failed: %v", *err)
	}
}

package files

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/spiffe/go-spiffe/v2/bundle/jwtbundle"
	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/identity"
)

// rig is a runner whose agent is the test. DIR in its configuration is a new folder.
type rig struct {
	*runner
	t          *testing.T
	dir        string
	noTokens   atomic.Bool
	keyID      atomic.Pointer[string] // if set, tokens name it and last an hour
	watchesJWT atomic.Bool
}

func newRig(t *testing.T, parse func([]byte) (*Config, error), text string) *rig {
	r := &rig{t: t, dir: t.TempDir()}
	c, err := parse([]byte(strings.ReplaceAll(text, "DIR", r.dir)))
	must(t, err)
	r.runner = newRunner(c, r, slog.New(slog.DiscardHandler), 5*time.Millisecond)
	return r
}

func folderRig(t *testing.T, settings string) *rig {
	return newRig(t, parseYAML, "version: 1\nfolders: [{path: DIR, "+settings+"}]")
}

func (r *rig) start() {
	ended := make(chan error)
	go func() { ended <- r.run(r.t.Context()) }()
	r.t.Cleanup(func() { must(r.t, <-ended) })
}

func (r *rig) WatchX509Context(ctx context.Context, _ workloadapi.X509ContextWatcher) error {
	<-ctx.Done()
	return ctx.Err()
}

func (r *rig) WatchX509Bundles(ctx context.Context, _ workloadapi.X509BundleWatcher) error {
	return r.WatchX509Context(ctx, nil)
}

func (r *rig) WatchJWTBundles(ctx context.Context, _ workloadapi.JWTBundleWatcher) error {
	r.watchesJWT.Store(true)
	return r.WatchX509Context(ctx, nil)
}

// FetchJWTSVID returns a token that is soon due for renewal.
func (r *rig) FetchJWTSVID(_ context.Context, p jwtsvid.Params) (*jwtsvid.SVID, error) {
	if r.noTokens.Load() {
		return nil, status.Error(codes.Unavailable, "no member")
	}
	options, keyID := new(jose.SignerOptions), r.keyID.Load()
	if keyID != nil {
		options.WithHeader("kid", *keyID)
	}
	signer, _ := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: ecKey()}, options)
	token, _ := jwt.Signed(signer).Claims(jwt.Claims{
		Subject: p.Subject.String(), Audience: []string{p.Audience},
		Expiry: jwt.NewNumericDate(time.Now().Add(time.Hour)),
	}).Serialize()
	s, err := jwtsvid.ParseInsecure(token, []string{p.Audience})
	if err == nil && keyID == nil {
		s.Expiry = time.Now().Add(50 * time.Millisecond)
	}
	return s, err
}

func ecKey() crypto.Signer {
	key, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	return key
}

// issue gives the process the identities "other" and "web", and a bundle for each of the partners.
func (r *rig) issue(key crypto.Signer, partners ...string) {
	x := &workloadapi.X509Context{Bundles: x509bundle.NewSet()}
	certificate := func(key crypto.Signer) []*x509.Certificate {
		template := &x509.Certificate{NotAfter: time.Now().Add(time.Hour)}
		der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
		must(r.t, err)
		certs, _ := x509.ParseCertificates(der)
		return certs
	}
	for _, name := range []string{"other", "web"} {
		x.SVIDs = append(x.SVIDs, &x509svid.SVID{
			ID: spiffeid.RequireFromString("spiffe://example.org/" + name), Hint: name, PrivateKey: key,
			Certificates: certificate(key),
		})
	}
	for _, td := range append(partners, "example.org") {
		x.Bundles.Add(x509bundle.FromX509Authorities(spiffeid.RequireTrustDomainFromString(td), certificate(ecKey())))
	}
	r.feed.OnX509BundlesUpdate(x.Bundles)
	r.feed.OnX509ContextUpdate(x)
}

func (r *rig) read(name string) string {
	data, _ := os.ReadFile(filepath.Join(r.dir, name))
	return string(data)
}

func (r *rig) until(what string, ok func() bool) {
	r.t.Helper()
	for limit := time.Now().Add(30 * time.Second); !ok(); time.Sleep(time.Millisecond) {
		if time.Now().After(limit) {
			r.t.Fatalf("not in time: %s", what)
		}
	}
}

func (r *rig) untilHealth(code int, says string) {
	r.t.Helper()
	r.until(says, func() bool {
		w := httptest.NewRecorder()
		r.ServeHTTP(w, httptest.NewRequest("GET", "/ready", nil))
		return w.Code == code && strings.Contains(w.Body.String(), says)
	})
}

// renew issues a new key, and waits for it in the file "key".
func (r *rig) renew(partners ...string) {
	r.t.Helper()
	before := r.read("key")
	r.issue(ecKey(), partners...)
	r.until("a new key", func() bool { return r.read("key") != before })
}

const keyAndCert = "files: [{name: cert, holds: [chain]}, {name: key, holds: [key], key_form: sec1}]"

func TestReloadsRunInOrderUntilTheyWork(t *testing.T) {
	r := folderRig(t, keyAndCert+`, reload: [{signal: HUP, pid_file: DIR/none},
		{command: [sh, -c, "echo 1 >>DIR/log"]}, {command: [rmdir, DIR/up]}, {command: [sh, -c, "echo 2 >>DIR/log"]}]`)
	r.start()
	r.untilHealth(503, "not written yet")
	r.renew()
	r.untilHealth(503, "a reload has failed")
	must(t, os.Mkdir(r.dir+"/up", 0o700))
	r.untilHealth(200, "ready")
	if got := r.read("log"); got != "1\n2\n" {
		t.Errorf("ran %q", got)
	}
	r.renew() // now the program should have been running
	r.untilHealth(503, "a reload has failed")
}

func TestHangingHookDelaysNoFile(t *testing.T) {
	r := folderRig(t, keyAndCert+`, reload: [{command: [sh, -c, "sleep 600 & echo $! >DIR/pid; wait"], timeout: 10m}]`)
	var stat string
	t.Cleanup(func() {
		r.until("the hook's child ends", func() bool {
			data, err := os.ReadFile(stat)
			return err != nil || strings.Contains(string(data), ") Z ")
		})
	})
	r.start()
	r.renew()
	r.until("the hook runs", func() bool { return r.read("pid") != "" })
	stat = "/proc/" + strings.TrimSpace(r.read("pid")) + "/stat"
	r.renew()
}

func TestIdentityEnds(t *testing.T) {
	for _, choice := range []string{"keep", "remove", "remove, layout: plain"} {
		r := folderRig(t, keyAndCert+", when_ended: "+choice)
		r.start()
		r.renew()
		r.feed.OnX509ContextWatchError(status.Error(codes.Unavailable, "away"))
		if _, err := r.feed.material(&r.Folders[0]); err != nil {
			t.Errorf("an agent that is away ends the identity: %v", err)
		}
		r.feed.OnX509ContextWatchError(status.Error(codes.PermissionDenied, "no identity"))
		r.untilHealth(503, "does not have the requested identity")
		if kept := r.read("key") != ""; kept != (choice == "keep") || r.read("cert") == "" {
			t.Errorf("%s: the key is kept: %v", choice, kept)
		}
		r.renew()
		r.untilHealth(200, "ready")
	}
}

func TestFederationEnds(t *testing.T) {
	r := folderRig(t, `files: [{name: own, holds: [bundle]}, {name: all, holds: [bundle, federated]},
		{name: partner, holds: [bundle], trust_domain: partner.test}, {name: map, format: bundle_map},
		{name: key, holds: [key]}]`)
	r.start()
	r.renew("partner.test")
	if r.read("partner") == "" || r.read("all") != r.read("own")+r.read("partner") ||
		!strings.Contains(r.read("map"), `"partner.test":{"keys":[{"use":"x509-svid"`) {
		t.Errorf("the bundles are wrong: %s", r.read("map"))
	}
	r.renew()
	r.untilHealth(503, "not current")
	if r.read("partner") != "" || r.read("all") != r.read("own") || strings.Contains(r.read("map"), "partner.test") {
		t.Error("the partner's roots stay")
	}
}

func TestTokens(t *testing.T) {
	r := folderRig(t, "hint: web, files: [{name: jwt, format: jwt, audience: [a]}, {name: key, holds: [key]}]")
	r.start()
	r.renew()
	first := r.read("jwt")
	if s, err := jwtsvid.ParseInsecure(first, []string{"a"}); err != nil || s.ID.Path() != "/web" {
		t.Fatalf("the token is not web's: %v", err)
	}
	r.until("a new token", func() bool { return r.read("jwt") != first })
	r.noTokens.Store(true)
	r.untilHealth(503, "expired")
	if r.renew(); r.read("jwt") == "" {
		t.Error("the token is gone")
	}
}

func TestTokenEndsWithItsKey(t *testing.T) {
	r := folderRig(t, "files: [{name: jwt, format: jwt, audience: [a]}]")
	r.start()
	r.until("a watch of the JWT bundles", r.watchesJWT.Load)
	r.issue(ecKey())
	for _, keyID := range []string{"old", "new"} {
		r.keyID.Store(&keyID)
		r.feed.OnJWTBundlesUpdate(jwtbundle.NewSet(jwtbundle.FromJWTAuthorities(
			spiffeid.RequireTrustDomainFromString("example.org"),
			map[string]crypto.PublicKey{keyID: ecKey().Public()})))
		r.until("a token under "+keyID, func() bool { return keyIDOf(r.read("jwt")) == keyID })
	}
}

// TestKeyForms also checks that no certificate is written without its key.
// The SVID before may be revoked.
func TestTokenIsAskedForWithEachSVID(t *testing.T) {
	r := folderRig(t, "files: [{name: jwt, format: jwt, audience: [a]}]")
	r.keyID.Store(new("lasting"))
	r.start()
	for range 2 {
		before := r.read("jwt")
		r.issue(ecKey())
		r.until("a new token", func() bool { return r.read("jwt") != before })
	}
}

func TestKeyForms(t *testing.T) {
	rsaKey, err := rsa.GenerateKey(rand.Reader, 1024)
	must(t, err)
	r := folderRig(t, strings.Replace(keyAndCert, "sec1", "pkcs1", 1))
	r.start()
	r.issue(rsaKey)
	r.untilHealth(200, "ready")
	r.issue(ecKey())
	r.untilHealth(503, "not current")
	_, err = tls.X509KeyPair([]byte(r.read("cert")), []byte(r.read("key")))
	if must(t, err); !strings.Contains(r.read("key"), "BEGIN RSA") {
		t.Error("the key is not PKCS#1")
	}
}

func TestLaterWriteIsRetried(t *testing.T) {
	r := folderRig(t, keyAndCert+", layout: plain")
	r.start()
	r.renew()
	before := r.read("key")
	must(t, errors.Join(os.Remove(r.dir+"/cert"), os.Mkdir(r.dir+"/cert", 0o700)))
	r.issue(ecKey())
	if r.untilHealth(503, "not current"); r.read("key") != before {
		t.Error("the key changed alone")
	}
	must(t, os.Remove(r.dir+"/cert"))
	r.untilHealth(200, "ready")
}

func TestRefusesAtTheStart(t *testing.T) {
	const store = "{name: s, format: pkcs12, holds: [key, chain], password_file: DIR/"
	for item, says := range map[string]string{
		"{name: k, holds: [key], key_form: pkcs1}": "key_type: rsa-2048",
		"{name: open, holds: [key]}":               "is not a symlink that",
		store + "open}":                            "gives every user access",
		store + "lines}":                           "one line",
		store + "none}":                            "no such file",
	} {
		r := folderRig(t, "files: ["+item+"]")
		must(t, errors.Join(os.WriteFile(r.dir+"/open", []byte("sesame"), 0o600), os.Chmod(r.dir+"/open", 0o644),
			os.WriteFile(r.dir+"/lines", []byte("sesame\nsesame"), 0o600)))
		r.issue(ecKey())
		err := r.run(t.Context())
		if err == nil || !strings.Contains(err.Error(), says) || strings.Contains(err.Error(), "sesame") {
			t.Errorf("%s: %v", item, err)
		}
	}
}

func TestOnce(t *testing.T) {
	r := folderRig(t, keyAndCert+", reload: [{command: [sh, -c, 'echo >DIR/ran']}]")
	r.Once = true
	r.issue(ecKey())
	if must(t, r.run(t.Context())); r.read("key") == "" || r.read("ran") != "" {
		t.Error("want the files and no reload")
	}
	r = folderRig(t, keyAndCert+", identity: 'spiffe://example.org/db'")
	r.Once = true
	r.issue(ecKey())
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error)
	go func() { ended <- r.run(ctx) }()
	r.untilHealth(503, "does not have")
	cancel()
	if err := <-ended; !errors.Is(err, identity.ErrDenied) || r.read("key") != "" {
		t.Errorf("with another identity: %v", err)
	}
}

func TestUnchangedStoreIsNotWritten(t *testing.T) {
	r := folderRig(t, "files: [{name: s, format: jks, holds: [bundle]}]")
	r.issue(ecKey())
	k := r.keepers[0]
	if must(t, errors.Join(k.update(t.Context()), k.update(t.Context()))); k.writes != 1 {
		t.Errorf("%d writes", k.writes)
	}
}

// TestHelperChild checks that cmd is started, signalled while it runs, and started again after it has ended.
func TestHelperChild(t *testing.T) {
	r := newRig(t, parseHelper, `cert_dir = "DIR" svid_file_name = "cert" svid_key_file_name = "key"
		svid_bundle_file_name = "ca/bundle" renew_signal = "SIGUSR1" cmd = "sh" health_checks {}
		cmd_args = "-c \"trap 'echo signal >>DIR/log; exit' USR1; echo $$ >DIR/pid; echo start >>DIR/log; `+
		`while :; do sleep 0.01; done\""`)
	r.start()
	r.untilHealth(503, `"x509_write_status":"unwritten"`)
	for _, want := range []string{"start\n", "start\nsignal\n", "start\nsignal\nstart\n"} {
		r.renew()
		r.until(want, func() bool { return r.read("log") == want })
		r.until("it has ended", func() bool {
			_, err := os.Stat("/proc/" + strings.TrimSpace(r.read("pid")))
			return err != nil || strings.HasSuffix(want, "start\n")
		})
	}
	r.untilHealth(200, `"x509_write_status":"written"`)
	if info, err := os.Lstat(r.dir + "/ca/bundle"); err != nil || info.Mode() != 0o644 {
		t.Errorf("the bundle: %v, %v", info, err)
	}
}

func TestHelperJoinsNamesToCertDir(t *testing.T) {
	for settings, want := range map[string]string{
		`svid_key_file_name = "DIR/abs/key"`:                 "abs/key",
		`svid_key_file_name = "key"`:                         "cwd/key",
		`svid_key_file_name = "/key" cert_dir = "DIR/certs"`: "certs/key",
	} {
		r := newRig(t, parseHelper,
			settings+` svid_file_name = "cert" svid_bundle_file_name = "ca" daemon_mode = false`)
		must(t, os.Mkdir(r.dir+"/cwd", 0o700))
		t.Chdir(r.dir + "/cwd")
		r.issue(ecKey())
		if must(t, r.run(t.Context())); !strings.Contains(r.read(want), "PRIVATE KEY") {
			t.Errorf("%s: the key is not in %s", settings, want)
		}
		if r.read("cwd"+r.dir+"/abs/key") != "" {
			t.Errorf("%s: the key is below the working folder", settings)
		}
	}
}

// A file that is already there keeps its mode only if the configuration names none.
func TestHelperModeHolds(t *testing.T) {
	for settings, want := range map[string][3]os.FileMode{
		``:                      {0o664, 0o664, 0o664},
		`key_file_mode = 0600`:  {0o600, 0o664, 0o664},
		`cert_file_mode = 0640`: {0o664, 0o640, 0o640},
	} {
		r := newRig(t, parseHelper, settings+` cert_dir = "DIR" svid_file_name = "cert" svid_key_file_name = "key"
			svid_bundle_file_name = "ca" daemon_mode = false`)
		paths := []string{r.dir + "/key", r.dir + "/cert", r.dir + "/ca"}
		for _, path := range paths {
			must(t, errors.Join(os.WriteFile(path, nil, 0o600), os.Chmod(path, 0o664)))
		}
		r.issue(ecKey())
		must(t, r.run(t.Context()))
		for i, path := range paths {
			info, err := os.Stat(path)
			if must(t, err); info.Mode() != want[i] {
				t.Errorf("with %q, %s has mode %v, want %v", settings, path, info.Mode(), want[i])
			}
		}
	}
}

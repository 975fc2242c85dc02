//go:build integration

package upgrade

import (
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/federation"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/server/servertest"
)

func pemFile(t *testing.T, kind string, der []byte) string {
	path := filepath.Join(t.TempDir(), "file.pem")
	harness.WriteFile(t, path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
	return path
}

func awaitOutput(w *harness.World, command, want string) {
	w.T.Helper()
	w.Eventually(command+" says "+want, func() error {
		r := w.Countersign(nil, append(strings.Fields(command), "--socket", w.Members[0].Socket)...)
		if said := strings.Join(strings.Fields(r.Out+r.Errs), " "); !strings.Contains(said, want) {
			return fmt.Errorf("it says: %s", said)
		}
		return nil
	})
}

// spireBundle returns what so many SPIRE servers publish. Each has four JWT keys and four roots, two of them expired.
func spireBundle(t *testing.T, servers int) []byte {
	b := &identity.Bundle{Sequence: uint64(servers), JWT: map[string][]byte{}}
	for range servers {
		for _, left := range []time.Duration{-13 * time.Hour, -time.Hour, 11 * time.Hour, 23 * time.Hour} {
			b.X509 = append(b.X509, servertest.RootUntil(t, time.Now().Add(left)))
			_, b.JWT[rand.Text()] = servertest.NewKey(t)
		}
	}
	raw, err := federation.Marshal(b, time.Second)
	if err != nil {
		t.Fatal(err)
	}
	return raw
}

func awaitPartnerKeys(w *harness.World, a *cluster.Agent, servers int) {
	w.T.Helper()
	partner, at := spiffeid.RequireTrustDomainFromString("partner.org"), workloadapi.WithAddr(a.Endpoint())
	w.Eventually(fmt.Sprintf("the workload has the keys of %d servers", servers), func() error {
		roots, err := workloadapi.FetchX509Bundles(w.Ctx, at)
		if err != nil {
			return err
		}
		keys, err := workloadapi.FetchJWTBundles(w.Ctx, at)
		if err != nil {
			return err
		}
		var got [2]int
		if b, ok := roots.Get(partner); ok {
			got[0] = len(b.X509Authorities())
		}
		if b, ok := keys.Get(partner); ok {
			got[1] = len(b.JWTAuthorities())
		}
		if want := [2]int{2 * servers, 4 * servers}; got != want {
			return fmt.Errorf("it has %v roots and JWT keys, want %v", got, want)
		}
		return nil
	})
}

// TestPartnerGrowsUnderAnOldAgent lets a partner outgrow the limit of level 7 and reach that of level 8. The agent
// stays at 0.6.0.
func TestPartnerGrowsUnderAnOldAgent(t *testing.T) {
	t.Parallel()
	old := harness.BuildRelease(t, harness.SixthCommit)
	var published atomic.Value
	published.Store(spireBundle(t, 8))
	partner := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = w.Write(published.Load().([]byte))
	}))
	defer partner.Close()
	webRoots := pemFile(t, "CERTIFICATE", partner.Certificate().Raw)
	w := harness.NewWorldOf(t, old, 1, "federation: {web_ca_file: "+webRoots+"}\n")
	m, a := w.Members[0], w.Agent()
	awaitOutput(w, "cluster status", "level: 7")
	w.MustAdmin("federation", "create", "partner.org", "--profile", "https_web", "--url", partner.URL)
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/me",
		"--federates-with", "partner.org")...)
	awaitPartnerKeys(w, a, 8)

	m.Stop()
	w.Bin, m.Env = harness.Bin, append(m.Env, "COUNTERSIGN_HOLD_LEVEL=true")
	if err := w.RestartMember(w.Ctx, m); err != nil {
		t.Fatal(err)
	}
	awaitOutput(w, "check", "near its limit. It has 16 roots, 32 JWT keys")
	published.Store(spireBundle(t, 9))
	awaitOutput(w, "federation refresh partner.org", "level 8")
	awaitOutput(w, "cluster finish-upgrade", "Raised")
	awaitPartnerKeys(w, a, 9)
	published.Store(spireBundle(t, 64))
	awaitPartnerKeys(w, a, 64)
	awaitOutput(w, "check", "near its limit. It has 128 roots, 256 JWT keys")
	published.Store(spireBundle(t, 65))
	awaitOutput(w, "federation refresh partner.org", "too large")

	if cluster.StateDir(w.Dir, a.Name) != "none" {
		m.Stop() // so the agent must read the bundle from its own state
	}
	a.Stop()
	w.Bin = old
	if err := w.LaunchAgent(a); err != nil {
		t.Fatal(err)
	}
	awaitPartnerKeys(w, a, 64)
}

// TestCertificateOfAnOldAgent has check admit that it cannot judge an agent of 0.6.0, and judge it after its upgrade.
func TestCertificateOfAnOldAgent(t *testing.T) {
	t.Parallel()
	old, pki := harness.BuildRelease(t, harness.SixthCommit), servertest.NewUpstream(t)
	key, _ := servertest.NewKey(t)
	leaf, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
		Subject:   pkix.Name{CommonName: "db-1"},
		NotBefore: time.Now().Add(-24 * time.Hour), NotAfter: time.Now().Add(time.Hour),
	}, pki.Root, key.Public(), pki.Key)
	if err != nil {
		t.Fatal(err)
	}
	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		t.Fatal(err)
	}
	w := harness.NewWorld(t, 1, "x509pop: {ca_file: "+pemFile(t, "CERTIFICATE", pki.Root.Raw)+"}\n")
	pin := regexp.MustCompile(`sha256:[0-9a-f]{64}`).FindString(w.MustAdmin("bundle", "show"))
	config := filepath.Join(w.Dir, "db-1.yaml")
	harness.WriteFile(t, config, fmt.Appendf(nil, "version: 1\ntrust_domain: %s\nservers: [%s]\nca_pin: %s\n"+
		"socket: %s\nhealth: %s\nstate_dir: none\nattest: {x509pop: {cert_file: %s, key_file: %s}}\n",
		harness.TrustDomain, w.Members[0].Address, pin, filepath.Join(w.Dir, "db-1.sock"), harness.FreeAddress(t),
		pemFile(t, "CERTIFICATE", leaf), pemFile(t, "PRIVATE KEY", private)))
	for _, step := range []struct{ bin, want string }{
		{old, "agents of 0.6.0 or earlier do not show their certificates"},
		{harness.Bin, `"db-1" soon cannot attest again`},
	} {
		program := filepath.Join(step.bin, "countersign-agent")
		agent, err := w.Start("db-1", []string{"STATE_DIRECTORY=" + w.Dir}, t.Output(), program, "run", "-c", config)
		if err != nil {
			t.Fatal(err)
		}
		awaitOutput(w, "check", step.want)
		agent.Stop()
	}
}

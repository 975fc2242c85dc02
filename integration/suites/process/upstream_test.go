//go:build integration

package process

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

const upstreamEndMetric = "countersign_upstream_not_after_timestamp_seconds"

// A company's PKI on disk is above the trust domain: its root is the bundle, a new one is taken up before anything is
// signed below it, and faulty files do not stop issuance.
func TestUpstreamOnDisk(t *testing.T) {
	t.Parallel()
	p := harness.NewCompanyPKI(t)
	w := harness.NewWorld(t, 1, p.YAML())
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/me")...)
	a := w.Agent()
	svid := harness.X509Of(t, w.Ctx, a)
	if err := harness.VerifyUnder(t, svid, p.Root); err != nil {
		t.Fatalf("the SVID does not verify under the company's root: %v", err)
	}
	if n := len(svid.Certificates); n != 4 { // leaf, the member's issuer, the authority, the company's intermediate
		t.Errorf("the chain has %d certificates", n)
	}
	if roots := w.BundleRoots(); len(roots) != 1 || !roots[0].Equal(p.Root) {
		t.Fatalf("the bundle is not the company's root: %d certificates", len(roots))
	}
	before := w.X509Authorities()["active"]
	if before.Upstream != "disk:"+filepath.Join(p.Dir, "chain.pem") {
		t.Errorf("the authority is under %q", before.Upstream)
	}
	untilMetric(w, w.Members[0], upstreamEndMetric, float64(p.Cert.NotAfter.Unix()))
	untilMetric(w, w.Members[0], "countersign_degraded", 0)

	// A new PKI: both roots are out before the new authority signs.
	old := p.Root
	p.Replace()
	w.Eventually("both roots in the bundle, and an authority prepared below the new one", func() error {
		roots, all := w.BundleRoots(), w.X509Authorities()
		if len(roots) != 2 || all["prepared"].ID == "" {
			return fmt.Errorf("%d roots, authorities %+v", len(roots), all)
		}
		if all["active"].ID != before.ID {
			t.Fatal("the new authority signs before its root can be known")
		}
		return nil
	})
	if err := harness.VerifyUnder(t, harness.X509Of(t, w.Ctx, a), old); err != nil {
		t.Error(err)
	}

	// A certificate without its key is reported, and nothing is lost.
	other := harness.NewCompanyPKI(t)
	data, err := os.ReadFile(filepath.Join(other.Dir, "key.pem"))
	if err != nil {
		t.Fatal(err)
	}
	p.Put("key.pem", data)
	w.Degraded("does not match the certificate in")
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/also-me")...)
	s := w.Watch(a)
	w.Until(s, "issuance under a broken upstream", func(ids []string) bool { return len(ids) == 2 })

	// The member starts again with what it has.
	m := w.Members[0]
	m.Kill()
	if err := w.RestartMember(w.Ctx, m); err != nil {
		t.Fatal(err)
	}
	w.Degraded("does not match the certificate in")
}

// A member whose upstream never signed is not ready, and says why.
func TestUpstreamThatIsNotThere(t *testing.T) {
	t.Parallel()
	p := harness.NewCompanyPKI(t)
	if err := os.Remove(filepath.Join(p.Dir, "key.pem")); err != nil {
		t.Fatal(err)
	}
	dir, err := os.MkdirTemp("", "cs-")
	if err != nil {
		t.Fatal(err)
	}
	c := &cluster.Cluster{Dir: dir, Bin: harness.Bin, TrustDomain: harness.TrustDomain, ServerYAML: p.YAML()}
	t.Cleanup(func() { c.Close(); os.RemoveAll(dir) })
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	started := make(chan error, 1)
	go func() {
		_, err := c.StartMember(ctx)
		started <- err
	}()
	deadline := time.Now().Add(time.Minute)
	for {
		var body []byte
		var err error = errors.New("it has not started")
		if raw, readErr := os.ReadFile(filepath.Join(dir, "ca-1", "server.yaml")); readErr == nil {
			health := strings.TrimSpace(strings.SplitN(strings.SplitN(string(raw), "\nhealth:", 2)[1], "\n", 2)[0])
			var res *http.Response
			if res, err = http.Get("http://" + health + "/ready"); err == nil {
				body, _ = io.ReadAll(res.Body)
				res.Body.Close()
			}
		}
		if bytes.Contains(body, []byte("there is no x509 authority yet")) &&
			bytes.Contains(body, []byte("key.pem: no such file")) {
			break
		}
		if time.Now().After(deadline) {
			t.Fatalf("it does not say why it is not ready: %q, %v", body, err)
		}
		time.Sleep(50 * time.Millisecond)
	}
	// The upstream appears, with a quarter of its lifetime left. The member warns of that, and of nothing else.
	p.Age = 71 * time.Hour
	p.Replace()
	if err := <-started; err != nil {
		t.Fatal(err)
	}
	w := &harness.World{Cluster: c, T: t, Ctx: ctx}
	w.Degraded(p.Cert.NotAfter.UTC().Format(time.RFC3339))
	untilMetric(w, c.Members[0], "countersign_degraded", 1)
	untilMetric(w, c.Members[0], upstreamEndMetric, float64(p.Cert.NotAfter.Unix()))
}

// A cluster below another one of the same trust domain: each side's SVIDs, X.509 and JWT, verify with the other's
// bundle; and the cluster below goes on when the one above is gone.
func TestNestedCluster(t *testing.T) {
	t.Parallel()
	above := harness.NewWorld(t, 1, "")
	aboveAgent := above.Agent()
	id := "spiffe://" + harness.TrustDomain + "/below"
	above.CreateEntry(append(above.OnlyAgent(), "--id", id, "--downstream")...)

	below := harness.NewWorld(t, 1,
		fmt.Sprintf("ca:\n  upstream:\n    countersign:\n      servers: [%s]\n      socket: %s\n",
			above.Members[0].Address, aboveAgent.Socket))
	below.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/workload")...)
	belowAgent := below.Agent()

	up, down := harness.X509Of(t, above.Ctx, aboveAgent), harness.X509Of(t, below.Ctx, belowAgent)
	if up.ID.String() != id || down.ID.Path() != "/workload" {
		t.Fatalf("got %s and %s", up.ID, down.ID)
	}
	if err := harness.VerifyUnder(t, down, above.BundleRoots()...); err != nil {
		t.Errorf("an SVID of the cluster below does not verify above: %v", err)
	}
	if err := harness.VerifyUnder(t, up, below.BundleRoots()...); err != nil {
		t.Errorf("an SVID of the cluster above does not verify below: %v", err)
	}
	crossVerify := func(name string, from, to *cluster.Agent) {
		t.Helper()
		below.Eventually("a JWT-SVID verifies "+name, func() error {
			ctx, cancel := context.WithTimeout(below.Ctx, 10*time.Second)
			defer cancel()
			svid, err := workloadapi.FetchJWTSVID(ctx, jwtsvid.Params{Audience: "them"},
				workloadapi.WithAddr(from.Endpoint()))
			if err != nil {
				return err
			}
			bundles, err := workloadapi.FetchJWTBundles(ctx, workloadapi.WithAddr(to.Endpoint()))
			if err != nil {
				return err
			}
			_, err = jwtsvid.ParseAndValidate(svid.Marshal(), bundles, []string{"them"})
			return err
		})
	}
	crossVerify("above", belowAgent, aboveAgent)
	crossVerify("below", aboveAgent, belowAgent)
	if a := below.X509Authorities()["active"]; !strings.HasPrefix(a.Upstream, "countersign:") {
		t.Errorf("the authority is under %q", a.Upstream)
	}
	if end, ok := above.Metric(above.Members[0].Health, upstreamEndMetric); ok {
		t.Errorf("%s is %v without an upstream", upstreamEndMetric, end)
	}

	// Without the entry there is no authority below.
	out, err := above.Admin(above.Ctx, "entry", "create", "-s", "unix:uid:4242", "-s", "agent:kind:join_token",
		"--id", "spiffe://"+harness.TrustDomain+"/{unix:uid}", "--downstream")
	if err == nil || !strings.Contains(err.Error(), "placeholder") {
		t.Errorf("a downstream entry with a placeholder: %s, %v", out, err)
	}

	// The cluster above is gone.
	above.Members[0].Kill()
	below.Degraded("fetching the upstream CA's roots has been failing since")
	below.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/new")...)
	s := below.Watch(belowAgent)
	below.Until(s, "issuance without the cluster above", func(ids []string) bool { return len(ids) == 2 })
	if out, err := below.Admin(below.Ctx, "status"); err != nil || !strings.Contains(out, "Degraded:") {
		t.Errorf("status: %s, %v", out, err)
	}
}

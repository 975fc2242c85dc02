//go:build integration

package kube

import (
	"context"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// istioTestValues adapts Istio's chart to the test. Without CLOUD_PLATFORM, pilot-agent probes the metadata addresses
// of the clouds. Telemetry and the two filters that are turned off exist only in Istio's own build of Envoy.
const istioTestValues = `
global: {hub: node.test, tag: it, imagePullPolicy: Never, nativeNftables: true}
meshConfig:
  trustDomain: ` + harness.KubeDomain + `
  defaultConfig:
    proxyMetadata: {CLOUD_PLATFORM: none}
    binaryPath: /envoy
    concurrency: 1
    proxyStatsMatcher: {inclusionSuffixes: [rbac.denied, ssl.fail_verify_error]}
env: {CLOUD_PLATFORM: none, PILOT_ENABLE_METADATA_EXCHANGE: "false", PILOT_ENABLE_ALPN_FILTER: "false"}
telemetry: {enabled: false}
autoscaleEnabled: false
resources: {requests: {cpu: 100m, memory: 128Mi}}
`

// istioShop lets only the account "client" call the Service. Its port is TCP, so each new connection is a handshake.
const istioShop = `
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {istio-injection: enabled}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec: {selector: {app: web}, ports: [{name: tcp, port: 8080}]}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: strict, namespace: shop}
spec: {mtls: {mode: STRICT}}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: web, namespace: shop}
spec: {rules: [{from: [{source: {principals: [` + harness.KubeDomain + `/ns/shop/sa/client]}}]}]}
`

const istioAdmin = "kubectl exec -n countersign countersign-0 -- /countersign "

// TestIstio follows docs/consumers/envoy.md with Istio's charts, istiod, pilot-agent and Envoy. They run only in pods
// of the test's node, whose network namespace has no way out.
func TestIstio(t *testing.T) {
	p := istioStage(t)
	if err := p.N.Install(p.Ctx, p.Installed); err != nil { // its agent still requires the header
		t.Fatal(err)
	}
	installIstio(p)
	giveSidecarsTheSocket(p)
	p.Apply(istioShop)
	for _, account := range []string{"web", "client", "stranger"} {
		p.Account(account)
	}
	caller := func(name, account string) string {
		// This is the one path that the server answers without a header.
		return p.PodManifest(name, account, "", "[]", "", "/pod", "load", "http://web.shop:8080/stop")
	}

	p.Apply(p.PodManifest("web", "web", "", "[]", "", "/pod", "probed", "http", ":8080"))
	m := p.Terminal()
	const check = istioAdmin + "check | grep -E 'sds|Healthy|Needs' || true"
	shellSays(m, check, func(out string) bool { return strings.Contains(out, "warning [sds] agent") })
	p.Install("--set", "agent.config.sds_without_header=true")
	if _, err := p.N.WaitReady(p.Ctx, p.NS, "app=web", 1); err != nil {
		t.Fatal(err)
	}
	shellSays(m, check, func(out string) bool { return out != "" && !strings.Contains(out, "[sds]") })
	m.OK("kubectl logs -n shop web -c istio-proxy | grep 'Existing workload SDS socket found'")

	rotateUnderIstio(p, p.Start("client", caller("client", "client")))

	wantIstioRejects(p.Start("stranger", caller("stranger", "stranger")), "web", `rbac\.denied`)
	withoutTemplate := strings.Replace(caller("other-ca", "client"), "labels:",
		"annotations: {inject.istio.io/templates: sidecar}, labels:", 1)
	wantIstioRejects(p.Start("other-ca", withoutTemplate), "other-ca", `ssl\.fail_verify_error`)
}

// istioStage starts a node, on which nothing is installed yet.
func istioStage(t *testing.T) *harness.Play {
	harness.Slow(t)
	harness.NeedRoot(t)
	for _, name := range []string{"ISTIO_PILOT_DISCOVERY", "ISTIO_PILOT_AGENT", "ISTIO_SOURCE"} {
		if os.Getenv(name) == "" {
			t.Skipf("set %s, as docs/dev/MIGRATION.md says", name)
		}
	}
	programs := harness.Built(t, harness.BuildStatic)
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Minute)
	t.Cleanup(cancel)
	n, err := harness.StartNode(func(c *node.Config) { c.Services = true })
	if err != nil {
		t.Fatal(err)
	}
	p := &harness.Play{T: t, Ctx: ctx, NS: "shop", Stage: &harness.Stage{N: n, Installed: node.Installation{
		Countersign: filepath.Join(harness.Bin, "countersign"), Programs: programs, TrustDomain: harness.KubeDomain,
		Members: 1, Set: []string{"logFormat=text", "members.config.x509_ttl=1m"},
	}}}
	m := p.Terminal()
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(p.Explain(ctx, errors.New("what the product wrote")))
			m.Run("kubectl logs -n istio-system -l app=istiod --tail 30; " +
				"kubectl logs -n shop -l app --all-containers --ignore-errors --prefix --tail 30")
		}
		n.PowerOff()
	})
	return p
}

// installIstio makes Istio's two images, and installs its charts with istiod's own CA.
func installIstio(p *harness.Play) {
	istiod := node.Image{
		Name: "node.test/pilot:it", Entrypoint: []string{"/pilot-discovery"}, User: "1337:1337",
		Files: map[string]string{"pilot-discovery": os.Getenv("ISTIO_PILOT_DISCOVERY")},
	}
	bootstrap := filepath.Join(os.Getenv("ISTIO_SOURCE"), "tools/packaging/common/envoy_bootstrap.json")
	proxy := node.Image{Name: "node.test/proxyv2:it", Entrypoint: []string{"/pilot-agent"}, Files: map[string]string{
		"pilot-agent": os.Getenv("ISTIO_PILOT_AGENT"), "var/lib/istio/envoy/envoy_bootstrap_tmpl.json": bootstrap,
	}}
	nft, err := exec.LookPath("nft")
	for _, program := range []string{nft, cluster.Tool("envoy/bin/envoy")} {
		err = errors.Join(err, proxy.AddLinked(filepath.Dir(program), program))
	}
	if err := errors.Join(err, p.N.Build(p.Ctx, istiod, proxy)); err != nil {
		p.T.Fatal(err)
	}

	m := p.Terminal()
	harness.WriteFile(p.T, m.Dir+"/test.yaml", []byte(istioTestValues))
	m.OK(helmForIstio + `base "$ISTIO_SOURCE"/manifests/charts/base`)
	m.OK(helmForIstio + istiodChart + " -f test.yaml")
	// The API server reaches the webhook a moment after istiod is ready.
	shellSays(m, injectedProbe, func(out string) bool { return strings.Contains(out, "istio-proxy") })
}

const (
	helmForIstio  = "helm upgrade --install -n istio-system --create-namespace --hide-notes "
	istiodChart   = `istiod "$ISTIO_SOURCE"/manifests/charts/istio-control/istio-discovery`
	injectedProbe = "kubectl run probe --image none -l sidecar.istio.io/inject=true --dry-run=server -o json " +
		"2>&1 || true"
)

// giveSidecarsTheSocket adds the values of the page to Istio's chart.
func giveSidecarsTheSocket(p *harness.Play) {
	values := documentedYAML(p.T, "consumers/envoy.md", "### Give the sidecars the agent's socket")
	m := p.Terminal()
	harness.WriteFile(p.T, m.Dir+"/page.yaml", []byte(strings.ReplaceAll(values, "example.org", harness.KubeDomain)))
	harness.WriteFile(p.T, m.Dir+"/test.yaml", []byte(istioTestValues))
	m.OK(helmForIstio + istiodChart + " -f page.yaml -f test.yaml")
	shellSays(m, injectedProbe, func(out string) bool { return strings.Contains(out, "csi.countersign.io") })
}

// rotateUnderIstio replaces the root and restarts the agent. None of the client's requests may fail meanwhile.
func rotateUnderIstio(p *harness.Play, client *harness.RunningPod) {
	served := func(g harness.Glimpse) bool { return g.Event == "served" }
	client.Until("the first answers", 0, served)
	start, m := len(client.Seen()), p.Terminal()
	oldRoots := m.OK(istioAdmin + "bundle show --format pem")
	m.OK("kubectl delete pod -n countersign -l app.kubernetes.io/name=countersign-agent")
	if _, err := p.N.WaitReady(p.Ctx, "countersign", "app.kubernetes.io/name=countersign-agent", 1); err != nil {
		p.T.Fatal(err)
	}
	m.OK(istioAdmin + "bundle rotate --ignore publishing --watch --timeout 5m 2>&1")
	newRoots := m.OK(istioAdmin + "bundle show --format pem")
	client.Until("answers after the rotation", len(client.Seen())+2, served)

	seen := client.Seen()[start:]
	for _, g := range seen {
		if !served(g) {
			p.T.Fatalf("a request failed at %v: %s", g.Time, g.Error)
		}
	}
	p.T.Logf("%d runs of 20 requests, none failed", len(seen))
	for _, pod := range []string{"web", "client"} {
		if err := verifySidecar(p, pod, newRoots); err != nil {
			p.T.Errorf("the certificate of %s is not under the new root: %v", pod, err)
		}
		if verifySidecar(p, pod, oldRoots) == nil {
			p.T.Errorf("the certificate of %s is still under the old root", pod)
		}
	}
}

// askSidecar returns a page of the admin interface of a pod's Envoy.
func askSidecar(p *harness.Play, pod, path string) string {
	p.T.Helper()
	out, err := p.N.Exec(p.Ctx, p.NS, pod, "istio-proxy", "/pilot-agent", "request", "GET", path)
	if err != nil {
		p.T.Fatal(err)
	}
	return out
}

// verifySidecar verifies the certificate that a pod's Envoy uses now.
func verifySidecar(p *harness.Play, pod, roots string) error {
	dump := askSidecar(p, pod, "config_dump?resource=dynamic_active_secrets")
	found := regexp.MustCompile(`"certificate_chain": {\s*"inline_bytes": "(.*)"`).FindStringSubmatch(dump)
	if found == nil {
		return fmt.Errorf("there is no certificate in %s", dump)
	}
	chain, _ := base64.StdEncoding.DecodeString(found[1])
	first, rest := pem.Decode(chain)
	if first == nil {
		return fmt.Errorf("the chain is not PEM: %q", chain)
	}
	leaf, err := x509.ParseCertificate(first.Bytes)
	if err != nil {
		return err
	}
	options := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool()}
	options.Roots.AppendCertsFromPEM([]byte(roots))
	options.Intermediates.AppendCertsFromPEM(rest)
	_, err = leaf.Verify(options)
	return err
}

// wantIstioRejects wants a caller's requests to fail, and a counter of a pod's Envoy to show the reason.
func wantIstioRejects(caller *harness.RunningPod, pod, counter string) {
	t := caller.P.T
	t.Helper()
	caller.Until("twenty results", 20, func(harness.Glimpse) bool { return true })
	if slices.ContainsFunc(caller.Seen(), func(g harness.Glimpse) bool { return g.Event != "failed" }) {
		t.Errorf("%s was served", caller.Pod.Name)
	}
	stats := askSidecar(caller.P, pod, "stats?usedonly")
	if !regexp.MustCompile(counter + ": [1-9]").MatchString(stats) {
		t.Errorf("%s has not counted %s:\n%s", pod, counter, stats)
	}
}

//go:build integration

package kube

import (
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestIstioMove follows docs/migrate/from-istio.md in a strict namespace that has traffic. See TestIstio.
func TestIstioMove(t *testing.T) {
	p := istioStage(t)
	harness.TypesManual(t)
	m := p.Terminal()
	steps := regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(manualPage(t, "migrate/from-istio.md"), -1)
	if len(steps) != 4 {
		t.Fatalf("the page has %d blocks of commands, want 4", len(steps))
	}
	sign, listOld, rotate, finish := steps[0][1], steps[1][1], steps[2][1], steps[3][1]

	if err := p.N.Build(p.Ctx, p.Installed.Images()...); err != nil {
		t.Fatal(err)
	}
	installIstio(p)
	p.Apply(istioShop)
	p.Account("web")
	p.Account("client")
	startServer := func(name string) {
		manifest := p.PodManifest(name, "web", "", "[]", "", "/pod", "probed", "http", ":8080")
		p.Apply(strings.Replace(manifest, "{app: "+name+"}", "{app: web, pod: "+name+"}", 1))
		if _, err := p.N.WaitReady(p.Ctx, p.NS, "pod="+name, 1); err != nil {
			t.Fatal(err)
		}
	}
	startServer("old-web")
	oldClient := startIstioClient(p, "old-client")

	m.OK("set -e\n" + sign)
	istioRoot := harness.TextOf(t, m.Dir+"/istio-root.pem")
	p.Installed.Set = append(p.Installed.Set, "agent.config.sds_without_header=true")
	p.Installed.ValuesFile = filepath.Join(t.TempDir(), "values.yaml")
	upstream := documentedYAML(t, "operate/upstream-ca.md", "name: company-ca}")
	harness.WriteFile(t, p.Installed.ValuesFile, []byte(upstream))
	if err := p.N.Install(p.Ctx, p.Installed); err != nil {
		t.Fatal(err)
	}

	// A new client calls the old server, and then both clients call both servers.
	giveSidecarsTheSocket(p)
	newClient := startIstioClient(p, "new-client")
	startServer("new-web")
	shellSays(m, "kubectl exec -n shop old-client -c istio-proxy -- /pilot-agent request GET clusters | "+
		"grep -c 'web.shop.*cx_total::[1-9]' || true", func(out string) bool { return strings.TrimSpace(out) == "2" })
	oldClient.wantNoFailure()
	newClient.wantNoFailure()
	if got := strings.Fields(m.OK(listOld)); strings.Join(got, " ") != "shop/old-client shop/old-web" {
		t.Errorf("the page's command lists %q, want the two old pods", got)
	}

	// The old server leaves the Service before it stops, as in a rollout with a preStop hook.
	m.OK("kubectl label pod -n shop old-web app-")
	shellSays(m, "kubectl exec -n shop new-client -c istio-proxy -- /pilot-agent request GET clusters | "+
		"grep -c 'web.shop.*cx_total' || true", func(out string) bool { return strings.TrimSpace(out) == "1" })
	newClient.wantNoFailure()
	m.OK("kubectl delete pod -n shop old-web")

	p.Installed.ValuesFile = ""
	p.Install()
	m.OK("kubectl rollout status -n countersign statefulset/countersign")
	// No pod mounts the published bundle, so the rotation need not wait for the kubelets.
	const skipWait = istioAdmin + "bundle change --kind x509 --ignore publishing"
	m.OK(strings.TrimSpace(rotate) + " & for try in {1..30}; do " + skipWait + " && break; sleep 1; done; wait $!")
	m.OK("set -e\n" + finish)
	newClient.wantNoFailure()

	roots := m.OK(istioAdmin + "bundle show --format pem")
	if strings.Contains(roots, strings.TrimSpace(istioRoot)) || strings.Count(roots, "BEGIN") != 1 {
		t.Errorf("the bundle is\n%s\nwant one root that is not Istio's", roots)
	}
	oldClient.Until("a failure of the pod that was left behind", oldClient.checked, func(g harness.Glimpse) bool {
		return g.Event == "failed"
	})
}

// istioClient calls the Service all the time.
type istioClient struct {
	*harness.RunningPod
	checked int // the number of results that need no further check
}

func startIstioClient(p *harness.Play, name string) *istioClient {
	// This is the one path that the server answers without a header.
	pod := p.Start(name, p.PodManifest(name, "client", "", "[]", "", "/pod", "load", "http://web.shop:8080/stop"))
	pod.Until("the first answers", 0, func(g harness.Glimpse) bool { return g.Event == "served" })
	return &istioClient{pod, len(pod.Seen())}
}

// wantNoFailure waits for more answers, and checks all results since the first answer.
func (c *istioClient) wantNoFailure() {
	c.P.T.Helper()
	c.Until("more answers", len(c.Seen())+2, func(g harness.Glimpse) bool { return g.Event == "served" })
	seen := c.Seen()
	for _, g := range seen[c.checked:] {
		if g.Event != "served" {
			c.P.T.Fatalf("a request of %s failed at %v: %s", c.Pod.Name, g.Time, g.Error)
		}
	}
	c.checked = len(seen)
}

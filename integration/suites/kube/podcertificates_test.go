//go:build integration

package kube

import (
	"context"
	"encoding/json"
	"fmt"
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

// isKubernetes134 reports whether the tests use Kubernetes 1.34. They use 1.37 otherwise.
func isKubernetes134() bool {
	version, _ := exec.Command(cluster.Tool("kubernetes/bin/kubelet"), "--version").Output()
	return strings.Contains(string(version), "v1.34.")
}

// withPodCertificates turns on what Kubernetes 1.34 has behind feature gates. 1.37 needs nothing.
func withPodCertificates(c *node.Config) {
	if isKubernetes134() {
		const gates = "--feature-gates=PodCertificateRequest=true,ClusterTrustBundle=true," +
			"ClusterTrustBundleProjection=true"
		c.KubeletFlags = []string{gates}
		c.APIFlags = []string{
			gates, "--runtime-config=certificates.k8s.io/v1alpha1=true,certificates.k8s.io/v1beta1=true",
		}
	}
}

// TestFromTheKubelet tests the certificates that the kubelet requests, and the containers that it reports.
func TestFromTheKubelet(t *testing.T) {
	harness.Slow(t)
	s, ctx := kubeletNode(t, 15*time.Minute)
	if err := s.N.Install(ctx, s.Installed); err != nil {
		t.Fatal(err)
	}
	t.Run("containers", func(t *testing.T) { podContainers(kubeletPlay(ctx, t, s)) })
	if !isKubernetes134() {
		t.Run("annotation", func(t *testing.T) { podChoosesItsID(kubeletPlay(ctx, t, s)) })
	}
	t.Run("certificates", func(t *testing.T) { podCertificates(kubeletPlay(ctx, t, s)) })
}

// kubeletNode starts a node that ends with the test. The caller installs the chart, whose values the stage has.
func kubeletNode(t *testing.T, limit time.Duration, edits ...func(*node.Config)) (*harness.Stage, context.Context) {
	t.Helper()
	harness.NeedRoot(t)
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	t.Cleanup(cancel)
	n, err := harness.StartNode(slices.Insert(edits, 0, withPodCertificates)...)
	if err != nil {
		t.Fatal(err)
	}
	programs, err := harness.BuildStatic()
	if err != nil {
		t.Fatal(err)
	}
	s := &harness.Stage{N: n, Installed: node.Installation{
		Countersign: filepath.Join(harness.Bin, "countersign"), Programs: programs, TrustDomain: harness.KubeDomain,
		Members: members,
		Set: []string{
			"logFormat=text", "podCertificates=true", "agent.config={workload: {pod_containers: true}}",
		},
	}}
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(s.Explain(ctx, fmt.Errorf("the kubelet wrote:\n%s\nthe product wrote:", n.Log("kubelet"))))
		}
		n.PowerOff()
	})
	return s, ctx
}

// kubeletPlay gives a test a namespace on the node of kubeletNode.
func kubeletPlay(ctx context.Context, t *testing.T, s *harness.Stage) *harness.Play {
	t.Helper()
	p := &harness.Play{Stage: s, T: t, Ctx: ctx, NS: "t-" + harness.Random(4)}
	p.Apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: " + p.NS + "}\n")
	p.Account("default")
	return p
}

func mustAdmin(p *harness.Play, line string) string {
	p.T.Helper()
	out, err := p.Admin(p.Ctx, strings.Fields(line)...)
	if err != nil {
		p.T.Fatal(err)
	}
	return out
}

// ledgerWait finds in a rotation's status until when it waits for a member's SVIDs without an agent.
var ledgerWait = regexp.MustCompile(`no agent tracks[^"]*",\s*"until":\s*"([^"]+)"`)

// adminSays waits until a command's output passes a test.
func adminSays(p *harness.Play, line, what string, ok func(out string) bool) {
	p.T.Helper()
	for began := time.Now(); ; time.Sleep(harness.PollPause(began)) {
		out := mustAdmin(p, line)
		if ok(out) {
			return
		}
		if time.Since(began) > 3*time.Minute {
			p.T.Fatalf("%s does not say %s:\n%s", line, what, out)
		}
	}
}

// certificatePod returns the manual's pod with a certificate from the kubelet, after pairs of replacements.
func certificatePod(p *harness.Play, name string, edits ...string) string {
	return strings.NewReplacer(append(edits,
		"{name: web}", "{name: "+name+", namespace: "+p.NS+"}", "example.org", harness.KubeDomain,
		"image: web", "image: "+harness.AppImage+"\n      command: [/pod, pause]",
		"{runAsNonRoot: true,", "{runAsUser: 1000, runAsNonRoot: true,", // the test's image names no user
	)...).Replace(documentedYAML(p.T, podsGuide, "## From the kubelet"))
}

// hasCertificate has a pod verify its chain against the roots in its volume, and that the key belongs to it.
func hasCertificate(r *harness.RunningPod, id string) {
	r.P.T.Helper()
	if out := r.Exec("/pod", "files", "/run/identity"); !strings.HasPrefix(out, "files "+id+" ") {
		r.P.T.Errorf("pod %s has %q, want %s", r.Pod.Name, out, id)
	}
}

// podChoosesItsID shows that a user annotation selects one of the pod's IDs, and cannot give the pod any other.
func podChoosesItsID(p *harness.Play) {
	domain := "spiffe://" + harness.KubeDomain
	create := "entry create -s k8s:ns:" + p.NS + " -s k8s:pod-name:choosy --id " + domain
	mustAdmin(p, create+"/first")

	pod := certificatePod(p, "choosy", "keyType: ECDSAP256",
		"keyType: RSA3072\n              userAnnotations: {countersign.io/spiffe-id: '"+domain+"/second'}")
	p.Apply(pod)
	p.Event("choosy", "CertificatePending", "no entry gives the pod the ID")

	mustAdmin(p, create+"/second")
	hasCertificate(p.Start("choosy", pod), domain+"/second")
}

func podCertificates(p *harness.Play) {
	t, domain := p.T, "spiffe://"+harness.KubeDomain
	hasCertificate(p.Start("web", certificatePod(p, "web")), domain+"/ns/"+p.NS+"/sa/default")
	adminSays(p, "audit query -o json", "who asked", func(out string) bool {
		return strings.Contains(out, "PodCertificateRequest main/"+p.NS+"/") &&
			strings.Contains(out, "k8s:pod-name:web")
	})

	p.Apply(certificatePod(p, "p521", "ECDSAP256", "ECDSAP521"))

	// A request that is refused stays pending, and is answered once the entry allows it.
	var entry struct{ ID string }
	if err := json.Unmarshal([]byte(mustAdmin(p, "entry create -o json -s k8s:ns:"+p.NS+" -s k8s:pod-name:brief "+
		"--x509-ttl 10m --id "+domain+"/brief")), &entry); err != nil {
		t.Fatal(err)
	}
	brief := certificatePod(p, "brief",
		"keyType: ECDSAP256", "keyType: ED25519\n              maxExpirationSeconds: 3600")
	p.Apply(brief)
	p.Event("brief", "CertificatePending", "requires at least an hour")
	mustAdmin(p, "entry update "+entry.ID+" --x509-ttl 2h")
	hasCertificate(p.Start("brief", brief), domain+"/brief")
	p.Event("p521", "FailedMount", "UnsupportedKeyType")

	// The next leader signs, and a rotation waits for what the last one has signed.
	mustAdmin(p, "cluster transfer-leader")
	hasCertificate(p.Start("later", certificatePod(p, "later")), domain+"/ns/"+p.NS+"/sa/default")
	mustAdmin(p, "bundle rotate --taint")
	adminSays(p, "bundle status --kind x509 -o json", "that kubelets get time to refresh the bundle",
		func(out string) bool { return strings.Contains(out, `"publishing"`) })
	mustAdmin(p, "bundle change --kind x509 --ignore publishing")
	adminSays(p, "bundle status --kind x509 -o json", "that two members' certificates last", func(out string) bool {
		lasting := 0
		for _, m := range ledgerWait.FindAllStringSubmatch(out, -1) {
			if until, err := time.Parse(time.RFC3339, m[1]); err == nil && time.Until(until) > 30*time.Minute &&
				time.Until(until) < 2*time.Hour {
				lasting++
			}
		}
		return lasting >= 2
	})
}

func podContainers(p *harness.Play) {
	domain := "spiffe://" + harness.KubeDomain
	mustAdmin(p, "entry create -s k8s:ns:"+p.NS+" -s k8s:container-name:main --id "+domain+"/main")
	manifest := p.PodManifest("two", "default", harness.SharedSocket, harness.SharedMounts, "", "/pod", "follow")
	_, container, _ := strings.Cut(manifest, "  containers:\n")
	container, _, _ = strings.Cut(container, "  terminationGracePeriodSeconds")
	both := container + strings.Replace(container, "main", "side", 1)
	r := p.Start("two", strings.Replace(manifest, container, both, 1))
	out, err := p.N.Output(p.Ctx, r.Pod, "side")
	if err != nil {
		p.T.Fatal(err)
	}
	defer out.Close()
	side := &harness.RunningPod{P: p, Pod: r.Pod, Out: out}
	if g := r.Until("an SVID", 0, func(g harness.Glimpse) bool { return g.Event == "svid" }); g.ID != domain+"/main" {
		p.T.Errorf("container main is first %s", g.ID)
	}
	side.Identity()
	// A new entry reaches a container that runs already.
	mustAdmin(p, "entry create -s k8s:ns:"+p.NS+" -s k8s:container-name:side -s k8s:container-image:"+harness.AppImage+
		" --id "+domain+"/side")
	side.Until("its own ID", 0, func(g harness.Glimpse) bool { return g.ID == domain+"/side" })
	if slices.ContainsFunc(r.Seen(), func(g harness.Glimpse) bool { return g.ID == domain+"/side" }) {
		p.T.Error("container main got the ID of container side")
	}
}

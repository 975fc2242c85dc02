//go:build integration

package kube

import (
	"fmt"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// The volumes of a pod that shows its token to a member itself, and verifies members by the ConfigMap that they publish
// in its namespace.
const aloneVolumes = `
  volumes:
  - {name: identity, emptyDir: {medium: Memory}}
  - {name: bundle, configMap: {name: countersign-bundle}}
  - {name: token, projected: {sources: [{serviceAccountToken: {path: token, audience: AUDIENCE, expirationSeconds: 600}}]}}
`

// sidecarOf is the sidecar as docs/identities/pods.md writes it.
func sidecarOf() string {
	return fmt.Sprintf(`
  initContainers:
  - name: identity
    image: %s
    imagePullPolicy: Never
    restartPolicy: Always
    args: [sidecar]
    env:
    - {name: COUNTERSIGN_SERVERS, value: countersign.countersign.svc:8443}
    - {name: COUNTERSIGN_TRUST_DOMAIN, value: %s}
    - {name: COUNTERSIGN_BUNDLE_FILE, value: /etc/countersign/bundle.pem}
    - {name: COUNTERSIGN_HEALTH, value: "0.0.0.0:8081"}
    startupProbe: {httpGet: {path: /ready, port: 8081}, periodSeconds: 1, failureThreshold: 60}
    securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
    volumeMounts:
    - {name: identity, mountPath: /run/countersign}
    - {name: token, mountPath: /var/run/secrets/countersign.io, readOnly: true}
    - {name: bundle, mountPath: /etc/countersign, readOnly: true}
`, harness.AgentImage, harness.KubeDomain)
}

// withBundle has the members publish the bundle in the test's namespace, and admits only restricted pods to it.
func withBundle(p *harness.Play) {
	p.Apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: " + p.NS +
		`, labels: {countersign.io/bundle: "true", pod-security.kubernetes.io/enforce: restricted}}` + "\n")
}

// TestStageSidecar gives a pod its identity from a sidecar, with nothing of the node, in a namespace of restricted
// pods: it is renewed, and it ends with the pod. A token for another audience gives none.
func TestStageSidecar(t *testing.T) {
	p := onStage(t)
	withBundle(p)
	p.Account("web")
	volumes := strings.ReplaceAll(aloneVolumes, "AUDIENCE", "countersign")
	manifest := p.PodManifest("web", "web", volumes, "[{name: identity, mountPath: /run/countersign}]", sidecarOf(),
		"/pod", "follow", "unix:///run/countersign/pod/agent.sock")
	r := p.Start("web", manifest)
	first := r.Identity()
	r.Until("a renewal", 0, func(g harness.Glimpse) bool { return g.Event == "svid" && g.Serial != first.Serial })

	wrong := strings.ReplaceAll(aloneVolumes, "AUDIENCE", "vault")
	p.Apply(p.PodManifest("wrong", "web", wrong, "[{name: identity, mountPath: /run/countersign}]", sidecarOf(), "/pod",
		"follow", "unix:///run/countersign/pod/agent.sock"))
	var pod corev1.Pod
	if err := node.WaitFor(p.Ctx, p.N, "/api/v1/namespaces/"+p.NS+"/pods", "wrong", "the sidecar runs",
		func(o *corev1.Pod) bool {
			pod = *o
			return len(o.Status.InitContainerStatuses) == 1 && o.Status.InitContainerStatuses[0].State.Running != nil
		}); err != nil {
		t.Fatal(err)
	}
	out, err := p.N.Output(p.Ctx, &pod, "identity")
	if err != nil {
		t.Fatal(err)
	}
	defer out.Close()
	if err := out.Wait(p.Ctx, "the reason in its log",
		func(lines []string) bool { return strings.Contains(strings.Join(lines, "\n"), "audience") }); err != nil {
		t.Error(err)
	}
	if s := p.Get("wrong").Status.InitContainerStatuses[0]; s.Started != nil && *s.Started {
		t.Error("a sidecar without an identity counts as started")
	}
}

// TestStageAgentless has a pod show its own token to a member, once, and a second one with a token for another audience
// refused.
func TestStageAgentless(t *testing.T) {
	p := onStage(t)
	withBundle(p)
	p.Account("job")
	for audience, ok := range map[string]bool{"countersign": true, "vault": false} {
		volumes := strings.ReplaceAll(aloneVolumes, "AUDIENCE", audience)
		mounts := "[{name: token, mountPath: /var/run/secrets/countersign.io, readOnly: true}, {name: " +
			"bundle, mountPath: /etc/countersign, readOnly: true}]"
		manifest := p.PodManifest("job-"+audience, "job", volumes, mounts, "  restartPolicy: Never\n",
			"/countersign-agent", "fetch", "x509", "--direct",
			"--server", "countersign.countersign.svc:8443", "--bundle-file", "/etc/countersign/bundle.pem",
			"-o", "json")
		p.Apply(strings.Replace(manifest, harness.AppImage, harness.AgentImage, 1))
		var pod corev1.Pod
		if err := node.WaitFor(p.Ctx, p.N, "/api/v1/namespaces/"+p.NS+"/pods", "job-"+audience, "it ends",
			func(o *corev1.Pod) bool {
				pod = *o
				return o.Status.Phase == corev1.PodSucceeded || o.Status.Phase == corev1.PodFailed
			}); err != nil {
			t.Fatal(err)
		}
		said, err := p.N.Logs(p.Ctx, p.NS, pod.Name, "main")
		if err != nil {
			t.Fatal(err)
		}
		id := fmt.Sprintf("spiffe://%s/ns/%s/sa/job", harness.KubeDomain, p.NS)
		if got := pod.Status.Phase == corev1.PodSucceeded; got != ok || strings.Contains(said, id) != ok ||
			!ok && !strings.Contains(said, "audience") {
			t.Errorf("with a token for %q: %s, and it said %q", audience, pod.Status.Phase, said)
		}
	}
}

// TestStageExamples runs the pods of docs/identities/pods.md. Only their images, names and trust domain are the test's.
func TestStageExamples(t *testing.T) {
	p := onStage(t)
	withBundle(p)
	p.Account("default")
	example := func(heading string) string {
		text := documentedYAML(t, podsGuide, "\n## "+heading)
		return strings.NewReplacer(
			"example.org", harness.KubeDomain, "metadata: {", "metadata: {namespace: "+p.NS+", ",
			"image: countersign-agent", "image: "+harness.AgentImage,
			"image: web", "image: "+harness.AppImage+"\n      command: [/pod, follow]",
			"{runAsNonRoot: true,", "{runAsUser: 1000, runAsNonRoot: true,", // the test's image names no user
			"image: report", "image: "+harness.AgentImage+"\n          args: [--help]",
		).Replace(text)
	}
	p.Apply(example("Agentless"))
	p.Start("web", example("Sidecar")).Identity()
	p.Terminal().OK("kubectl wait -n " + p.NS + " --for=condition=Complete job/report --timeout=2m")
}

//go:build integration

package mesh

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/crypto/bcrypt"
	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/mesh"
)

// The private registry listens on the node's loopback, where containerd needs no TLS.
const (
	registryAddress  = "127.0.0.1:5000"
	registryUser     = "puller"
	registryPassword = "only-for-this-test"
)

// TestContainerd2 runs the mesh on containerd 2, because only that runtime gives pods user namespaces. The product's
// images come from a registry that asks for a password, and the values name its Secret only in image.pullSecrets.
func TestContainerd2(t *testing.T) {
	harness.Slow(t, "containerd-latest", "registry")
	t.Setenv("CONTAINERD", "latest")
	// Kubernetes has this gate on from 1.35.
	p := newMeshCluster(t, harness.KubeDomain, "--feature-gates=KubeletEnsureSecretPulledImages=true")
	p.servePrivateRegistry()
	p.Apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: countersign}\n")
	p.in(t, "countersign").createPullSecret()
	p.installMesh("image.registry="+registryAddress, "image.pullSecrets=[registry]")

	p.sideBySide(map[string]func(*meshPlay){
		"private_registry": meshPrivateRegistry, "user_namespaces": meshUserNamespaces,
	})
}

// servePrivateRegistry starts a registry that has the product's images.
func (p *meshPlay) servePrivateRegistry() {
	p.T.Helper()
	dir := p.T.TempDir()
	hash, err := bcrypt.GenerateFromPassword([]byte(registryPassword), bcrypt.MinCost)
	p.must(err)
	config := `{version: 0.1, storage: {filesystem: {rootdirectory: images}}, http: {addr: "` + registryAddress +
		`"}, auth: {htpasswd: {realm: test, path: users}}}`
	p.must(errors.Join(
		os.WriteFile(filepath.Join(dir, "users"), fmt.Appendf(nil, "%s:%s\n", registryUser, hash), 0o600),
		os.WriteFile(filepath.Join(dir, "registry.yaml"), []byte(config), 0o600),
	))

	server := exec.CommandContext(p.T.Context(), cluster.Tool("registry/usr/bin/docker-registry"),
		"serve", "registry.yaml")
	server.Dir, server.Env = dir, []string{} // it reads settings from variables that begin with REGISTRY_
	p.must(p.N.Enter(server.Start))
	p.T.Cleanup(func() { _ = server.Wait() })

	for _, image := range p.Installed.Images() {
		p.must(p.N.Build(p.Ctx, image))
		to := registryAddress + "/" + filepath.Base(image.Name)
		p.eventually("the registry takes "+to, func() error {
			return p.N.Push(p.Ctx, image.Name, to, registryUser+":"+registryPassword)
		})
	}
}

func (p *meshPlay) createPullSecret() {
	p.T.Helper()
	p.m.OK("kubectl create secret docker-registry registry -n " + p.NS + " --docker-server " + registryAddress +
		" --docker-username " + registryUser + " --docker-password " + registryPassword)
}

// meshPrivateRegistry shows that the agent's copy of the image does not help a pod without the Secret. The pod's
// events name the Secret, and the same pod starts once the Secret exists.
func meshPrivateRegistry(p *meshPlay) {
	p = p.namespace("private", "strict")
	p.allowAll()
	p.deploy(clientApp("client", ""))
	p.await("client", "the proxy's image is denied", func(o *corev1.Pod) bool {
		waiting := containerStatus(o, mesh.Container).State.Waiting
		return waiting != nil && (waiting.Reason == "ErrImagePull" || waiting.Reason == "ImagePullBackOff")
	})
	p.Event("client", "FailedToRetrieveImagePullSecret", "registry")

	p.createPullSecret()
	p.deploy(p.webApp("web", 1))
	p.ready("web", 1)
	p.ready("client", 1).onTheWire(false, byHTTP("web.private"))
}

// meshUserNamespaces runs pods with hostUsers: false, whose user IDs are not those that the node's kernel sees.
func meshUserNamespaces(p *meshPlay) {
	p = p.namespace("users", "strict")
	// Before Kubernetes 1.35, the restricted standard forbids root even in a user namespace.
	p.m.OK("kubectl label --overwrite namespace " + p.NS + " pod-security.kubernetes.io/enforce=baseline")
	p.createPullSecret()
	web, client, root := p.webApp("web", 1), clientApp("client", ""), clientApp("root", "")
	for _, app := range []*meshApp{&web, &client, &root} {
		app.spec = "hostUsers: false, " + app.spec
	}
	p.deploy(web, client, clientApp("ordinary", ""))
	p.Apply(strings.Replace(root.manifest(p.NS), "runAsUser: 1000, runAsGroup: 1000, runAsNonRoot: true",
		"runAsUser: 0", 1))
	for _, caller := range []string{"client", "ordinary"} {
		p.rule(p.id(caller), p.id("web"), "--allow")
	}

	p.ready("web", 1)
	for name, want := range map[string]bool{"client": true, "root": true, "ordinary": false} {
		if got := p.ready(name, 1).hasUserNamespace(); got != want {
			p.T.Fatalf("pod %s has a user namespace: %t, want %t", name, got, want)
		}
	}
	p.ready("client", 1).onTheWire(false, byHTTP("web.users"))
	p.ready("ordinary", 1).onTheWire(false, byHTTP("web.users"))

	// The pod's own root has no intention, and cannot get around its proxy either.
	p.ready("root", 1).refused(byHTTP("web.users"))
	p.ready("root", 1).refused(byHTTP(p.serveBeyond()))

	// The volume's socket and files work too.
	p.Account("reader")
	volume := strings.Replace(harness.Volume, "readOnly: true", `readOnly: true, volumeAttributes: {files: "true"}`, 1)
	reader := p.Start("reader", p.PodManifest("reader", "reader", volume, harness.VolumeMounts,
		"  hostUsers: false\n", "/pod", "follow"))
	reader.Identity()
	if !(&meshPod{p, reader.Pod}).hasUserNamespace() {
		p.T.Error("pod reader has no user namespace")
	}
	if out := reader.Exec("/pod", "files", "/run/countersign"); !strings.HasPrefix(out, "files "+p.id("reader")+" ") {
		p.T.Errorf("the volume has %q, want the SVID of %s", out, p.id("reader"))
	}
}

// hasUserNamespace asks the kernel, because an old runtime ignores hostUsers.
func (c *meshPod) hasUserNamespace() bool {
	c.p.T.Helper()
	out, err := c.p.N.Exec(c.p.Ctx, c.Namespace, c.Name, "main", "/pod", "read", "/proc/self/uid_map")
	c.p.must(err)
	c.p.T.Logf("the uid_map of %s is %s", c.Name, strings.Fields(out))

	var inside, outside uint32
	_, err = fmt.Sscan(out, &inside, &outside)
	c.p.must(err)
	return inside != outside
}

//go:build integration

package integration

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/node"
)

// nginxImage is Debian's nginx with its libraries, in the place of the image that most would take.
func nginxImage(t *testing.T) node.Image {
	t.Helper()
	program, err := filepath.Abs("kube/bin/debs/usr/sbin/nginx")
	if err != nil {
		t.Fatal(err)
	}
	image := node.Image{Name: "node.test/nginx:it", StopSignal: "SIGQUIT"}
	if err := image.AddLinked(filepath.Dir(program), program); err != nil {
		t.Fatal(err)
	}
	return image
}

// TestStageNginx runs the recipe of docs/kubernetes: nginx goes on with files that are replaced every few seconds,
// and with another root, and no handshake fails.
func TestStageNginx(t *testing.T) {
	p := onStage(t)
	p.withBundle()
	if err := p.n.Build(p.ctx, nginxImage(t)); err != nil {
		t.Fatal(err)
	}
	raw, err := os.ReadFile("../docs/kubernetes/pods.md")
	if err != nil {
		t.Fatal(err)
	}
	_, recipe, _ := strings.Cut(string(raw), "### A server that reads files: nginx")
	_, recipe, _ = strings.Cut(recipe, "```yaml\n")
	recipe, _, _ = strings.Cut(recipe, "```")
	p.account("default")
	p.account("frontend")
	p.apply(strings.NewReplacer("{name: web}\n", "{name: web, namespace: "+p.ns+"}\n", "image: countersign-agent",
		"image: "+agentImage, "image: nginx", "image: node.test/nginx:it").Replace(recipe))
	if _, err := p.n.WaitReady(p.ctx, p.ns, "", 1); err != nil {
		t.Fatal(err)
	}
	client := p.start("frontend", p.podManifest("frontend", "frontend", volume, volumeMounts, "", "/workload",
		"-dial", p.get("web").Status.PodIP+":8443",
		"-peer", fmt.Sprintf("spiffe://%s/ns/%s/sa/default", kubeDomain, p.ns), "-interval", "20ms",
		"-say", "GET / HTTP/1.0\r\n\r\n"))
	k := &talk{p: p, out: client.out, log: newEventLog()}
	k.shaken(50)
	if out, err := p.admin(p.ctx, "bundle", "rotate", "--use-deadline", "40s", "--watch"); err != nil {
		t.Fatal(p.explain(p.ctx, fmt.Errorf("%w: %s", err, out)))
	}
	k.shaken(100)
	said, err := p.n.Logs(p.ctx, p.ns, "web", "reload")
	if n := strings.Count(said, "has new files"); err != nil || n < 2 {
		t.Errorf("%d changes of files: %v: %s", n, err, said)
	}
}

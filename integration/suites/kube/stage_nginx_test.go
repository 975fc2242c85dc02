//go:build integration

package kube

import (
	"fmt"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestStageNginx runs the recipe of the manual: nginx goes on with files that are replaced every few seconds,
// and with another root, and no handshake fails.
func TestStageNginx(t *testing.T) {
	harness.Slow(t, "nginx")
	p := onStage(t)
	withBundle(p)
	if err := p.N.Build(p.Ctx, harness.NginxImage(t)); err != nil {
		t.Fatal(err)
	}
	recipe := documentedYAML(t, podsGuide, "### A server that reads files: nginx")
	p.Account("default")
	p.Account("frontend")
	p.Apply(strings.NewReplacer("{name: web}\n", "{name: web, namespace: "+p.NS+"}\n", "image: countersign-agent",
		"image: "+harness.AgentImage, "image: nginx", "image: node.test/nginx:it").Replace(recipe))
	if _, err := p.N.WaitReady(p.Ctx, p.NS, "", 1); err != nil {
		t.Fatal(err)
	}
	client := p.Start("frontend", p.PodManifest("frontend", "frontend", harness.Volume, harness.VolumeMounts, "",
		"/workload", "-dial", p.Get("web").Status.PodIP+":8443",
		"-peer", fmt.Sprintf("spiffe://%s/ns/%s/sa/default", harness.KubeDomain, p.NS), "-interval", "20ms",
		"-say", "GET / HTTP/1.0\r\n\r\n"))
	k := &talk{p: p, out: client.Out, log: harness.NewEventLog()}
	k.shaken(50)
	// These pods get their roots from the agent, so the rotation need not wait for those that mount the ConfigMap.
	if out, err := p.Admin(p.Ctx, "bundle", "rotate", "--use-deadline", "40s", "--ignore", "publishing",
		"--watch"); err != nil {
		t.Fatal(p.Explain(p.Ctx, fmt.Errorf("%w: %s", err, out)))
	}
	k.shaken(100)
	said, err := p.N.Logs(p.Ctx, p.NS, "web", "reload")
	if n := strings.Count(said, "has new files"); err != nil || n < 2 {
		t.Errorf("%d changes of files: %v: %s", n, err, said)
	}
}

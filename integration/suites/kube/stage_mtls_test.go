//go:build integration

package kube

import (
	"context"
	"fmt"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// talk is two pods that shake hands all the time, and what the client has written.
type talk struct {
	p   *harness.Play
	out *node.Output
	log *harness.EventLog
	at  int // lines that log has taken
}

// talking starts the two pods, with CSI volumes; neither holds a token, a key or anything else from outside.
func talking(p *harness.Play) *talk {
	p.T.Helper()
	p.Account("backend")
	p.Account("frontend")
	id := func(account string) string {
		return fmt.Sprintf("spiffe://%s/ns/%s/sa/%s", harness.KubeDomain, p.NS, account)
	}
	const here = "  nodeSelector: {kubernetes.io/hostname: " + node.Name + "}\n" // where start reads their output
	server := p.Start("backend", p.PodManifest("backend", "backend", harness.Volume, harness.VolumeMounts, here,
		"/workload", "-listen", ":8443", "-peer", id("frontend")))
	to := p.Get(server.Pod.Name).Status.PodIP + ":8443"
	client := p.Start("frontend", p.PodManifest("frontend", "frontend", harness.Volume, harness.VolumeMounts, here,
		"/workload", "-dial", to, "-peer", id("backend"), "-interval", "20ms"))
	return &talk{p: p, out: client.Out, log: harness.NewEventLog()}
}

// talkingThroughRestarts is like talking, but the SVIDs last two minutes. The stage's own SVIDs cover an agent's
// absence for only 10 s. On a busy machine, the kubelet's restart and the backoff of go-spiffe together take longer.
func talkingThroughRestarts(p *harness.Play) *talk {
	p.T.Helper()
	for _, account := range []string{"backend", "frontend"} {
		id := fmt.Sprintf("spiffe://%s/ns/%s/sa/%s", harness.KubeDomain, p.NS, account)
		if out, err := p.Admin(p.Ctx, "entry", "create", "-s", "k8s:ns:"+p.NS, "-s", "k8s:sa:"+account, "--id", id,
			"--x509-ttl", "2m"); err != nil {
			p.T.Fatalf("creating the entry for %s: %v: %s", account, err, out)
		}
	}
	return talking(p)
}

// shaken waits for that many more handshakes, and checks that none has ever failed.
func (k *talk) shaken(more int) {
	k.p.T.Helper()
	before := -1
	if err := k.out.Wait(k.p.Ctx, "handshakes", func(lines []string) bool {
		for _, l := range lines[k.at:] {
			fmt.Fprintln(k.log, l)
		}
		k.at = len(lines)
		if before < 0 {
			before = k.log.OK
		}
		return k.log.OK >= before+more || k.log.Bad > 0
	}); err != nil {
		k.p.T.Fatal(err)
	}
	if k.log.Bad > 0 || len(k.log.Errs) > 0 {
		k.p.T.Errorf("%d handshakes failed: %v", k.log.Bad, k.log.Errs)
	}
}

// TestStageRotation has pods with CSI volumes talk mutual TLS while the trust domain's root is replaced.
func TestStageRotation(t *testing.T) {
	p := onStage(t)
	k := talking(p)
	k.shaken(50)
	ctx, cancel := context.WithTimeout(p.Ctx, 2*time.Minute)
	defer cancel()
	// A member that an earlier test removed may have signed SVIDs that last a day. This test's SVIDs last 20 s.
	// These pods get their roots from the agent, so the rotation need not wait for those that mount the ConfigMap.
	if out, err := p.Admin(ctx, "bundle", "rotate", "--use-deadline", "40s", "--ignore", "publishing",
		"--watch"); err != nil {
		waits, _ := p.Admin(p.Ctx, "bundle", "status")
		t.Fatal(p.Explain(p.Ctx, fmt.Errorf("%w: %s\n%s", err, out, waits)))
	}
	k.shaken(100)
	t.Logf("%d handshakes, %d SVIDs of the client, none failed", k.log.OK, k.log.SVIDs)
}

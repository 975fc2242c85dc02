//go:build integration

package kube

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/integration/internal/harness"
)

// jwt asks on the volume's socket for a JWT-SVID.
func (p *csiPod) jwt(audience string) error {
	addr, err := p.addr()
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(p.n.Ctx, 20*time.Second)
	defer cancel()
	_, err = workloadapi.FetchJWTSVID(ctx, jwtsvid.Params{Audience: audience}, addr)
	return err
}

// fileWith returns the path of a new private file.
func fileWith(t *testing.T, text string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatalf("writing a file: %v", err)
	}
	return file
}

// shareQueue stores the secret shop/queue, and lets the pods of the namespace shop read it.
func (n *csiNode) shareQueue() {
	n.T.Helper()
	n.MustAdmin("secret", "put", "shop/queue", "--file", fileWith(n.T, "first"))
	n.MustAdmin("secret", "policy", "set", "shop/", "--id", "spiffe://"+harness.TrustDomain+"/ns/shop/*",
		"--can", "read")
}

// wantEverythingNew checks that the members still give the pod X.509-SVIDs, JWT-SVIDs and the secret shop/queue. Each
// call needs another word, which keeps caches from answering.
func (p *csiPod) wantEverythingNew(word string) {
	p.n.T.Helper()
	if err := p.jwt(word); err != nil {
		p.n.T.Fatalf("%s: fetching a JWT-SVID: %v", word, err)
	}

	p.n.MustAdmin("secret", "put", "shop/queue", "--file", fileWith(p.n.T, word))
	p.n.Eventually(word+": the secret's next version", func() error {
		if got, err := os.ReadFile(p.file("secrets/queue")); string(got) != word {
			return fmt.Errorf("the file has %q (%v)", got, err)
		}
		return nil
	})

	p.untilRenewed(word + ": a renewal")
}

// TestCSIRestartNeedsNoKubelet kills the agent, and never repeats the kubelet's call.
func TestCSIRestartNeedsNoKubelet(t *testing.T) {
	n := newCSINode(t)
	n.shareQueue()
	web := n.pod("web", "secrets", "shop/queue=queue")
	if err := web.publish(); err != nil {
		t.Fatalf("mounting the volume: %v", err)
	}

	n.agent.Process.Kill()
	n.starting(func() error { return n.RestartAgent(n.Ctx, n.agent) })
	web.wantEverythingNew("restarted")
}

//go:build integration

package kube

import (
	"errors"
	"fmt"
	"net/http"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/util/keyutil"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// expiring returns the pod's token as it is shortly before it expires. An API server makes none that lasts less than
// ten minutes, so this signs the same claims with its key.
func expiring(k *harness.KubeAPI, p harness.KubePod, at time.Time) string {
	k.T.Helper()
	key, err := keyutil.PrivateKeyFromFile(filepath.Join(k.Dir, "pki", "sa.key"))
	if err != nil {
		k.T.Fatal(err)
	}
	token, err := jwt.ParseSigned(k.Token(p, "countersign"), []jose.SignatureAlgorithm{jose.RS256})
	if err != nil {
		k.T.Fatal(err)
	}
	var claims map[string]any
	if err := token.UnsafeClaimsWithoutVerification(&claims); err != nil {
		k.T.Fatal(err)
	}
	claims["exp"] = at.Unix()
	signer, err := jose.NewSigner(jose.SigningKey{
		Algorithm: jose.RS256, Key: jose.JSONWebKey{Key: key, KeyID: token.Headers[0].KeyID},
	}, nil)
	if err != nil {
		k.T.Fatal(err)
	}
	signed, err := jwt.Signed(signer).Claims(claims).Serialize()
	if err != nil {
		k.T.Fatal(err)
	}
	return signed
}

// untilRenewed waits for an SVID that was issued after the call began.
func (p *csiPod) untilRenewed(what string) {
	p.n.T.Helper()
	since := time.Now()
	p.n.Eventually(what, func() error {
		x, err := p.x509()
		if err != nil {
			return err
		}
		if end := x.DefaultSVID().Certificates[0].NotAfter; !end.After(since.Add(5 * time.Second)) { // ShortTTL
			return fmt.Errorf("the SVID ends at %s", end)
		}
		return nil
	})
}

// TestTerminatingPod lets the tokens of three pods expire. The two that are terminating keep their identities.
func TestTerminatingPod(t *testing.T) {
	harness.Slow(t)
	k := harness.NewKubeAPI(t)
	n := newCSINodeOf(t, 3, "kube", func(w *harness.World) {
		harness.Register(w, "--jwks-file", k.Jwks(), "--token-review",
			"--kubeconfig", k.Kubeconfig("member", harness.MayReview(), harness.MayWatch()))
	})
	n.shareQueue()
	const shop = "spiffe://" + harness.TrustDomain + "/ns/shop/"
	terminate := func(p harness.KubePod, grace int64) {
		k.Must(http.MethodDelete, "/api/v1/namespaces/shop/pods/"+p.Name,
			&metav1.DeleteOptions{GracePeriodSeconds: &grace}, nil)
	}
	worker, runner := k.Pod("shop", "worker", "worker", "node-1"), k.Pod("shop", "runner", "runner", "node-1")
	web := k.Pod("shop", "web", "web", "node-1")
	node := newKubelet(t, n.Ctx, n.Cluster, n.agent.Socket)
	expiry := time.Now().Add(15 * time.Second)
	workerToken := expiring(k, worker, expiry)
	draining, running := n.podWith(workerToken, "secrets", "shop/queue=queue"), n.podWith(expiring(k, web, expiry))
	onSocket := node.sandbox(runner.UID, "systemd", expiring(k, runner, expiry))
	if err := errors.Join(draining.publish(), running.publish()); err != nil {
		t.Fatal(err)
	}
	terminate(worker, 7200)
	terminate(runner, 7200)
	n.Eventually("the running pod's expired token stops counting", func() error {
		if _, err := running.x509(); err == nil || time.Now().Before(expiry) {
			return errors.New("it has an SVID")
		}
		return nil
	})
	draining.untilRenewed("a renewal with an expired token")
	if out := onSocket.ask(); out != "identity "+shop+"sa/runner" {
		t.Errorf("on the node's socket: %s", out)
	}

	n.agent.Process.Kill() // the next agent ignores the saved tokens, because they have expired
	n.starting(func() error { return n.RestartAgent(n.Ctx, n.agent) })
	draining.untilRenewed("a renewal without a token")
	draining.wantID()
	draining.wantEverythingNew("tokenless")
	if _, err := running.x509(); err == nil || !strings.Contains(err.Error(), "Unavailable") {
		t.Errorf("a running pod without a token: %v", err)
	}

	named := "shop/worker/" + worker.UID
	for _, c := range []struct {
		node     string
		evidence *workloadv1.Evidence
		says     string
	}{
		{"node-2", &workloadv1.Evidence{Pod: named}, `does not run on node "node-2"`},
		{"node-2", &workloadv1.Evidence{Token: workerToken}, `does not run on node "node-2"`},
		{"node-1", &workloadv1.Evidence{Pod: "shop/web/" + web.UID}, "has not delivered"},
		{"node-1", &workloadv1.Evidence{Pod: "shop/../" + worker.UID}, "expected NAMESPACE/NAME/UID"},
		{"node-1", &workloadv1.Evidence{Token: workerToken[:len(workerToken)-8] + "AAAAAAAA"}, "not signed"},
	} {
		if got := askAs(n.World, "kube/"+c.node, c.evidence); !strings.Contains(got, c.says) {
			t.Errorf("the agent of %s is told %q, want %q", c.node, got, c.says)
		}
	}
	if out, err := askDirectly(n.World, workerToken); err == nil || !strings.Contains(out, "expired") {
		t.Errorf("the expired token without an agent: %s, %v", out, err)
	}

	terminate(worker, 1) // no kubelet confirms the end
	n.Eventually("the end of the grace period", func() error {
		if _, err := draining.x509(); err == nil || !strings.Contains(err.Error(), "grace period") {
			return fmt.Errorf("its socket says: %w", err)
		}
		return nil
	})
}

// askDirectly shows a token to a member without an agent, as a sidecar does.
func askDirectly(w *harness.World, token string) (string, error) {
	w.T.Helper()
	direct := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, "countersign-agent"), "fetch", "x509", "--direct",
		"--server", w.Members[0].Address, "--token-path", fileWith(w.T, token),
		"--bundle-file", fileWith(w.T, w.MustAdmin("bundle", "show", "--format", "pem")))
	out, err := direct.CombinedOutput()
	return string(out), err
}

// askAs returns the error with which a member answers an agent of that node.
func askAs(w *harness.World, kubeNode string, ev *workloadv1.Evidence) string {
	w.T.Helper()
	c, err := w.NewClient(w.Ctx, kubeNode)
	if err != nil {
		w.T.Fatal(err)
	}
	conn, err := c.Dial(w.Members[0].Address)
	if err != nil {
		w.T.Fatal(err)
	}
	defer conn.Close()
	_, public, err := cluster.NewKey()
	if err != nil {
		w.T.Fatal(err)
	}
	res, err := workloadv1.NewWorkloadClient(conn).IssueX509(w.Ctx, &workloadv1.IssueX509Request{
		Requests: []*workloadv1.X509Request{{PublicKey: public, Evidence: ev}},
	})
	if err != nil {
		w.T.Fatal(err)
	}
	return res.GetResults()[0].GetError().GetMessage()
}

//go:build integration

package kube

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	rbacv1 "k8s.io/api/rbac/v1"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/integration/internal/harness"
)

// untilDenied waits until the volume's socket denies the pod with these words.
func (p *csiPod) untilDenied(when, says string) {
	p.n.T.Helper()
	p.n.Eventually(when+", the pod loses its identity", func() error {
		_, err := p.x509()
		if err == nil || !strings.Contains(err.Error(), "PermissionDenied") || !strings.Contains(err.Error(), says) {
			return fmt.Errorf("its socket gives the error %v, want a denial with %q", err, says)
		}
		return nil
	})
}

// TestRecreatedAccount deletes and recreates the service account of running pods on a real API server.
func TestRecreatedAccount(t *testing.T) {
	harness.Slow(t)
	const account, rejected = "/api/v1/namespaces/shop/serviceaccounts/api", "rejected the token"
	k := harness.NewKubeAPI(t)
	mayReadAccounts := rbacv1.PolicyRule{
		APIGroups: []string{""}, Resources: []string{"serviceaccounts"}, Verbs: []string{"get"},
	}
	n := newCSINodeOf(t, 1, "kube", func(w *harness.World) {
		harness.Register(w, "--token-review",
			"--kubeconfig", k.Kubeconfig("member", harness.MayReview(), harness.MayWatch(), mayReadAccounts))
	})
	setRights := func(rules ...rbacv1.PolicyRule) {
		const role = "/apis/rbac.authorization.k8s.io/v1/clusterroles/member"
		if err := k.Patch(role, map[string]any{"rules": rules}); err != nil {
			t.Fatalf("changing the members' rights: %v", err)
		}
	}
	n.shareQueue()

	pod := k.Pod("shop", "api", "api", "node-1")
	token := k.Token(pod, "countersign")
	volume := n.podWith(token, "secrets", "shop/queue=queue")
	if err := volume.publish(); err != nil {
		t.Fatalf("mounting the volume: %v", err)
	}

	// The API server caches a review for ten seconds, so a renewal between these two calls still succeeds.
	k.Must(http.MethodDelete, account, nil, nil)
	k.Account("shop", "api")
	n.Eventually("the API server rejects the old token", func() error {
		if got := askAs(n.World, "kube/node-1", &workloadv1.Evidence{Token: token}); !strings.Contains(got, rejected) {
			return fmt.Errorf("a request that names no volume is told %q", got)
		}
		return nil
	})
	volume.wantID()
	volume.wantEverythingNew("recreated")

	n.agent.Process.Kill()
	n.starting(func() error { return n.RestartAgent(n.Ctx, n.agent) })
	volume.wantEverythingNew("restarted")

	// The token works nowhere else.
	onSocket := newKubelet(t, n.Ctx, n.Cluster, n.agent.Socket).sandbox(pod.UID, "systemd", token)
	if out := onSocket.ask(); !strings.Contains(out, rejected) {
		t.Errorf("the shared socket answers %q, want a rejection", out)
	}
	if out, err := askDirectly(n.World, token); err == nil || !strings.Contains(out, "does not accept it") {
		t.Errorf("a caller without an agent gets %q and the error %v, want a rejection", out, err)
	}
	forVolume := &workloadv1.Evidence{Token: token, Pod: "shop/api/" + pod.UID}
	if got := askAs(n.World, "kube/node-2", forVolume); !strings.Contains(got, rejected) {
		t.Errorf("another node's agent is told %q, want a rejection", got)
	}

	setRights(harness.MayReview(), harness.MayWatch())
	volume.untilDenied("without the right to read accounts", "get on serviceaccounts")
	setRights(harness.MayReview(), harness.MayWatch(), mayReadAccounts)
	volume.untilRenewed("a renewal once the right is back")

	k.Must(http.MethodDelete, account, nil, nil)
	volume.untilDenied("after the new account was deleted", rejected)
	k.Account("shop", "api")
	volume.untilRenewed("a renewal once the account is back")

	k.Delete(pod)
	volume.untilDenied("after the pod was deleted", "is gone")
}

// TestStageAccountRecreated shows the same with the chart's ClusterRole and the tokens of a real kubelet.
func TestStageAccountRecreated(t *testing.T) {
	harness.Slow(t)
	p := onStage(t)
	p.Account("web")
	r := p.Follow("web", "web", "")
	r.Identity()

	// The API server caches its review of the pod's token for ten seconds, which covers the time without an account.
	p.Must(http.MethodDelete, "/api/v1/namespaces/"+p.NS+"/serviceaccounts/web", nil, nil)
	p.Account("web")
	uncached := time.Now().Add(15 * time.Second)

	g := r.Until("a renewal or an error", 0, func(g harness.Glimpse) bool {
		return g.Event == "error" || (g.Event == "svid" && g.Time.After(uncached))
	})
	if g.Event == "error" {
		t.Errorf("the pod's stream ended with %s", g.Error)
	}
}

//go:build integration

package mesh

import (
	"fmt"
	"strings"

	"countersign.io/countersign/integration/internal/harness"
)

// meshManual types the manual's lines that need a Kubernetes and that no test of their subject runs. It changes only
// the names of the namespace and of pods, and runs countersign in a member's pod.
func meshManual(p *meshPlay) {
	shop := p.namespace("manual", "")
	shop.deploy(shop.webApp("web", 1))
	p.Apply(`{apiVersion: countersign.io/v1alpha1, kind: Intention, metadata: {name: web, namespace: manual},
  spec: {from: {serviceAccount: web}, to: {serviceAccount: web}, action: allow}}`)
	p.Apply(`{apiVersion: countersign.io/v1alpha1, kind: WorkloadIdentity, metadata: {name: web},
  spec: {namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: manual}},
  podSelector: {matchLabels: {app: none}}, spiffeIDTemplate: "spiffe://` + harness.KubeDomain +
		`/apps/{k8s:ns}/web"}}`)
	agent := p.m.OK("kubectl get pods -n countersign -o name | grep countersign-agent | tr -d '\\n'")
	here := strings.NewReplacer(" shop", " manual", "NAMESPACE", "manual", "countersign-1", "countersign-0",
		"AGENT-POD", agent, "countersign-agent-x7k2p", agent)
	p.m.OK("echo '[default]' > s3-credentials")
	const inPod = `countersign() { kubectl exec -n countersign countersign-0 -- /countersign "$@"; }; `
	for _, l := range harness.DutyLines(p.T) {
		p.eventually(l.Where(), func() error { // a line may need the rollout that the one before has begun
			if _, faults, err := p.m.Run(inPod + here.Replace(l.Text)); err != nil {
				return fmt.Errorf("%w: %s", err, faults)
			}
			return nil
		})
	}
}

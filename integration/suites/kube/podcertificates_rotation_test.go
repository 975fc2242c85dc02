//go:build integration

package kube

import (
	"crypto/x509"
	"errors"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/task/retry"
)

// earlyRenewal has the kubelet renew after ten minutes, which is the least that Kubernetes accepts. The members ask for
// half of the lifetime, and a certificate must last at least an hour.
const earlyRenewal = `
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicy
metadata: {name: early-renewal}
spec:
  reinvocationPolicy: Never
  matchConstraints:
    resourceRules:
      - apiGroups: [certificates.k8s.io]
        apiVersions: ["*"]
        operations: [UPDATE]
        resources: [podcertificaterequests/status]
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >
          [JSONPatch{op: "replace", path: "/status/beginRefreshAt",
            value: string(timestamp(object.status.notBefore) + duration("10m"))}]
---
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicyBinding
metadata: {name: early-renewal}
spec: {policyName: early-renewal}
`

// withAdmissionPolicies makes the API server accept earlyRenewal.
func withAdmissionPolicies(c *node.Config) {
	c.APIFlags = append(c.APIFlags, "--feature-gates=MutatingAdmissionPolicy=true",
		"--runtime-config=admissionregistration.k8s.io/v1beta1=true")
}

// TestKubeletRenews takes a running pod with a certificate from the kubelet through a rotation of the root. It takes
// about 20 minutes, because the kubelet renews up to seven minutes later than it is asked to.
func TestKubeletRenews(t *testing.T) {
	harness.Slow(t)
	s, ctx := kubeletNode(t, 35*time.Minute, withAdmissionPolicies)
	if err := errors.Join(s.N.Apply(ctx, earlyRenewal), s.N.Install(ctx, s.Installed)); err != nil {
		t.Fatal(err)
	}

	p := kubeletPlay(ctx, t, s)
	id := "spiffe://" + harness.KubeDomain + "/ns/" + p.NS + "/sa/default"
	early := p.Start("early", certificatePod(p, "early"))
	firstChain, oldRoots := certificatesIn(early, "svid.pem"), certificatesIn(early, "bundle.pem")

	// The pod's files must be usable at every look, whatever the test is waiting for.
	until := func(what string, done func() bool) {
		t.Helper()
		began := time.Now()
		for hasCertificate(early, id); !done(); hasCertificate(early, id) {
			if t.Failed() || !retry.Sleep(p.Ctx, 10*time.Second) {
				t.Fatalf("gave up waiting until %s", what)
			}
		}
		t.Logf("%s: after %v", what, harness.Since(began))
	}
	waitsForOldCertificates := func() bool {
		return strings.Contains(mustAdmin(p, "bundle status --kind x509"), "Step 3 of 3")
	}

	mustAdmin(p, "bundle rotate")
	until("the new root signs", waitsForOldCertificates)
	bothRoots := certificatesIn(early, "bundle.pem")
	if len(oldRoots) != 1 || len(bothRoots) != 2 {
		t.Fatalf("the running pod had %d roots and now has %d, want 1 and 2", len(oldRoots), len(bothRoots))
	}
	newRoots := bothRoots[:1]
	if newRoots[0].Equal(oldRoots[0]) {
		newRoots = bothRoots[1:]
	}

	late := p.Start("late", certificatePod(p, "late"))
	if err := verifyChain(certificatesIn(late, "svid.pem"), newRoots); err != nil {
		t.Errorf("a new pod's certificate is not from the new root: %v", err)
	}
	if err := verifyChain(firstChain, certificatesIn(late, "bundle.pem")); err != nil {
		t.Errorf("a new pod rejects the running pod's certificate: %v", err)
	}

	until("the kubelet has renewed", func() bool { return !certificatesIn(early, "svid.pem")[0].Equal(firstChain[0]) })
	if err := verifyChain(certificatesIn(early, "svid.pem"), newRoots); err != nil {
		t.Errorf("the renewed certificate is not from the new root: %v", err)
	}
	if !waitsForOldCertificates() {
		t.Fatal("the rotation did not wait for the first certificate, which is still valid")
	}

	// The deadline saves the rest of the first certificate's hour.
	mustAdmin(p, "bundle change --kind x509 --use-deadline 1m")
	until("the old root has left the volume", func() bool { return len(certificatesIn(early, "bundle.pem")) == 1 })
	hasCertificate(early, id)
	hasCertificate(late, id)
	if verifyChain(firstChain, certificatesIn(early, "bundle.pem")) == nil {
		t.Error("the pod still accepts a certificate from the old root")
	}
}

// certificatesIn reads a file of the volume of a certificatePod.
func certificatesIn(r *harness.RunningPod, file string) []*x509.Certificate {
	r.P.T.Helper()
	certs, err := certfile.Parse([]byte(r.Exec("/pod", "read", "/run/identity/"+file)))
	if err != nil {
		r.P.T.Fatalf("%s of pod %s: %v", file, r.Pod.Name, err)
	}
	return certs
}

func verifyChain(chain, roots []*x509.Certificate) error {
	_, err := chain[0].Verify(x509.VerifyOptions{
		Roots: certfile.PoolOf(roots), Intermediates: certfile.PoolOf(chain[1:]),
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	})
	return err
}

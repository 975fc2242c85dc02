//go:build integration

package kube

import (
	"fmt"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestFormBesideAnEarlierBundle starts pod 0 in a new namespace, while the cluster still has a bundle of its trust
// domain. That is what deleting the members' namespace leaves behind.
func TestFormBesideAnEarlierBundle(t *testing.T) {
	t.Parallel()
	api := "certificates.k8s.io/v1"
	if isKubernetes134() {
		api = "certificates.k8s.io/v1beta1"
	}
	k := harness.NewKubeAPI(t, "--feature-gates=ClusterTrustBundle=true", "--runtime-config="+api+"=true")
	m := k.Terminal()
	f := newFormed(t, k, 1)
	m.OK("kubectl create clusterrole bundles --verb=list --resource=clustertrustbundles && " +
		"kubectl create clusterrole copies --verb=list --resource=configmaps --resource-name=countersign-bundle && " +
		"for role in bundles copies; do kubectl create clusterrolebinding $role --clusterrole=$role " +
		"--serviceaccount=countersign:countersign; done")
	m.OK("openssl req -x509 -newkey ed25519 -nodes -keyout /dev/null -subj /CN=old -out old.pem")
	annotate := func(object, trustDomain string) {
		m.OK("kubectl annotate --overwrite " + object + " countersign.io/trust-domain=" + trustDomain)
	}
	m.OK(fmt.Sprintf(`kubectl create -f - <<< '{apiVersion: %s, kind: ClusterTrustBundle, `+
		`metadata: {name: old}, spec: {trustBundle: %q}}'`, api, strings.TrimSpace(m.OK("cat old.pem"))+"\n"))
	m.OK("kubectl create configmap -n default countersign-bundle")
	const bundle, copied = "clustertrustbundle old", "configmap -n default countersign-bundle"
	annotate(bundle, harness.TrustDomain)
	annotate(copied, harness.TrustDomain)

	pod := f.member(0, "countersign")
	f.Members = append(f.Members, pod)
	restartEmpty := func() {
		t.Helper()
		pod.Stop()
		harness.RemoveAll(t, pod.Dir+"/data")
		if err := f.LaunchMember(pod); err != nil {
			t.Fatal(err)
		}
	}
	f.notReady(pod.Health, "does not create a new CA", "ClusterTrustBundle old")

	annotate(bundle, "other.example")
	restartEmpty()
	f.notReady(pod.Health, "does not create a new CA", "ConfigMap default/countersign-bundle")

	m.OK("countersign server allow-new-ca -c " + pod.Dir + "/server.yaml --confirm " + harness.TrustDomain)
	if err := f.WaitReady(k.Ctx, pod); err != nil {
		t.Fatal(err)
	}
}

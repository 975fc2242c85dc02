//go:build integration

package kube

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

const installLine = "countersign install kube --trust-domain example.org -f bin/image/values.yaml --set seal."

// TestDeletedByThePipe: piping the output of install kube to kubectl delete, once or twice, deletes only the running
// parts: not the namespace, with the claims that hold the CA, and not the resources. The same line installs it again.
func TestDeletedByThePipe(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	harness.TypesManual(t)
	k := harness.NewKubeAPI(t, "--allow-privileged=true", "--feature-gates=ClusterTrustBundle=true",
		"--runtime-config=certificates.k8s.io/v1beta1=true")
	m := k.Terminal()
	install := documented(t, installGuide, installLine)
	m.OK(install)
	claim := "/api/v1/namespaces/countersign/persistentvolumeclaims"
	k.Must(http.MethodPost, claim,
		&corev1.PersistentVolumeClaim{
			ObjectMeta: metav1.ObjectMeta{Name: "data-countersign-0"}, Spec: corev1.PersistentVolumeClaimSpec{
				AccessModes: []corev1.PersistentVolumeAccessMode{corev1.ReadWriteOnce},
				Resources: corev1.VolumeResourceRequirements{
					Requests: corev1.ResourceList{corev1.ResourceStorage: resource.MustParse("1Gi")},
				},
			},
		}, nil)
	const wid = "/apis/countersign.io/v1alpha1/workloadidentities"
	k.Must(http.MethodPost, wid, map[string]any{
		"apiVersion": "countersign.io/v1alpha1", "kind": "WorkloadIdentity", "metadata": map[string]any{"name": "web"},
		"spec": map[string]any{
			"spiffeIDTemplate": "spiffe://example.org/apps/{k8s:ns}/web",
			"podSelector":      map[string]any{"matchLabels": map[string]any{"app": "web"}},
		},
	}, nil)
	m.Refuses("kubectl delete namespace countersign --dry-run=server", "uninstall kube")
	for i := range 2 {
		_, faults, err := m.Run(strings.Replace(install, "kubectl apply", "kubectl delete", 1))
		if err == nil || strings.Count(faults, "To uninstall and keep the data, delete only") != 6 {
			t.Errorf("delete %d: %v: %s", i+1, err, faults)
		}
		var space corev1.Namespace
		k.Must(http.MethodGet, "/api/v1/namespaces/countersign", nil, &space)
		if space.DeletionTimestamp != nil {
			t.Fatalf("after delete %d the namespace is going", i+1)
		}
		k.Must(http.MethodGet, claim+"/data-countersign-0", nil, nil)
		k.Must(http.MethodGet, wid+"/web", nil, nil)
		if k.Do(http.MethodGet, "/apis/apps/v1/namespaces/countersign/statefulsets/countersign", nil, nil) == nil {
			t.Errorf("after delete %d there are members", i+1)
		}
	}
	if _, faults, err := m.Run(install); err != nil {
		t.Errorf("installing again: %v: %s", err, faults)
	}
	m.Refuses("kubectl delete namespace countersign --dry-run=server", "uninstall kube")

	// The documented way deletes the replaceable objects first, and the rest only on explicit request.
	const deleteResources = "kubectl delete workloadidentities.countersign.io -A --all"
	check := documented(t, installGuide, "countersign uninstall kube --check")
	m.Refuses(check, deleteResources)
	m.OK(deleteResources)
	m.OK(check)
	m.OK(documented(t, installGuide, "countersign uninstall kube | kubectl delete"))
	left := m.OK("kubectl get " +
		"clusterroles,clusterrolebindings,csidrivers,validatingadmissionpolicies,validatingadmissionpolicybindings -o name | grep countersign; kubectl get all,cm,sa -n countersign -o name")
	if strings.Count(left, "countersign") != 2 || strings.Count(left, "countersign-keep") != 2 {
		t.Errorf("left are %s", left)
	}
	k.Must(http.MethodGet, claim+"/data-countersign-0", nil, nil)
	m.OK(documented(t, installGuide, "kubectl label namespace countersign countersign.io/keep-"))
	// there is no controller that empties it
	m.OK(documented(t, installGuide, "kubectl delete namespace countersign") + " --wait=false")
	for _, begins := range []string{
		"kubectl label crd", "kubectl delete crd", "kubectl delete configmap -A", "kubectl delete clustertrustbundle",
		"kubectl patch validatingadmissionpolicy/", "kubectl delete validatingadmissionpolicy/",
	} {
		m.OK(documented(t, installGuide, begins))
	}
	if left := m.OK(
		"kubectl get crd,validatingadmissionpolicies,validatingadmissionpolicybindings -o name"); strings.Contains(left,
		"countersign") {
		t.Errorf("left are %s", left)
	}
}

// TestSecondInstallation: the API server refuses members or agents where another namespace has them, and the first
// installation is unchanged. The documented split over two namespaces is allowed.
func TestSecondInstallation(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	k := harness.NewKubeAPI(t, "--allow-privileged=true")
	m := k.Terminal()
	install := func(more string) string {
		return strings.Replace(documented(t, installGuide, installLine), " | ", " "+more+" | ", 1)
	}
	const members, agents = "--set resources=true --set agent.enabled=false " +
		"--set 'members.agentAccounts=[countersign-agents/countersign-agent]'",
		"-n countersign-agents --set openshift=true --set members.enabled=false --set " +
			"'agent.servers=[countersign.countersign.svc:8443]'"
	m.OK(install(members))
	m.OK(install(agents))
	m.OK(install(members)) // as upgrades
	m.OK(install(agents))
	subjects := func() string {
		return m.OK("kubectl get clusterrolebindings countersign-members countersign-agent -o " +
			"jsonpath='{.items[*].subjects[0].namespace}'")
	}
	m.OK("kubectl create namespace other")
	probe := func(part string) string {
		return "kubectl get clusterrolebinding countersign-" + part + " -o yaml | sed 's/namespace: .*/namespace: " +
			"other/' | kubectl apply --server-side --force-conflicts --dry-run=server -f -"
	}
	m.Refuses(probe("members"), "namespace countersign has the members of this cluster already")
	m.Refuses(probe("agent"), "namespace countersign-agents has the agents of this cluster already")
	before := subjects()
	_, faults, err := m.Run(install("-n other --set audience=other"))
	if err == nil || !strings.Contains(faults, "namespace countersign has the members") ||
		!strings.Contains(faults, "namespace countersign-agents has the agents") {
		t.Errorf("a second installation: %v: %s", err, faults)
	}
	if after := subjects(); after != before || before != "countersign countersign-agents" {
		t.Errorf("the rights are those of %q, and were those of %q", after, before)
	}
	if out := m.OK("kubectl get clusterrole countersign-members -o yaml"); !strings.Contains(out,
		"workloadidentities/status") {
		t.Errorf("the first installation's members have the second one's rights:\n%s", out)
	}
	if out := m.OK("kubectl get statefulsets,daemonsets -n other -o name; kubectl get csidriver csi.countersign.io " +
		"-o jsonpath='{.spec.tokenRequests[0].audience}'"); out != "countersign" {
		t.Errorf("of the second there are, or the driver's audience is, %q", out)
	}
	if out := m.OK("kubectl get clusterrole countersign-agent -o yaml"); !strings.Contains(out, "- privileged") {
		t.Errorf("the first installation's agents lost their SecurityContextConstraints:\n%s", out)
	}

	// In the same namespace, only its trust domain tells a second installation from an upgrade.
	const versions = "kubectl get -n countersign statefulset,cm,sa,svc,role,networkpolicy,pdb " +
		"-o jsonpath='{.items[*].metadata.resourceVersion}'"
	before = m.OK(versions)
	another := strings.Replace(install(members), "example.org", "other.example", 1)
	m.Refuses(another+" --dry-run=server", "another trust domain")
	if _, _, err := m.Run(another); err == nil || m.OK(versions) != before {
		t.Errorf("an installation with another trust domain changed the first one: %v", err)
	}
	m.OK(install(members))

	// Once the first installation is removed, another is allowed.
	m.OK("countersign uninstall kube " + members + " | kubectl delete --ignore-not-found -f -")
	m.OK("countersign uninstall kube " + agents + " | kubectl delete --ignore-not-found -f -")
	m.OK(install("-n other"))
	if got := subjects(); got != "other other" {
		t.Errorf("the rights are those of %q", got)
	}
	if n := fmt.Sprint(len(strings.Fields(m.OK("kubectl get statefulsets,daemonsets -n other -o name")))); n != "2" {
		t.Errorf("%s workloads", n)
	}
}

// TestDocumentedManifests: the API server takes the examples of the guides as they are written, and those that
// need nothing of the node keep Pod Security's "restricted" without a warning.
func TestDocumentedManifests(t *testing.T) {
	t.Parallel()
	var flags node.Config
	withPodCertificates(&flags)
	k := harness.NewKubeAPI(t, append(flags.APIFlags, "--allow-privileged=true")...)
	m := k.Terminal()
	crd(k, "intentions")
	crd(k, "secretsyncs")
	for _, level := range []string{"restricted", "privileged"} {
		secured(k, level, level)
	}
	var pages strings.Builder
	for _, page := range []string{
		installGuide, backupGuide, podsGuide, intentionsGuide, secretsGuide, "identities/kubernetes-resources.md",
	} {
		pages.WriteString(manualPage(t, page))
	}
	ran := 0
	for _, block := range strings.Split(pages.String(), "```yaml\n")[1:] {
		text, _, _ := strings.Cut(block, "```")
		// An EncryptionConfiguration is a file of the API server, and no resource. TestKMS uses it.
		if !strings.HasPrefix(text, "apiVersion:") || strings.Contains(text, "kind: EncryptionConfiguration") {
			continue
		}
		ran++
		space := "restricted"
		if strings.Contains(text, "hostPath:") {
			space = "privileged"
		}
		text = strings.ReplaceAll(text, "namespace: shop", "namespace: "+space)
		if err := os.WriteFile(filepath.Join(m.Dir, "example.yaml"), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
		m.OK("kubectl apply -n " + space + " -f example.yaml")
		m.OK("kubectl delete -n " + space + " -f example.yaml --wait=false")
	}
	if ran < 3 {
		t.Errorf("%d examples: where are the sidecar, the shared socket and the agentless job?", ran)
	}
}

//go:build integration

package kube

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	authzv1 "k8s.io/api/authorization/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/deploy"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// required has the values without which the chart installs no members.
const required = "trustDomain: example.org\nseal: {keySecret: countersign-seal}\n"

// chartValues returns the values that are applied one after the other in the same cluster, as upgrades.
func chartValues() []string {
	return []string{
		required,
		required + "openshift: true\n" +
			"backup: {volume: {persistentVolumeClaim: {claimName: kept}}, keySecret: backups, restore: newest}\n",
		`trustDomain: example.org
seal: {onVolume: true}
cluster: prod
audience: ids
image: {registry: registry.example/team, tag: v1, pullSecrets: [one, two], pullPolicy: Always}
logFormat: text
members:
  replicas: 5
  config: {x509_ttl: 30m, audit: {file: {max_size: 1048576}}, kubernetes: {kubeconfig: /etc/other}}
  defaultID: spiffe://example.org/{k8s:ns}/{k8s:sa}
  agentAccounts: [a/b, c/d]
  resources: {requests: {cpu: 1, memory: 1Gi}}
  antiAffinity: preferred
  nodeSelector: {disk: fast}
  tolerations: [{key: dedicated, operator: Equal, value: ca, effect: NoSchedule}]
  annotations: {note: "with: colon"}
bundle: {namespaces: "countersign.io/bundle=true", clusterTrustBundle: "off"}
resources: true
agent: {hostPID: false, maxUnavailable: 2, csi: {kubeletDir: /data/kubelet, tokenSeconds: 900}, config: {key_type: ed25519}, annotations: {a: b}}
networkPolicy: {clients: [{namespaceSelector: {matchLabels: {team: a}}}], extraIngress: [{ports: [{port: 9443}]}]}
`,
		required + "agent: {csi: {enabled: false}, caPin: 'sha256:" + strings.Repeat("0a", 32) +
			"', tolerations: null}\nnetworkPolicy: {enabled: false}\n",
		required + "members: {image: 'r.example/m@sha256:" + strings.Repeat("0", 64) +
			"'}\nagent: {enabled: false}\nnetworkPolicy: {clients: []}\n",
		"trustDomain: example.org\nmembers: {enabled: false}\n" +
			"agent: {servers: ['ca.example.org:8443', '[::1]:8443']}\n",
		"trustDomain: example.org\ncluster: edge\nmembers: {enabled: false}\n" +
			"agent: {servers: ['ca.example.org:8443', '[::1]:8443']}\ncontroller: {enabled: true}\n",
		`trustDomain: example.org
members: {enabled: false}
agent: {enabled: false}
image: {tag: v1, pullSecrets: [one]}
controller: {enabled: true, replicas: 3, members: ['ca.example.org:8443'], spiffeID: 'spiffe://example.org/edge/controller', image: r.example/c:v2, priorityClassName: system-cluster-critical, nodeSelector: {a: b}, tolerations: [{operator: Exists}], annotations: {c: d}}
`,
		required + "spire: {enabled: true, className: a, csiDriver: true, " +
			"parents: ['spiffe://example.org/a=agent:kind:kube']}\n",
		"trustDomain: example.org\nmembers: {enabled: false}\nagent: {servers: ['ca.example.org:8443']}\n" +
			"controller: {enabled: true}\nspire: {enabled: true, hostSockets: [/var/run/a/b.sock]}\n" +
			"mesh: {enabled: true}\n",
		required + "mesh: {enabled: true, gateway: {enabled: true}}\n", `trustDomain: example.org
members: {enabled: false}
agent: {servers: ['ca.example.org:8443']}
controller: {enabled: true}
mesh:
  enabled: true
  proxy: {resources: {limits: {cpu: 1, memory: 134217728}}, pullSecrets: [one]}
  webhook: {port: 9443, from: [{ipBlock: {cidr: 192.0.2.0/24}}]}
  gateway: {enabled: true, replicas: 3, service: {type: NodePort, nodePort: 30443, annotations: {a: b}}, nodeSelector: {c: d}, tolerations: [{operator: Exists}], annotations: {e: f}}
`, `trustDomain: example.org
seal: {keySecret: other}
commonLabels: {team: a}
revisionHistoryLimit: 0
members: &placed
  affinity:
    nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: a, operator: Exists}]}]}}
  dnsConfig: {options: [{name: ndots, value: "2"}]}
  hostAliases: [{ip: 192.0.2.1, hostnames: [kms.example.org]}]
  workloadAnnotations: {a: b}
  labels: {team: b}
agent: *placed
mesh:
  enabled: true
  webhook: {<<: *placed, hostNetwork: true, port: 10260}
  gateway: {<<: *placed, enabled: true, priorityClassName: high, env: [{name: A, value: b}]}
`,
		required + "agent: {enabled: false}\nmembers: {agentAccounts: [agents/countersign-agent]}\n" +
			"mesh: {enabled: true}\n",
	}
}

func rendered(t *testing.T, text string, o deploy.Options) []byte {
	t.Helper()
	var err error
	if o.Values, err = deploy.ReadValues(strings.NewReader(text)); err != nil {
		t.Fatal(err)
	}
	out, err := deploy.Render(o)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// TestRenderedAsHelmDoes: countersign install kube prints the same bytes as helm template, and both refuse the same
// values.
func TestRenderedAsHelmDoes(t *testing.T) {
	t.Parallel()
	helm := cluster.Tool("helm/bin/helm")
	run := func(values string, args ...string) ([]byte, string, error) {
		file := filepath.Join(t.TempDir(), "values.yaml")
		if err := os.WriteFile(file, []byte(values), 0o600); err != nil {
			t.Fatal(err)
		}
		cmd := exec.Command(helm, append([]string{
			"template", "countersign", "../deploy/chart", "-n", "countersign", "-f", file, "--include-crds",
		}, args...)...)
		cmd.Env = []string{"HOME=" + t.TempDir(), "PATH=/nonexistent"}
		var faults bytes.Buffer
		cmd.Stderr = &faults
		out, err := cmd.Output()
		return out, faults.String(), err
	}
	const monitoring = required + "monitoring: {rules: true, dashboards: true, labels: {a: b}}\n"
	for i, values := range append(chartValues(), monitoring) {
		for _, version := range []string{"1.30.0", "1.37.2"} {
			want, faults, err := run(values, "--kube-version", version, "--skip-tests")
			if err != nil {
				t.Fatalf("helm template with values %d: %v: %s", i, err, faults)
			}
			if got := rendered(t, values, deploy.Options{KubeVersion: version, CRDs: true}); !bytes.Equal(got, want) {
				t.Errorf("values %d, Kubernetes %s: %s", i, version, firstDifference(got, want))
			}
		}
	}
	for _, bad := range []string{
		"", "trustDomain: example.org", required + "member: {}", required + "members: {replicas: x}",
		required + "members: {config: {name: x}}",
	} {
		if _, _, err := run(bad, "--kube-version", "1.37.2"); err == nil {
			t.Errorf("Helm takes %q", bad)
		}
		v, err := deploy.ReadValues(strings.NewReader(bad))
		if err != nil {
			t.Fatal(err)
		}
		if _, err := deploy.Render(deploy.Options{Values: v}); err == nil {
			t.Errorf("install kube takes %q", bad)
		}
	}
	found, faults, err := run(chartValues()[0], "--kube-version", "1.37.2", "--skip-tests",
		"--api-versions", "security.openshift.io/v1")
	if want := rendered(t, chartValues()[0]+"openshift: true\n",
		deploy.Options{KubeVersion: "1.37.2", CRDs: true}); err != nil || !bytes.Equal(found, want) {
		t.Errorf("Helm does not find out that it is OpenShift: %v: %s: %s", err, faults, firstDifference(found, want))
	}
	if _, faults, err := run(chartValues()[0]+"backup: {restore: newest}", "--kube-version", "1.37.2"); err == nil ||
		!strings.Contains(faults, "would start a new cluster") {
		t.Errorf("a restore from nowhere: %v: %s", err, faults)
	}
	if _, _, err := run(chartValues()[0], "--kube-version", "1.29.0"); err == nil {
		t.Error("Helm takes an API server that is too old")
	}
}

func firstDifference(got, want []byte) string {
	a, b := strings.Split(string(got), "\n"), strings.Split(string(want), "\n")
	for i := range max(len(a), len(b)) {
		if i >= len(a) || i >= len(b) || a[i] != b[i] {
			from := max(0, i-3)
			return fmt.Sprintf("line %d:\n%s\n--- helm\n%s",
				i+1, strings.Join(a[from:min(i+2, len(a))], "\n"), strings.Join(b[from:min(i+2, len(b))], "\n"))
		}
	}
	return "they are the same"
}

// secured labels a namespace so that Pod Security enforces the level and warns of violations.
func secured(k *harness.KubeAPI, namespace, level string) {
	k.T.Helper()
	labels := map[string]string{}
	for _, mode := range []string{"enforce", "warn"} {
		labels["pod-security.kubernetes.io/"+mode] = level
	}
	k.Must(http.MethodPost, "/api/v1/namespaces",
		&corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: namespace, Labels: labels}}, nil)
	k.Account(namespace, "default")
}

// TestChartAccepted: a real API server takes every object, without a warning, with each of the values as an upgrade of
// the former; members' pods and applications' keep Pod Security's "restricted".
func TestChartAccepted(t *testing.T) {
	t.Parallel()
	k := harness.NewKubeAPI(t, "--allow-privileged=true")
	// Without the guard, or the installation that follows would be refused as a second one.
	secured(k, "restricted", "restricted")
	members := rendered(t, required+"guard: false\nagent: {enabled: false}\n",
		deploy.Options{Namespace: "restricted", KubeVersion: k.Version()})
	k.Apply("members alone", members)
	k.Apply("the pod of helm test",
		rendered(t, required+"guard: false\n", deploy.Options{Namespace: "restricted", Test: true}))
	k.Apply("a member's pod", podOf(t, "StatefulSet", members))
	far := rendered(t, "trustDomain: example.org\nguard: false\nmembers: {enabled: false}\n"+
		"agent: {enabled: false}\ncontroller: {enabled: true, members: ['ca.example.org:8443']}\n",
		deploy.Options{Namespace: "restricted", KubeVersion: k.Version()})
	k.Apply("a controller alone", far)
	k.Apply("a controller's pod", podOf(t, "Deployment", far))

	// Pod Security is really enforced: an agent's pod is refused there.
	agent := rendered(t, required+"guard: false\n",
		deploy.Options{Namespace: "restricted", KubeVersion: k.Version()})
	var refused map[string]any
	if err := yaml.Unmarshal(podOf(t, "DaemonSet", agent), &refused); err != nil {
		t.Fatal(err)
	}
	k.Account("restricted", "countersign-agent")
	if err := k.Do(http.MethodPost, "/api/v1/namespaces/restricted/pods", refused, nil); err == nil ||
		!strings.Contains(err.Error(), "violates PodSecurity") {
		t.Errorf("an agent's pod under restricted: %v", err)
	}

	secured(k, "countersign", "privileged")
	// Some fields of the members' claims are immutable. The chart's values must not change them.
	for i, values := range append(chartValues(), chartValues()[0]) {
		k.Apply(fmt.Sprintf("values %d", i), rendered(t, values, deploy.Options{KubeVersion: k.Version(), CRDs: true}))
	}
	k.Apply("with the namespace", rendered(t, chartValues()[0], deploy.Options{NewSpace: true,
		KubeVersion: k.Version()}))
}

// podOf is the pod that a controller would make of the one object of a kind.
func podOf(t *testing.T, kind string, objects []byte) []byte {
	t.Helper()
	for _, doc := range strings.Split("\n"+string(objects), "\n---\n") {
		var o struct {
			Kind     string            `json:"kind"`
			Metadata metav1.ObjectMeta `json:"metadata"`
			Spec     struct {
				Template corev1.PodTemplateSpec                 `json:"template"`
				Claims   []struct{ Metadata metav1.ObjectMeta } `json:"volumeClaimTemplates"`
			} `json:"spec"`
		}
		if err := yaml.Unmarshal([]byte(doc), &o); err != nil {
			t.Fatal(err)
		}
		if o.Kind != kind {
			continue
		}
		pod := corev1.Pod{
			TypeMeta: metav1.TypeMeta{APIVersion: "v1", Kind: "Pod"}, ObjectMeta: o.Spec.Template.ObjectMeta,
			Spec: o.Spec.Template.Spec,
		}
		pod.Name, pod.Namespace = o.Metadata.Name+"-0", o.Metadata.Namespace
		for _, c := range o.Spec.Claims {
			pod.Spec.Volumes = append(pod.Spec.Volumes,
				corev1.Volume{Name: c.Metadata.Name, VolumeSource: corev1.VolumeSource{
					PersistentVolumeClaim: &corev1.PersistentVolumeClaimVolumeSource{
						ClaimName: c.Metadata.Name + "-" + pod.Name,
					}}})
		}
		raw, err := json.Marshal(pod)
		if err != nil {
			t.Fatal(err)
		}
		// Drop the empty fields that the API server fills in.
		return regexp.MustCompile(`,"status":\{\}|"creationTimestamp":null,?`).ReplaceAll(raw, nil)
	}
	t.Fatalf("no %s", kind)
	return nil
}

// TestChartRights asks the API server what each account may do.
func TestChartRights(t *testing.T) {
	t.Parallel()
	k := harness.NewKubeAPI(t, "--allow-privileged=true")
	secured(k, "countersign", "privileged")
	may := func(account, verb, group, resource, namespace, name string) bool {
		t.Helper()
		resource, sub, _ := strings.Cut(resource, "/")
		var out authzv1.SubjectAccessReview
		k.Must(http.MethodPost, "/apis/authorization.k8s.io/v1/subjectaccessreviews",
			&authzv1.SubjectAccessReview{Spec: authzv1.SubjectAccessReviewSpec{
				User: "system:serviceaccount:countersign:" + account,
				Groups: []string{
					"system:serviceaccounts", "system:serviceaccounts:countersign", "system:authenticated",
				},
				ResourceAttributes: &authzv1.ResourceAttributes{
					Verb: verb, Group: group, Resource: resource, Subresource: sub, Namespace: namespace, Name: name,
				},
			}}, &out)
		return out.Status.Allowed
	}
	type right struct{ verb, group, resource, namespace, name string }
	check := func(what, account string, want bool, rights ...right) {
		t.Helper()
		for _, r := range rights {
			if got := may(account, r.verb, r.group, r.resource, r.namespace, r.name); got != want {
				t.Errorf("%s: %s may %s %s %s/%s: %v, want %v",
					what, account, r.verb, r.resource, r.namespace, r.name, got, want)
			}
		}
	}
	needed := []right{
		{"create", "authentication.k8s.io", "tokenreviews", "", ""}, {"watch", "", "pods", "", ""},
		{"get", "", "pods", "shop", "web"}, {"get", "", "serviceaccounts", "shop", "web"},
		{"list", "", "namespaces", "", ""}, {"watch", "apps", "replicasets", "", ""},
		{"create", "", "configmaps", "countersign", ""}, {"get", "", "configmaps", "countersign", "countersign-bundle"},
		{"update", "", "configmaps", "countersign", "countersign-bundle"},
	}
	never := []right{
		{"get", "", "secrets", "countersign", "x"}, {"list", "", "secrets", "", ""},
		{"create", "", "pods", "countersign", ""}, {"delete", "", "pods", "shop", "web"},
		{"create", "", "serviceaccounts/token", "shop", "default"}, {"create", "", "pods/exec", "shop", "web"},
		{"update", "", "configmaps", "countersign", "countersign"},
		{"get", "", "configmaps", "kube-system", "x"}, {"impersonate", "", "users", "", "x"},
		{"create", "rbac.authorization.k8s.io", "clusterrolebindings", "", ""},
		{"attest", "certificates.k8s.io", "signers", "", "kubernetes.io/kube-apiserver-serving"},
		{"get", "", "nodes/proxy", "", "node-1"},
		{"patch", "apiextensions.k8s.io", "customresourcedefinitions", "", "others.example.org"},
		{"create", "apiextensions.k8s.io", "customresourcedefinitions", "", ""},
	}
	spaces := []right{
		{"create", "", "configmaps", "shop", ""}, {"update", "", "configmaps", "shop", "countersign-bundle"},
	}
	trust := []right{
		{"create", "certificates.k8s.io", "clustertrustbundles", "", ""},
		{"attest", "certificates.k8s.io", "signers", "", "countersign.io/*"},
	}
	own := []right{
		{"get", "countersign.io", "kubeclusters", "", "x"}, {"watch", "countersign.io", "workloadidentities", "", ""},
		{"patch", "countersign.io", "workloadidentities/status", "shop", "web"},
	}

	k.Apply("least", rendered(t, required+"bundle: {clusterTrustBundle: 'off'}\n",
		deploy.Options{KubeVersion: k.Version()}))
	check("least", "countersign", true, needed...)
	for _, rights := range [][]right{never, spaces, trust, own} {
		check("least", "countersign", false, rights...)
	}
	k.Apply("most", rendered(t, required+"bundle: {namespaces: a=b}\nresources: true\n",
		deploy.Options{KubeVersion: k.Version()}))
	for _, rights := range [][]right{needed, spaces, trust, own} {
		check("most", "countersign", true, rights...)
		check("most", "countersign-agent", false, rights...)
	}
	check("most", "countersign", false, never...)
	check("most", "countersign-agent", false, never...)

	// SPIRE's resources are read only with the value, and never written.
	reads := []right{
		{"watch", "spire.spiffe.io", "clusterspiffeids", "", ""},
		{"list", "spire.spiffe.io", "clusterstaticentries", "", ""},
		{"watch", "discovery.k8s.io", "endpointslices", "", ""},
	}
	writes := []right{
		{"patch", "spire.spiffe.io", "clusterspiffeids", "", "x"},
		{"patch", "spire.spiffe.io", "clusterspiffeids/status", "", "x"},
		{"patch", "storage.k8s.io", "csidrivers", "", "csi.spiffe.io"},
	}
	check("most", "countersign", false, reads...)
	k.Apply("spire", rendered(t, required+"spire: {enabled: true}\n",
		deploy.Options{KubeVersion: k.Version()}))
	check("spire", "countersign", true, reads...)
	check("spire", "countersign", false, slices.Concat(writes, never)...)

	// The controller of a cluster that the members do not live in has its own rights, which nobody else has.
	leases := []right{
		{"create", "coordination.k8s.io", "leases", "countersign", ""},
		{"get", "coordination.k8s.io", "leases", "countersign", "countersign-controller"},
		{"update", "coordination.k8s.io", "leases", "countersign", "countersign-controller"},
	}
	follows := []right{
		{"get", "countersign.io", "workloadidentities", "", "web"},
		{"watch", "countersign.io", "workloadidentities", "", ""},
		{"patch", "countersign.io", "kubeclusters", "", "east"},
		{"patch", "countersign.io", "federatedtrustdomains/status", "", "x"},
		{"create", "events.k8s.io", "events", "default", ""},
		{"patch", "apiextensions.k8s.io", "customresourcedefinitions", "", "kubeclusters.countersign.io"},
		{"list", "", "pods", "", ""}, {"watch", "", "pods", "", ""}, {"list", "", "namespaces", "", ""},
		{"watch", "", "namespaces", "", ""},
	}
	notHis := []right{
		{"create", "authentication.k8s.io", "tokenreviews", "", ""}, {"get", "", "pods", "shop", "web"},
		{"list", "apps", "replicasets", "", ""},
		{"create", "", "configmaps", "countersign", ""}, {"get", "", "configmaps", "countersign", "countersign-bundle"},
		{"create", "countersign.io", "workloadidentities", "", ""},
		{"delete", "countersign.io", "workloadidentities", "", "web"},
		{"update", "countersign.io", "kubeclusters", "", "east"},
		{"get", "coordination.k8s.io", "leases", "countersign", "other"},
		{"delete", "coordination.k8s.io", "leases", "countersign", "countersign-controller"},
		{"create", "coordination.k8s.io", "leases", "kube-system", ""},
		{"get", "coordination.k8s.io", "leases", "kube-system", "countersign-controller"},
		{"create", "", "events", "countersign", ""},
	}
	check("most", "countersign", false, leases...)
	check("most", "countersign-agent", false, leases...)
	check("most", "countersign-controller", false, slices.Concat(leases, follows)...)
	k.Apply("elsewhere",
		rendered(t, "trustDomain: example.org\nmembers: {enabled: false}\nagent: {servers: ['ca.example.org:8443']}\n"+
			"controller: {enabled: true}\n", deploy.Options{KubeVersion: k.Version()}))
	check("elsewhere", "countersign-controller", true, slices.Concat(leases, follows)...)
	check("elsewhere", "countersign-controller", false, slices.Concat(never, notHis)...)
	check("elsewhere", "countersign", false, leases...)
	check("elsewhere", "countersign-agent", false, slices.Concat(leases, follows, never)...)
}

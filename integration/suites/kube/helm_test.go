//go:build integration

package kube

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestHelmRelease follows a Helm release through its documented life: installed by the first release's chart, upgraded
// with the values that it has, rolled back, refused where a value is misspelt and where there is one already, and
// uninstalled without its CA.
func TestHelmRelease(t *testing.T) {
	t.Parallel()
	harness.TypesManual(t)
	followRelease(t, harness.NewKubeAPI(t, "--allow-privileged=true").Terminal(), "")
}

// TestHelm4Release runs the same commands with Helm 4, which applies on the server's side.
func TestHelm4Release(t *testing.T) {
	followRelease(t, withHelm4(t), " "+inline(t, backupGuide, "--force-conflicts"))
}

// withHelm4 returns a terminal for a new API server.
func withHelm4(t *testing.T) *harness.Terminal {
	t.Helper()
	harness.Slow(t, "helm4")
	if _, err := os.Stat(cluster.Tool("helm4/bin/helm")); err != nil {
		t.Skip("needs Helm 4, which micromamba installs")
	}
	t.Parallel()
	m := harness.NewKubeAPI(t, "--allow-privileged=true").Terminal()
	m.Env = append(m.Env, "PATH="+cluster.Tool("helm4/bin")+":"+m.OK(`printf %s "$PATH"`))
	m.OK("helm version --short | grep ^v4")
	return m
}

// inline returns the first code with this text in the prose of a page of docs/.
func inline(t *testing.T, page, text string) string {
	t.Helper()
	span := regexp.MustCompile("`([^`\n]+)`")
	for _, code := range span.FindAllStringSubmatch(manualPage(t, page), -1) {
		if strings.Contains(code[1], text) {
			return code[1]
		}
	}
	t.Fatalf("docs/%s has no code with %q", page, text)
	return ""
}

// followRelease adds restoreFlags to the upgrade that restores a backup.
func followRelease(t *testing.T, m *harness.Terminal, restoreFlags string) {
	first, err := filepath.Abs("testdata/release1/chart.tgz")
	if err != nil {
		t.Fatal(err)
	}
	install := documented(t, installGuide, "helm install countersign deploy/")
	m.OK(strings.NewReplacer("deploy/chart", first, useSealSecret, "").Replace(install) +
		" --set members.config.x509_ttl=30m,resources=true,members.replicas=5" +
		" --set bundle.namespaces='a b'") // invalid, which the first chart did not notice: it must not block an upgrade
	upgrade := documented(t, upgradeGuide, "helm upgrade countersign")
	const define = "kubectl apply --server-side -f deploy/chart/crds/intentions.yaml"
	if notes := m.OK(upgradeFromLastRelease(t, "v2")); !strings.Contains(notes, define) {
		t.Errorf("the upgrade does not say how to get the new definition:\n%s", notes)
	}
	m.OK(define)
	state := func() string {
		return m.OK("kubectl get -n countersign statefulset countersign -o " +
			"jsonpath='{.spec.replicas} {.spec.template.spec.containers[0].image}'; " +
			"kubectl get -n countersign cm countersign -o yaml | grep x509_ttl")
	}
	if got := strings.Join(strings.Fields(state()),
		" "); got != "5 registry.example/team/countersign:v2 x509_ttl: 30m" {
		t.Errorf("after the upgrade: %s", got)
	}
	m.OK("kubectl get validatingadmissionpolicy countersign-members countersign-agent") // a newer value, by its default

	// The first chart requested 20m. The user has not set the value, so the new default applies.
	if got := m.OK("kubectl get -n countersign daemonset countersign-agent -o " +
		"jsonpath='{.spec.template.spec.containers[0].resources.requests.cpu}'"); got != "200m" {
		t.Errorf("after the upgrade the agents request %s of CPU, want the new default of 200m", got)
	}
	m.Refuses(deleteNamespace, "destroy the Countersign CA")

	before := state()
	if _, faults, err := m.Run(strings.Replace(upgrade, "VERSION", "v3", 1) +
		" --set members.config.x509_tll=1h"); err == nil || !strings.Contains(faults, "x509_tll") || state() != before {
		t.Errorf("a misspelt setting: %v: %s", err, faults)
	}
	m.Refuses(strings.Replace(upgrade, "VERSION", "v3", 1)+" --set bundle.namespaces='c d'", "must be a label selector")
	m.Refuses("helm install second deploy/chart -n other --create-namespace --set trustDomain=other.example"+
		useSealSecret, "invalid ownership metadata")
	m.OK(documented(t, upgradeGuide, "helm rollback countersign"))
	m.OK(upgradeFromLastRelease(t, "v2"))
	m.OK(strings.Replace(upgrade, "VERSION", "v2", 1)) // the release has kept the choice of a seal key

	m.Refuses(
		"kubectl label -n countersign cm countersign countersign.io/trust-domain-hash=0 --overwrite --dry-run=server",
		"another trust domain") // the policy is in force
	m.Refuses(strings.Replace(upgrade, "VERSION", "v3", 1)+" --set trustDomain=other.example", "another trust domain")

	// A restore scales the members to zero behind Helm's back, and the documented upgrade brings them back.
	m.OK("echo 'backup: {volume: {persistentVolumeClaim: {claimName: b}}, keySecret: k}' >backup.yaml")
	m.OK(strings.Replace(upgrade, "VERSION", "v2", 1) + " -f backup.yaml")
	m.OK(documented(t, backupGuide, "kubectl scale statefulset"))
	m.OK(inline(t, backupGuide, "helm upgrade") + restoreFlags)
	m.OK("kubectl get -n countersign cm countersign -o yaml | grep 'restore: newest'")
	if got := state(); got != before {
		t.Errorf("after the upgrade that restores: %s, want %s", got, before)
	}

	m.OK("kubectl create -n countersign -f - <<< '{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: " +
		"data-countersign-0}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}'")
	m.OK(documented(t, installGuide, "helm uninstall countersign"))
	if left := m.OK("kubectl get -n countersign all,pvc,cm -o name; " +
		"kubectl get crd,clusterroles,csidrivers,validatingadmissionpolicies -o name | " +
		"grep countersign"); !strings.Contains(left, "data-countersign-0") ||
		strings.Contains(left, "role") || strings.Contains(left, "csidriver") || strings.Contains(left, "policy") ||
		strings.Contains(left, "statefulset") || strings.Count(left, "countersign.io") != 5 {
		t.Errorf("left are %s", left)
	}
	m.OK(install)
}

const deleteNamespace = "kubectl delete namespace countersign --dry-run=server"

// TestHelmGuardsTheNamespace deletes the members' namespace during and after the life of a release.
func TestHelmGuardsTheNamespace(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	m := harness.NewKubeAPI(t, "--allow-privileged=true").Terminal()
	install, uninstall := documented(t, installGuide, "helm install countersign deploy/"),
		documented(t, installGuide, "helm uninstall countersign")
	becomesDeletable := func() {
		t.Helper()
		shellSays(m, deleteNamespace+" 2>&1 || true", func(out string) bool { return strings.Contains(out, "deleted") })
	}

	// The release shares a namespace that somebody else has created.
	m.OK("kubectl create namespace countersign && kubectl create namespace other")
	for range 2 {
		m.OK(install)
		m.Refuses(deleteNamespace, uninstall)
		m.OK("kubectl delete namespace other --dry-run=server")
		m.OK(uninstall)
		becomesDeletable()
	}

	m.OK(install + " --set guard=false")
	m.OK(deleteNamespace)
	m.OK(uninstall)

	// The members are in another namespace than the release.
	m.OK(install + " --set namespaceOverride=other")
	m.Refuses("kubectl delete namespace other --dry-run=server", uninstall)
	m.OK(deleteNamespace)
	m.OK(uninstall)

	// A parent chart has the namespace among its objects, and Helm deletes that before the policy.
	const installParent = "helm install parent ./parent --set countersign.trustDomain=example.org," +
		"countersign.seal.keySecret=countersign-seal,"
	m.OK(`mkdir -p parent/charts parent/templates && cp -rL deploy/chart parent/charts/countersign &&
		echo '{apiVersion: v2, name: parent, version: 1.0.0}' > parent/Chart.yaml &&
		echo '{apiVersion: v1, kind: Namespace, metadata: {name: owned}}' > parent/templates/namespace.yaml`)
	m.OK(installParent + "countersign.namespaceOverride=owned")
	m.Refuses(
		"kubectl label -n owned cm countersign countersign.io/trust-domain-hash=0 --overwrite --dry-run=server",
		"another trust domain") // the release's policies are in force
	m.OK("helm uninstall parent")

	// Helm does not delete a namespace that it is told to keep, so that one needs no exemption.
	m.OK(`echo '{apiVersion: v1, kind: Namespace,
		metadata: {name: kept, annotations: {helm.sh/resource-policy: keep}}}' | tr -d '\t' > parent/templates/namespace.yaml`)
	m.OK(installParent + "countersign.namespaceOverride=kept")
	m.Refuses("kubectl delete namespace kept --dry-run=server", "helm uninstall parent")
	m.OK("helm uninstall parent")
}

// TestHelmKeepsTheMeshOn upgrades a release whose mesh is in use, and forgets the value.
func TestHelmKeepsTheMeshOn(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	m := harness.NewKubeAPI(t, "--allow-privileged=true").Terminal()
	const upgrade = "helm upgrade --install countersign deploy/chart -n countersign --create-namespace " +
		"--set trustDomain=example.org" + useSealSecret
	const webhook = "kubectl get mutatingwebhookconfiguration countersign-mesh"
	m.OK(upgrade + " --set mesh.enabled=true")
	m.OK(upgrade + " --dry-run=server > /dev/null") // no namespace has the label yet
	m.OK("kubectl create namespace bank && kubectl label namespace bank countersign.io/mesh=strict")
	m.Refuses(upgrade, "have the label countersign.io/mesh: bank")
	m.OK(upgrade + " --reset-then-reuse-values && " + webhook)
	m.OK(upgrade + " --set mesh.enabled=false && ! " + webhook)
	m.OK(upgrade)
}

// TestHelmAfterOtherWriters upgrades after each change that the pages or our programs make behind Helm's back.
func TestHelmAfterOtherWriters(t *testing.T) {
	t.Run("3", func(t *testing.T) {
		harness.Slow(t)
		t.Parallel()
		upgradeAfterOthers(t, harness.NewKubeAPI(t, "--allow-privileged=true").Terminal(), "")
	})
	t.Run("4", func(t *testing.T) {
		upgradeAfterOthers(t, withHelm4(t), " --force-conflicts")
	})
}

func upgradeAfterOthers(t *testing.T, m *harness.Terminal, force string) {
	install, upgrade := documented(t, installGuide, "helm install countersign deploy/"),
		documented(t, upgradeGuide, "helm upgrade countersign")
	to := func(tag, flags string) {
		t.Helper()
		m.OK(strings.Replace(upgrade, "VERSION", tag, 1) + flags)
		images := m.OK("kubectl get -n countersign statefulset,daemonset -o jsonpath='{..containers[0].image}'")
		if strings.Count(images, ":"+tag) != 2 {
			t.Fatalf("the images are %s, want members and agents at %s", images, tag)
		}
	}
	m.OK(install + " --set mesh.enabled=true,spire.enabled=true,spire.hostSockets={/run/spire/agent.sock}")

	// A member publishes its certificate for the webhooks, and an operator tries a release on one member.
	// The first entry belongs to the mesh, and the last one to SPIRE's sockets.
	m.OK(`kubectl patch mutatingwebhookconfiguration countersign-mesh --field-manager countersign-webhook ` +
		`--type json -p '[{"op":"add","path":"/webhooks/0/clientConfig/caBundle","value":"eA=="},` +
		`{"op":"add","path":"/webhooks/10/clientConfig/caBundle","value":"eA=="}]'`)
	m.OK(inline(t, upgradeGuide, `"partition":2`))
	to("v2", "")
	m.OK(documented(t, upgradeGuide, "helm rollback countersign"))
	m.OK(inline(t, upgradeGuide, `"partition":0`))
	m.OK(inline(t, upgradeGuide, "kubectl apply --server-side"))
	m.OK("kubectl rollout restart -n countersign statefulset,daemonset")
	to("v3", " --set mesh.enabled=false") // removes a webhook that has a member's certificate

	m.OK("kubectl set image -n countersign statefulset/countersign countersign=other:v0") // as rollout undo does
	if force != "" {
		m.Refuses(strings.Replace(upgrade, "VERSION", "v4", 1), "conflict")
	}
	to("v4", force)
	to("v5", "")

	m.OK("kubectl delete statefulset -n countersign countersign --cascade=orphan --wait=false")
	// No garbage collector runs here.
	m.OK(`kubectl patch statefulset -n countersign countersign --type merge -p '{"metadata":{"finalizers":null}}'`)
	to("v6", " --set members.storage.size=20Gi")

	// The definitions outlast the release, and members of another release have changed one.
	m.OK(documented(t, installGuide, "helm uninstall countersign"))
	m.OK("sed 's/description: The exact/description: The very/' deploy/chart/crds/kubeclusters.yaml | " +
		"kubectl apply --server-side --force-conflicts --field-manager countersign -f -")
	m.OK(install + " " + inline(t, upgradeGuide, "--skip-crds"))
}

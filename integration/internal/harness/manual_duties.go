package harness

import (
	"slices"
	"strings"

	"countersign.io/countersign/internal/testing/manual"
)

// A Duty is a set of the manual's lines that a test in Go must run. That test calls TypesManual, and fails unless its
// shells have run each line word for word.
type Duty struct {
	Test, Page string
	// Each is the beginning of lines, or "#" and the heading of a section, which includes its subsections.
	Lines []string
	// The words that the test may replace. The places that it gives to recipes count too.
	placeholders string
	// The duty lapses on a machine without this program.
	needs string
}

func ManualDuties() []Duty {
	const (
		kube, consumers = "docs/install/kubernetes.md", "docs/consumers/"
		install         = "countersign install kube --trust-domain example.org -f bin/image/values.yaml "
	)
	of := func(test, page, placeholders string, lines ...string) Duty {
		return Duty{Test: test, Page: page, placeholders: placeholders, Lines: lines}
	}
	return []Duty{
		of("TestMakeDev", "README.md", "", "make dev"),
		of("TestMakeDev", "docs/start/tutorial.md", "", "make dev"),
		of("TestManualBuilds", "README.md", "registry.example", "make demo", "make image"),
		of("TestManualBuilds", "docs/install/linux.md", "", "make package"),
		of("TestManualBuilds", kube, "registry.example", "make image"),
		of("TestRelease", "docs/install/linux.md", "", "#Verify a release"),
		of("TestRelease", "docs/install/kubernetes-options.md", "", "#From a release"),
		of("TestManualSuites", "README.md", "", "make test"),
		of("TestManualSuites", "docs/reference/benchmarks.md", "", "make scale"),
		of("TestPackage", "docs/install/linux.md", "", "systemctl "),
		of("TestPackage", "docs/operate/cluster.md", "", "systemctl "),
		of("TestPackage", "docs/operate/upgrade.md", "", "systemctl "),
		of("TestTwoMachines", "docs/install/two-machines.md", "", ""),
		of("TestTwoMachines", "docs/operate/agents.md", "", "#Join an agent again"),
		of("TestProduction", "docs/install/production.md", "", ""),
		of("TestProduction", "docs/operate/restore.md", "", "#Restore the cluster"),
		of("TestProduction", "docs/operate/rebuild.md", "", ""),
		of("TestConvertMembers", "docs/operate/sealing.md", "", "#Convert a member"),
		of("TestConvertMembers", "docs/operate/backup.md", "", "#On a schedule", "#Create the key",
			"#Give the key to the cluster"),
		of("TestNginxOnAMachine", consumers+"nginx.md", "", ""),
		of("TestLoginManual", "docs/admin/login.md", "", "countersign"),
		of("TestCloudInstances", "docs/identities/machines.md", "", "#Name and label machines"),
		of("TestCloudInstances", "docs/previews/instances-and-tpms.md", "", "#Cloud instances"),
		of("TestTPM", "docs/previews/instances-and-tpms.md", "", "#TPM"),
		of("TestPodman", "docs/identities/containers.md", "", "countersign", "podman run"),
		of("TestCompose", "docs/start/develop.md", "", "#Use Compose"),
		of("TestContainersOnDocker", "docs/identities/containers.md", "", "countersign", "docker run"),
		of("TestComposeOnDocker", "docs/start/develop.md", "", "#Use Compose"),
		of("TestComposeInstallation", "docs/install/compose.md", "", ""),
		of("TestEnrol", "docs/admin/automate.md", "ca-1.example.org:8443,ca-2.example.org:8443,ca-3.example.org:8443 "+
			"example.org unix:user:enrol /run/countersign/agent.sock bin/enrol AGENT-ID web-1 2m 120", ""),
		of("TestApplyManual", "docs/admin/apply.md", "", "countersign"),
		of("TestRetireService", "docs/admin/retire-service.md", "", ""),
		of("TestMigrateFromSPIRE", "docs/migrate/from-spire.md", "", "countersign", "spire-server", "mkdir", "rm"),
		of("TestIstioMove", "docs/migrate/from-istio.md", "", ""),
		of("TestMoveFromVault", "docs/migrate/from-vault.md", "", ""),
		of("TestMoveFromAppRole", "docs/migrate/from-approle.md", "", ""),
		of("TestProviderManual", "docs/identities/ci-jobs.md", "", "countersign"),
		of("TestACMEClients", "docs/identities/acme.md", "", "countersign"),
		of("TestKMS", "docs/secrets/kubernetes.md", "/run/countersign-kms/kms.sock",
			"#Encrypt Kubernetes' own Secrets"),
		of("TestCloudManual", "docs/previews/cloud-logins.md", "", "countersign"),

		of("TestHelmUpgradeKeepsServing", "docs/reference/upgrade-notes.md", "", "kubectl get pods"),
		of("TestUpgradeWithoutHelm", "docs/operate/upgrade.md", "", "#Without Helm"),
		of("TestHelmRelease", "README.md", "", "helm install"),
		of("TestHelmRelease", kube, "", "helm install", "helm uninstall"),
		of("TestHelmRelease", "docs/operate/upgrade.md", "VERSION", "helm "),
		of("TestSealKeyInASecret", "README.md", "", "test -s seal.key", "kubectl create secret"),
		of("TestSealKeyInASecret", kube, "", "kubectl create secret"),
		of("TestSealKeyConversion", "docs/operate/sealing.md", "", "#Convert a Kubernetes installation"),
		of("TestHandOverToGitOps", "docs/install/kubernetes-options.md", "", "#Hand a release to Argo CD"),
		of("TestDeletedByThePipe", kube, "", install+"--set seal.",
			"countersign uninstall", "kubectl label namespace countersign countersign.io/keep-", "kubectl label crd",
			"kubectl delete crd", "kubectl delete configmap", "kubectl delete clustertrustbundle",
			"kubectl patch validating", "kubectl delete validating"),
		of("TestStageTried", kube, "example.org", install+"--test", "kubectl wait", "kubectl logs"),
		of("TestStageUninstall", kube, "example.org", install+"--set members.enabled=false"),
		of("TestStageIntention", "docs/access/intentions.md", "shop", "#Write an intention"),
		of("TestStageBackup", kube, "", "kubectl delete namespace"),
		of("TestStageBackup", "docs/operate/backup-kubernetes.md", "example.org", "#On a shared volume",
			"#Restore on Kubernetes"),
		of("TestHelmUpgradeAndRestore", "docs/operate/backup-kubernetes.md", "", "#Without a schedule"),
		of("TestNodesDrainedAndLost", "docs/operate/cluster.md", "NODE", "kubectl drain", "kubectl taint"),
		of("TestSPIREUnchanged", "docs/migrate/from-spire.md", "NODE", "kubectl "),
		of("TestNodesDrainedAndLost", kube, "", "helm test"),

		of("TestMesh/manual", kube, "NAMESPACE", "kubectl label namespace countersign pod-", "kubectl exec",
			"kubectl get intentions"),
		of("TestMesh/manual", "docs/access/mesh.md", "shop", "kubectl ", "countersign mesh status"),
		of("TestMesh/manual", "docs/access/mesh-egress.md", "shop", "kubectl ", "countersign mesh status"),
		of("TestMesh/manual", "docs/access/mesh-off.md", "shop NAMESPACE", "#Take a namespace out"),
		of("TestMesh/manual", "docs/RUNBOOKS.md", "AGENT-POD", "kubectl "),
		of("TestMesh/manual", "docs/fix/debug-logging.md", "countersign-1 countersign-agent-x7k2p", "kubectl "),
		of("TestMesh/manual", "docs/fix/locked-out.md", "", "kubectl "),
		of("TestMesh/manual", "docs/operate/backup-kubernetes.md", "", "#In a bucket, from Kubernetes"),
		of("TestMesh/manual", "docs/identities/kubernetes-resources.md", "", "kubectl annotate"),
		of("TestRollouts/new_id", "docs/identities/kubernetes-resources.md", "", "#Give pods a new ID"),
		of("TestGuideToStrict", "docs/access/mesh.md", "", "#Step 1: Require mutual TLS",
			"countersign intention generate", "countersign intention create -f",
			"countersign intention create --from spiffe://example.org/ns/shop/sa/report"),
		of("TestGuideToStrict", "docs/access/mesh-egress.md", "", "#List what the pods call",
			"#Remove the egress label"),
		of("TestGuideToStrict", "docs/access/mesh-off.md", "NAMESPACE", ""),
		of("TestTutorialOnKubernetes", "docs/start/kubernetes-tutorial.md", "", ""),
		of("TestGuideOnTwoClusters", "docs/install/joined-clusters.md", "ca.example.org:8443 east.example.org:8443",
			""),
		of("TestLostMembersCluster", "docs/fix/lost-kubernetes-cluster.md", "", ""),
		of("TestManualOnTwoClusters", "docs/access/mesh-recipes.md", "example.org east.example.org:8443",
			"#Export and import the Service"),
		of("TestMeshRecipes/machines", "docs/access/mesh-recipes.md",
			"gateway.example.org:8443 api.example.org:80 vm-1.example.org unix:user:report unix:user:billing",
			"#Connect a machine to the mesh"),
		of("TestMeshRecipes/ingress", "docs/access/mesh-recipes.md", "",
			"#Put an ingress controller in front of a strict namespace"),
		of("TestMeshRecipes/gateway", "docs/access/mesh-gateway-api.md",
			"https://github.com/kubernetes-sigs/gateway-api/releases/download/v1.5.1/standard-install.yaml", ""),
		of("TestMeshRecipes/grpc", "docs/access/mesh-recipes.md", "", "#Balance gRPC calls in the mesh"),

		of("TestConsumerEnvoyAccess", consumers+"envoy.md", "", "#Envoy and the intentions"),
		of("TestConsumerNodeTLS", consumers+"languages.md", "", "#Before you start", "#Node's tls"),
		of("TestConsumerLanguages", consumers+"languages.md", "", "#Go", "#py-spiffe and cryptography",
			"#Python's ssl", "#grpcio", "#java-spiffe and Tomcat", "#Java's key stores", "#grpc-js",
			"#gRPC's bundle map"),
		{Test: "TestConsumerLanguages", Page: consumers + "languages.md", Lines: []string{"#Rust"}, needs: "cargo"},
		of("TestConsumerOIDC", consumers+"languages.md", "", "#jose", "#PyJWT", "#Spring Security"),
		of("TestConsumerNginx", consumers+"proxies.md", "", "#The entries", "#nginx"),
		of("TestConsumerProxies", consumers+"proxies.md", "", "#HAProxy", "#Apache", "#Caddy", "#Traefik"),
		of("TestConsumerServers", consumers+"servers.md", "", "#The entries", "#The files", "#PostgreSQL", "#MariaDB",
			"#Redis", "#NATS", "#RabbitMQ", "#etcd"),
		of("TestConsumerKafka", consumers+"servers.md", "", "#Replacing the root", "#Kafka"),
		of("TestConsumerVaultLogin", consumers+"oidc.md", "", "#Vault"),
		of("TestConsumerKeycloakLogin", consumers+"oidc.md", "", "#Keycloak"),
		of("TestConsumerOfflineRoot", "docs/operate/offline-root.md", "", "#Create the request", "#Sign the request"),
		of("TestConsumerStep", "docs/operate/upstream-ca.md", "", "#step-ca"),
		of("TestConsumerSubject", consumers+"overview.md", "", "#Give a workload a common name"),
		of("TestConsumerKubernetesLogin", consumers+"overview.md", "", "#Log in to the Kubernetes API"),
	}
}

func (d Duty) Covers(l manual.Line) bool {
	return l.Page == d.Page && slices.ContainsFunc(d.Lines, func(s string) bool { return Selects(s, l) })
}

// Selects reports whether s is the beginning of the line, or "#" and the heading of a section that contains it.
func Selects(s string, l manual.Line) bool {
	if heading, ok := strings.CutPrefix(s, "#"); ok {
		return l.Under(heading)
	}
	return strings.HasPrefix(l.Text, s)
}

//go:build integration

package kube

import (
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/rest"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/issuer"
)

// A platform is the profile of a Kubernetes distribution. testdata/platforms has its objects, and names their sources.
// No network plugin runs here, so the package deploy tests what the platforms need of the NetworkPolicies.
type platform struct {
	name     string
	flags    []string // of the API server
	provider string   // the scheme of the nodes' providerID
	nodes    int
	// keyAtIssuer means that only the issuer publishes the key that signs tokens.
	keyAtIssuer bool
	// The profile must reject a pod with these flags of kubectl run, for that reason. This shows that it is in force.
	rejects, because string

	cure            []string // the values that the installation must ask for
	members, agents int      // the pods that it must then create
}

func platforms(profiles string) []platform {
	quota := []string{"--admission-control-config-file=" + filepath.Join(profiles, "gke-admission.yaml")}
	oneMember := []string{"members.replicas=1"}
	return []platform{
		{
			name: "eks", provider: "aws", nodes: 3, keyAtIssuer: true,
			flags: []string{"--service-account-max-token-expiration=24h"},
			cure:  []string{"members.storage.className=gp2"}, members: 3, agents: 3,
		},
		{
			name: "gke", provider: "gce", nodes: 3, flags: quota, members: 3, agents: 3,
			rejects: `--overrides='{"spec":{"priorityClassName":"system-node-critical"}}'`, because: "quota",
		},
		{
			name: "autopilot", provider: "gce", nodes: 1, flags: quota, rejects: "--privileged", because: "Autopilot",
			cure: []string{"agent.enabled=false", "members.resources.requests.cpu=500m"}, members: 3,
		},
		{name: "aks", provider: "azure", nodes: 3, members: 3, agents: 3},
		{
			name: "openshift", provider: "aws", nodes: 3, members: 3, agents: 3,
			flags: []string{"--enable-admission-plugins=OwnerReferencesPermissionEnforcement,PodNodeSelector," +
				"PodTolerationRestriction"},
			rejects: `--overrides='{"spec":{"securityContext":{"runAsUser":65532}}}'`,
			because: "no SecurityContextConstraints admit",
		},
		{
			name: "k3s", provider: "k3s", nodes: 1, cure: oneMember, members: 1, agents: 1,
			flags: []string{"--api-audiences=" + harness.KubeIssuer + ",k3s"},
		},
		{name: "kind", provider: "kind", nodes: 1, cure: oneMember, members: 1, agents: 1},
	}
}

// TestPlatforms runs the README's installation under each profile. It must work, or fail with the values that the guide
// gives. The real controllers then create the pods, and a member with the chart's account gives a pod its identity.
func TestPlatforms(t *testing.T) {
	harness.Slow(t)
	profiles, err := filepath.Abs("testdata/platforms")
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range platforms(profiles) {
		t.Run(p.name, func(t *testing.T) {
			front := httptest.NewUnstartedServer(nil)
			t.Cleanup(front.Close)
			k := harness.NewKubeAPIWithIssuer(t, "https://"+front.Listener.Addr().String()+"/issuer",
				append([]string{"--allow-privileged=true"}, p.flags...)...)
			p.serveFront(k, front)
			m := k.Terminal()
			p.imitate(k, m)
			p.install(m)
			expectIdentity(k, m, front)
		})
	}
}

// serveFront serves the cluster's issuer, and passes all other requests on to the API server.
func (p platform) serveFront(k *harness.KubeAPI, front *httptest.Server) {
	transport, err := rest.TransportFor(&rest.Config{
		TLSClientConfig: rest.TLSClientConfig{CAFile: filepath.Join(k.Dir, "pki", "ca.crt")},
	})
	if err != nil {
		k.T.Fatal(err)
	}
	api := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "https", Host: strings.TrimPrefix(k.URL, "https://")})
	api.Transport = transport
	file := func(path string) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) { http.ServeFile(w, r, path) }
	}
	mux := http.NewServeMux()
	mux.Handle("/", api)
	mux.Handle("/issuer/keys", file(k.Jwks()))
	mux.HandleFunc("/issuer/.well-known/openid-configuration", func(w http.ResponseWriter, r *http.Request) {
		if !p.keyAtIssuer {
			k.T.Error("the member asks the issuer, although the API server publishes the key")
		}
		fmt.Fprintf(w, `{"issuer": "https://%s/issuer", "jwks_uri": "https://%[1]s/issuer/keys"}`, r.Host)
	})
	if p.keyAtIssuer {
		unused, err := issuer.New(k.T.TempDir())
		if err != nil {
			k.T.Fatal(err)
		}
		mux.Handle("/openid/v1/jwks", file(unused.JWKSFile))
	}
	front.Config.Handler = mux
	front.StartTLS()
}

// applyProfile creates the objects of a profile, and waits until its APIs are served.
func applyProfile(m *harness.Terminal, name string) {
	file, err := filepath.Abs("testdata/platforms/" + name + ".yaml")
	if err != nil {
		m.T.Fatal(err)
	}
	m.OK("kubectl apply -f " + file)
	for group := range strings.FieldsSeq(m.OK("kubectl get crd -o jsonpath={.items[*].spec.group}")) {
		shellSays(m, "kubectl api-versions", func(out string) bool { return strings.Contains(out, group+"/") })
	}
}

// imitate gives the cluster the profile's nodes and objects, and starts the controllers that create pods.
func (p platform) imitate(k *harness.KubeAPI, m *harness.Terminal) {
	k.Must(http.MethodDelete, "/api/v1/nodes", &metav1.DeleteOptions{}, nil)
	for i := range p.nodes {
		name := fmt.Sprint("node-", i+1)
		k.Must(http.MethodPost, "/api/v1/nodes", &corev1.Node{
			ObjectMeta: metav1.ObjectMeta{Name: name, Labels: map[string]string{"kubernetes.io/os": "linux"}},
			Spec:       corev1.NodeSpec{ProviderID: p.provider + "://" + name},
		}, nil)
	}
	applyProfile(m, p.name)
	log := harness.NewLines()
	controllers, err := (&cluster.Cluster{Dir: k.Dir}).Start("controllers", nil, log,
		cluster.Tool("kubernetes/bin/kube-controller-manager"), "--leader-elect=false", "--secure-port=0",
		"--kubeconfig="+filepath.Join(k.Dir, "pki", "admin.kubeconfig"),
		"--controllers=statefulset,daemonset,resourcequota,serviceaccount")
	if err != nil {
		k.T.Fatal(err)
	}
	k.T.Cleanup(func() {
		controllers.Kill()
		if k.T.Failed() {
			k.T.Logf("--- controllers\n%s", log.Tail(20))
		}
	})
	if p.rejects != "" {
		m.Refuses("kubectl run trial -n shop --image=none --dry-run=server "+p.rejects, p.because)
	}
}

func (p platform) install(m *harness.Terminal) {
	install := documented(m.T, "../README.md", "helm install")
	cured := install
	for _, value := range p.cure {
		name, _, _ := strings.Cut(value, "=")
		m.Refuses(install, "--set "+name+"=")
		if !strings.Contains(manualPage(m.T, installGuide), "`"+value+"`") {
			m.T.Errorf("the guide does not give the value %s", value)
		}
		cured += " --set " + value
	}
	if notes := m.OK(cured); strings.Contains(notes, "WARNING") {
		m.T.Errorf("the installation warns: %s", notes)
	}
	shellSays(m, "kubectl get pods -n countersign -o jsonpath={..ownerReferences..kind}", func(out string) bool {
		return strings.Count(out, "StatefulSet") == p.members && strings.Count(out, "DaemonSet") == p.agents
	})
	if p.agents > 0 {
		m.OK("helm upgrade countersign deploy/chart -n countersign --reset-then-reuse-values --set mesh.enabled=true")
	}
	if quotas := m.OK("kubectl get resourcequotas -n countersign -o name"); (quotas != "") != (p.provider == "gce") {
		m.T.Errorf("the quotas are %q, want some on GKE and none elsewhere", quotas)
	}
}

// expectIdentity starts a member that registers its own cluster, as the chart's members do, and asks it for an SVID.
func expectIdentity(k *harness.KubeAPI, m *harness.Terminal, front *httptest.Server) {
	t := k.T
	write := func(name, text string) string {
		path := filepath.Join(k.Dir, name)
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	certificate := &pem.Block{Type: "CERTIFICATE", Bytes: front.Certificate().Raw}
	roots := write("front.pem", string(pem.EncodeToMemory(certificate)))
	t.Setenv("SSL_CERT_FILE", roots)
	kubeconfig := k.Login("countersign", "countersign")
	m.OK(fmt.Sprintf("kubectl config set-cluster it --kubeconfig %s --server %s --certificate-authority %s",
		kubeconfig, front.URL, roots))
	// The world's made-up cluster has the usual default ID.
	w := harness.NewWorld(t, 1, "kubernetes: {cluster: main, default_id: '/main/{k8s:ns}/{k8s:sa}', "+
		"namespace: countersign, kubeconfig: "+kubeconfig+"}\n")
	token := k.Token(k.Pod("shop", "web", "web", "node-1"), "countersign")
	tokenFile := write("token", token)
	bundleFile := write("bundle.pem", w.MustAdmin("bundle", "show", "--format", "pem"))
	w.Eventually("the pod gets its identity", func() error {
		_, _, err := m.Run(fmt.Sprintf("countersign-agent fetch x509 --direct --server %s --token-path %s "+
			"--bundle-file %s | grep /main/shop/web", w.Members[0].Address, tokenFile, bundleFile))
		return err
	})
}

// TestPlatformsLimitedInstaller installs and upgrades as a user who may not create quotas, or read nodes and storage.
func TestPlatformsLimitedInstaller(t *testing.T) {
	harness.Slow(t)
	m := harness.NewKubeAPI(t, "--allow-privileged=true").Terminal()
	m.OK(`kubectl create -f - <<< '{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole,
		metadata: {name: installer}, rules: [{apiGroups: ["*"], verbs: ["*"], resources: [namespaces, configmaps,
		secrets, services, serviceaccounts, roles, rolebindings, clusterroles, clusterrolebindings, statefulsets,
		daemonsets, csidrivers, networkpolicies, poddisruptionbudgets, customresourcedefinitions,
		validatingadmissionpolicies, validatingadmissionpolicybindings]}]}'`)
	m.OK("kubectl create clusterrolebinding installer --clusterrole=installer --user=installer")
	const upgrade = "helm upgrade countersign deploy/chart -n countersign --reset-then-reuse-values " +
		"--kube-as-user installer"
	m.OK(documented(t, "../README.md", "helm install") + " --kube-as-user installer")
	m.OK(upgrade)

	// On GKE, somebody else must have made the quota.
	applyProfile(m, "gke")
	m.Refuses(upgrade, "set priorityQuota=false")
	m.OK(`kubectl create -n countersign -f - <<< '{apiVersion: v1, kind: ResourceQuota, metadata: {name: prepared},
		spec: {hard: {pods: 99}, scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In,
		values: [system-node-critical, system-cluster-critical]}]}}}'`)
	m.OK("kubectl create role quotas -n countersign --verb=get,list --resource=resourcequotas && " +
		"kubectl create rolebinding quotas -n countersign --role=quotas --user=installer")
	m.OK(upgrade)
	m.OK("kubectl delete rolebinding quotas -n countersign")
	m.OK(upgrade + " --set priorityQuota=false")
}

// TestPlatformsStandardGKE gives a standard cluster every sign of Autopilot, because such signs have spread before.
func TestPlatformsStandardGKE(t *testing.T) {
	harness.Slow(t)
	m := harness.NewKubeAPI(t, "--allow-privileged=true").Terminal()
	install := documented(t, "../README.md", "helm install")
	applyProfile(m, "autopilot")
	m.Refuses(install, "Autopilot rejects the agents")
	m.OK("kubectl create -f - <<< '{apiVersion: v1, kind: Node, metadata: {name: gke-shop-pool-1}}'")
	m.OK(install)
}

// TestPlatformsOtherInstallers covers those for whom the checks cannot work: a user who may not read the cluster, and a
// parent chart, which may bring its own StorageClass.
func TestPlatformsOtherInstallers(t *testing.T) {
	harness.Slow(t)
	m := harness.NewKubeAPI(t, "--allow-privileged=true").Terminal()
	applyProfile(m, "eks")
	// Unlike helm install, helm template does not ask the cluster for its APIs.
	const render = "helm template countersign -n countersign --dry-run=server -a vpcresources.k8s.aws/v1beta1 "
	const alone = render + "deploy/chart --set trustDomain=example.org" + useSealSecret
	m.OK("kubectl create clusterrole installer --verb=get --resource=namespaces,configmaps,services && " +
		"kubectl create clusterrolebinding installer --clusterrole=installer --user=installer")
	m.Refuses(alone+" --kube-as-user installer", "set preflight=false")
	m.OK(alone + " --kube-as-user installer --set preflight=false > /dev/null")
	m.OK(alone + " --kube-as-user installer -n shop > /dev/null") // This namespace exists.
	m.Refuses(alone+" --kube-as-user installer -n shop --set preflight=true", "set preflight=false")

	m.Refuses(alone, "no default StorageClass")
	parent := t.TempDir()
	m.OK(fmt.Sprintf("mkdir %s/charts && cp -rL deploy/chart %[1]s/charts/countersign && "+
		"echo '{apiVersion: v2, name: parent, version: 1.0.0}' > %[1]s/Chart.yaml", parent))
	m.OK(render + parent + " --set countersign.trustDomain=example.org,countersign.seal.onVolume=true > /dev/null")
}

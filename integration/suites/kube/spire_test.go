//go:build integration

package kube

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

const spireGuide = "migrate/from-spire.md"

// spireDefinition returns the definition of a kind without a schema.
func spireDefinition(kind, plural string) string {
	return fmt.Sprintf(`
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: %s.spire.spiffe.io}
spec:
  group: spire.spiffe.io
  scope: Cluster
  names: {kind: %s, plural: %[1]s}
  versions:
  - {name: v1alpha1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
`, plural, kind)
}

// defineSPIREKind defines a kind, and waits until the API server serves it.
func defineSPIREKind(p *harness.Play, kind, plural string) {
	p.Apply(spireDefinition(kind, plural))
	shellSays(p.Terminal(), "kubectl get --raw /apis/spire.spiffe.io/v1alpha1 || true", func(out string) bool {
		return strings.Contains(out, plural)
	})
}

func spireResource(kind, name, spec string) string {
	return fmt.Sprintf("apiVersion: spire.spiffe.io/v1alpha1\nkind: %s\nmetadata: {name: %s}\n"+
		"spec: {className: spire, %s}\n", kind, name, strings.ReplaceAll(spec, "DOMAIN", harness.KubeDomain))
}

// TestSPIREUnchanged moves a node as the guide says. The cluster has SPIRE's objects, but none of its programs.
func TestSPIREUnchanged(t *testing.T) {
	harness.Slow(t)
	harness.NeedRoot(t)
	harness.TypesManual(t)
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Minute)
	defer cancel()
	n, err := harness.StartNode(func(c *node.Config) { c.Services = true })
	if err != nil {
		t.Fatal(err)
	}
	programs, err := harness.BuildStatic()
	if err != nil {
		t.Fatal(err)
	}
	s := &harness.Stage{N: n, Installed: node.Installation{
		Countersign: filepath.Join(harness.Bin, "countersign"), Programs: programs, TrustDomain: harness.KubeDomain,
		Members: 1, Set: []string{
			"logFormat=text", "spire.enabled=true", "spire.className=spire",
			`agent.nodeSelector={countersign.io/agent: "true"}`,
		},
	}}
	defer func() {
		if t.Failed() {
			t.Log(s.Explain(ctx, fmt.Errorf("what the product wrote:")))
		}
		n.PowerOff()
	}()
	p := &harness.Play{Stage: s, T: t, Ctx: ctx, NS: "shop"}
	p.Apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: shop}\n")
	p.Account("web")
	defineSPIREKind(p, "ClusterSPIFFEID", "clusterspiffeids")
	defineSPIREKind(p, "ClusterStaticEntry", "clusterstaticentries")
	p.Apply(`
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: csi.spiffe.io}
spec: {attachRequired: false, podInfoOnMount: true, fsGroupPolicy: None, volumeLifecycleModes: [Ephemeral]}
`)
	p.Apply(spireResource("ClusterSPIFFEID", "default", `fallback: true, hint: default,
  spiffeIDTemplate: "spiffe://{{ .TrustDomain }}/ns/{{ .PodMeta.Namespace }}/sa/{{ .PodSpec.ServiceAccountName }}",
  namespaceSelector: {matchExpressions: [{key: kubernetes.io/metadata.name, operator: NotIn, values: [spire]}]}`))
	m := p.Terminal()
	label := func(change string) {
		m.OK(strings.Replace(documented(t, spireGuide, "kubectl label node NODE countersign.io/agent"+change),
			"NODE", n.Name(), 1))
	}
	const version = "kubectl get clusterspiffeid default -o jsonpath={.metadata.resourceVersion}"
	untouched := m.OK(version)
	helmFindsClass(p)
	label("=")
	if err := n.Install(ctx, s.Installed); err != nil {
		t.Fatal(err)
	}

	// The pod waits until the CSIDriver object has the kubelet hand over its token.
	web := spirePod(p, "web")
	p.Apply(web)
	p.Event("web", "FailedMount", "must have tokenRequests")
	patchSPIREDriver(m)
	running := p.Start("web", web)
	running.Identity()

	in := func(t *testing.T, namespace string) *harness.Play {
		return &harness.Play{Stage: s, T: t, Ctx: ctx, NS: namespace}
	}
	t.Run("no default ID", func(t *testing.T) {
		p := in(t, "spire")
		p.Apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: spire}\n")
		p.Account("web")
		wantRefusal(p.Start("web", spirePod(p, "web")), "PermissionDenied")
	})
	t.Run("host socket", func(t *testing.T) { spireHostSocket(in(t, "shop")) })
	t.Run("Istio", func(t *testing.T) { istioSidecar(in(t, "shop")) })
	t.Run("resources", func(t *testing.T) { spireResources(in(t, "shop")) })
	if now := m.OK(version); now != untouched {
		t.Error("SPIRE's resource was written to")
	}

	// The node gives up the name, so that SPIRE's driver can have it back, and then takes it again.
	const drivers = "kubectl get csinodes -o jsonpath={..drivers[*].name}"
	label("-")
	shellSays(m, drivers, func(out string) bool { return !strings.Contains(out, "csi.spiffe.io") })
	seen := len(running.Seen())
	label("=")
	running.Until("an SVID from the next agent", seen, func(g harness.Glimpse) bool { return g.Event == "svid" })
	m.OK("timeout 2m kubectl delete pod -n shop web")
}

// patchSPIREDriver runs the guide's patch, and accepts only the warning that the guide announces.
func patchSPIREDriver(m *harness.Terminal) {
	m.T.Helper()
	want := ""
	if isKubernetes134() {
		want = `Warning: unknown field "spec.serviceAccountTokenInSecrets"`
	}

	_, warnings, err := m.Run(documented(m.T, spireGuide, "kubectl patch csidriver"))
	if err != nil || strings.TrimSpace(warnings) != want {
		m.T.Fatalf("patching the CSIDriver: error = %v, warnings = %q, want no error and %q", err, warnings, want)
	}
}

// helmFindsClass: without spire.className, Helm takes the resources' class, unless they have several.
func helmFindsClass(p *harness.Play) {
	const install = "helm install countersign deploy/chart -n countersign --dry-run=server --skip-crds " +
		"--set trustDomain=example.org,spire.enabled=true" + useSealSecret
	m := p.Terminal()
	m.OK(install + " | grep 'class_name: spire'")
	p.Apply(strings.Replace(spireResource("ClusterSPIFFEID", "other", `spiffeIDTemplate: "spiffe://DOMAIN/other"`),
		"className: spire", "className: other", 1))
	m.Refuses(install, "several classes")
}

// spirePod is a pod as SPIRE's examples write it.
func spirePod(p *harness.Play, name string) string {
	return strings.Replace(p.PodManifest(name, "web",
		"\n  volumes: [{name: api, csi: {driver: csi.spiffe.io, readOnly: true}}]\n",
		"[{name: api, mountPath: /api, readOnly: true}]", "", "/pod", "follow"),
		"/run/countersign/agent.sock", "/api/spire-agent.sock", 1)
}

func wantRefusal(r *harness.RunningPod, says string) {
	r.P.T.Helper()
	g := r.Until("a refusal", 0, func(g harness.Glimpse) bool { return g.Event != "start" })
	if g.Event != "error" || !strings.Contains(g.Error, says) {
		r.P.T.Errorf("pod %s: got %+v, want an error with %q", r.Pod.Name, g, says)
	}
}

func shellSays(m *harness.Terminal, line string, ok func(out string) bool) {
	m.T.Helper()
	for began := time.Now(); !ok(m.OK(line)); time.Sleep(time.Second) {
		if time.Since(began) > 3*time.Minute {
			m.T.Fatalf("%s does not print what is expected", line)
		}
	}
}

func spireHostSocket(p *harness.Play) {
	pod := func(name, folder, socket string) string {
		return strings.Replace(p.PodManifest(name, "web", "\n  volumes: [{name: api, hostPath: {path: "+folder+"}}]\n",
			"[{name: api, mountPath: /api, readOnly: true}]", "", "/pod", "follow"),
			"/run/countersign/agent.sock", "/api/"+socket, 1)
	}
	injected := pod("host", "/run/spire/sockets", "agent.sock")
	shellSays(p.Terminal(), "kubectl create --dry-run=server -o jsonpath={.spec.volumes[*].name} -f - <<END\n"+
		injected+"END", func(out string) bool { return strings.Contains(out, "countersign-token") })
	p.Start("host", injected).Identity()
	// The webhook does not know this folder, so the pod has no token.
	wantRefusal(p.Start("bare", pod("bare", "/run/spire", "agent-sockets/spire-agent.sock")), "pods.md#shared-socket")
}

func spireResources(p *harness.Play) {
	domain := "spiffe://" + harness.KubeDomain
	has := func(r *harness.RunningPod, path string) {
		p.T.Helper()
		r.Until("the ID "+path, max(len(r.Seen())-1, 0), func(g harness.Glimpse) bool { return g.ID == domain+path })
	}
	m := p.Terminal()
	p.Apply(spireResource("ClusterSPIFFEID", "team", `admin: true, autoPopulateDNSNames: true,
  spiffeIDTemplate: 'spiffe://DOMAIN/team/{{ index .PodMeta.Labels "team" }}',
  podSelector: {matchExpressions: [{key: team, operator: Exists}]}`))
	p.Apply(spireResource("ClusterSPIFFEID", "zone", `podSelector: {matchLabels: {app: none}},
  spiffeIDTemplate: "spiffe://DOMAIN/{{ .NodeMeta.Labels.zone }}"`))
	p.Apply("apiVersion: v1\nkind: Service\nmetadata: {name: front, namespace: shop}\n" +
		"spec: {selector: {app: later}, ports: [{port: 80}]}\n")
	adminSays(p, "entry list -o json", "that the fallback is for single pods", func(out string) bool {
		return !strings.Contains(out, "/ns/shop/sa/{k8s:sa}")
	})
	later := p.Start("later", spirePod(p, "later"))
	has(later, "/ns/shop/sa/web")
	m.OK("kubectl label pod -n shop later team=red")
	has(later, "/team/red")
	adminSays(p, "entry list -o json", "the Service's name", func(out string) bool {
		return strings.Contains(out, "front.shop.svc.cluster.local")
	})
	m.OK("kubectl delete clusterspiffeid team")
	has(later, "/ns/shop/sa/web")

	p.Apply(spireResource("ClusterStaticEntry", "nodes", `spiffeID: "spiffe://DOMAIN/nodes",
  parentID: "spiffe://DOMAIN/spire/server", selectors: ["k8s_psat:cluster:main"]`))
	p.Apply(spireResource("ClusterStaticEntry", "static", `spiffeID: "spiffe://DOMAIN/static",
  parentID: "spiffe://DOMAIN/nodes", selectors: ["k8s:ns:spire"], x509SVIDTTL: 2h, dnsNames: [static.example]`))
	defineSPIREKind(p, "ClusterFederatedTrustDomain", "clusterfederatedtrustdomains") // after the controller's start
	p.Apply(spireResource("ClusterFederatedTrustDomain", "partner", `trustDomain: partner.example,
  bundleEndpointURL: "https://front.shop.svc/bundle", bundleEndpointProfile: {type: https_web}`))
	for line, text := range map[string]string{"entry list": domain + "/static", "federation list": "partner.example"} {
		adminSays(p, line, text, func(out string) bool { return strings.Contains(out, text) })
	}
	shellSays(m, documented(p.T, spireGuide, "kubectl get events"), func(out string) bool {
		return strings.Contains(out, "issues identities to the matching pods") &&
			strings.Contains(out, "admin is ignored") &&
			strings.Contains(out, ".NodeMeta.Labels.zone is not supported") && strings.Contains(out, "node alias")
	})
	m.OK("kubectl delete clusterstaticentries,clusterfederatedtrustdomains --all")
	for line, text := range map[string]string{"entry list": domain + "/static", "federation list": "partner.example"} {
		adminSays(p, line, "nothing of "+text, func(out string) bool { return !strings.Contains(out, text) })
	}
}

// istioEnvoy gets its secrets as Istio's sidecar does: at that socket, by those names, without our header, and with
// numbers, lists and objects in the node's metadata. Port 15001 passes a request to port 15006 by mutual TLS. As in
// Istio, the client checks the server's ID, and the server checks the client's trust domain.
const istioEnvoy = `
node:
  id: sidecar~10.0.0.1~web.shop~shop.svc.cluster.local
  cluster: web.shop
  locality: {}
  metadata:
    NAMESPACE: shop
    ENVOY_STATUS_PORT: 15021
    LABELS: {app: istio}
    PILOT_SAN: [istiod.istio-system.svc]
    PROXY_CONFIG: {statusPort: 15020, tracing: {zipkin: {address: "zipkin:9411"}}}
static_resources:
  listeners:
  - address: {socket_address: {address: 127.0.0.1, port_value: 15006}}
    filter_chains:
    - filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: inbound
          route_config: {virtual_hosts: [{name: all, domains: ["*"], routes: [{match: {prefix: /}, direct_response: {status: 200}}]}]}
          http_filters: [{name: router, typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}}]
      transport_socket:
        name: envoy.transport_sockets.tls
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext
          require_client_certificate: true
          common_tls_context:
            tls_params: &versions {tls_minimum_protocol_version: TLSv1_2, tls_maximum_protocol_version: TLSv1_3}
            tls_certificate_sds_secret_configs: &certificate
            - name: default
              sds_config: &sds
                initial_fetch_timeout: 0s
                resource_api_version: V3
                api_config_source:
                  api_type: GRPC
                  transport_api_version: V3
                  set_node_on_first_message_only: true
                  grpc_services: [{envoy_grpc: {cluster_name: sds-grpc}}]
            combined_validation_context:
              validation_context_sds_secret_config: &roots {name: ROOTCA, sds_config: *sds}
              default_validation_context: {match_subject_alt_names: [{prefix: "spiffe://DOMAIN/"}]}
  - address: {socket_address: {address: 0.0.0.0, port_value: 15001}}
    filter_chains:
    - filters:
      - name: envoy.filters.network.tcp_proxy
        typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy, stat_prefix: outbound, cluster: outbound}
  clusters:
  - name: sds-grpc
    connect_timeout: 1s
    load_assignment:
      cluster_name: sds-grpc
      endpoints: [{lb_endpoints: [{endpoint: {address: {pipe: {path: ./var/run/secrets/workload-spiffe-uds/socket}}}}]}]
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {http2_protocol_options: {}}
  - name: outbound
    load_assignment:
      cluster_name: outbound
      endpoints: [{lb_endpoints: [{endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 15006}}}}]}]
    transport_socket:
      name: envoy.transport_sockets.tls
      typed_config:
        "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
        common_tls_context:
          tls_params: *versions
          tls_certificate_sds_secret_configs: *certificate
          combined_validation_context:
            validation_context_sds_secret_config: *roots
            default_validation_context: {match_subject_alt_names: [{exact: "spiffe://DOMAIN/ns/shop/sa/web"}]}
`

// istioSidecar runs Envoy in a pod that is ready only if the kubelet's probe has passed through mutual TLS.
func istioSidecar(p *harness.Play) {
	program, image := cluster.Tool("envoy/bin/envoy"), node.Image{Name: "node.test/envoy:it"}
	if err := image.AddLinked(filepath.Dir(program), program); err != nil {
		p.T.Fatal(err)
	}
	if err := p.N.Build(p.Ctx, image); err != nil {
		p.T.Fatal(err)
	}
	pod := p.PodManifest("istio", "web", "\n  volumes: [{name: api, csi: {driver: csi.spiffe.io, readOnly: true}}]\n",
		"[{name: api, mountPath: /var/run/secrets/workload-spiffe-uds, readOnly: true}]\n"+
			"    readinessProbe: {httpGet: {port: 15001}, periodSeconds: 1, timeoutSeconds: 10}", "",
		"/envoy", "--disable-hot-restart", "--concurrency", "1", "-l", "warning",
		"--config-yaml", strings.ReplaceAll(istioEnvoy, "DOMAIN", harness.KubeDomain))
	p.Apply(strings.Replace(pod, harness.AppImage, image.Name, 1))
	if _, err := p.N.WaitReady(p.Ctx, p.NS, "app=istio", 1); err != nil {
		p.T.Error(err)
	}
}

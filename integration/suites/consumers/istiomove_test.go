//go:build integration

package consumers

import (
	"fmt"
	"net"
	"net/http"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// istiodFiles makes a root like istiod's own, which has no common name and no limit on the path length. It then signs
// a sidecar's certificate for each trust domain that it is given.
const istiodFiles = `
openssl req -new -newkey rsa:2048 -nodes -keyout istio-root.key -subj /O=cluster.local -out root.csr
printf '%s\n' basicConstraints=critical,CA:TRUE keyUsage=critical,keyCertSign subjectKeyIdentifier=hash > root.ext
openssl x509 -req -in root.csr -signkey istio-root.key -days 3650 -extfile root.ext -out istio-root.pem
for domain; do
  openssl req -new -newkey rsa:2048 -nodes -keyout $domain.key -subj / -out old.csr
  printf '%s\n' extendedKeyUsage=serverAuth,clientAuth basicConstraints=critical,CA:FALSE \
    keyUsage=critical,digitalSignature,keyEncipherment subjectAltName=critical,URI:spiffe://$domain/ns/shop/sa/old \
    > old.ext
  openssl x509 -req -in old.csr -CA istio-root.pem -CAkey istio-root.key -days 1 -extfile old.ext -out $domain.pem
done
`

// TestConsumerMoveFromIstio tries docs/migrate/from-istio.md with Envoys that have certificates like istiod's, and
// Envoys that ask the agent. TestIstioMove follows the whole page, but needs Istio's programs.
func TestConsumerMoveFromIstio(t *testing.T) {
	harness.Slow(t)
	dir := t.TempDir()
	signing := regexp.MustCompile(`(?m)^(umask|openssl|printf) .*\n`).
		FindAllString(harness.ManualPage(t, "migrate/from-istio.md"), -1)
	shell := exec.CommandContext(t.Context(), "sh", "-ec", istiodFiles+strings.Join(signing, ""),
		"sh", harness.TrustDomain, "cluster.local")
	shell.Dir = dir
	if out, err := shell.CombinedOutput(); err != nil {
		t.Fatalf("making the certificates: %v: %s", err, out)
	}

	upstream := fmt.Sprintf("ca: {upstream: {disk: {cert_file: %s/move.crt, key_file: %[1]s/move.key, "+
		"roots_file: %[1]s/istio-root.pem}}}\n", dir)
	w := newConsumerWorld(t, func(c *cluster.Cluster) {
		c.ServerYAML += upstream
		c.AgentYAML += "sds_without_header: true\n"
	})
	l, err := net.Listen("tcp", "127.0.0.1:0")
	w.Must(err)
	app := w.serveHTTP(l, func(*http.Request) string { return "hello" })

	old := fmt.Sprintf(fromIstiod, dir, harness.TrustDomain)
	oldServer, newServer := w.inboundSidecar(app, old), w.inboundSidecar(app, fromAgent)
	oldToNew, newToOld := w.callThrough(newServer, old), w.callThrough(oldServer, fromAgent)
	newToNew := w.callThrough(newServer, fromAgent)
	otherDomain := w.callThrough(newServer, fmt.Sprintf(fromIstiod, dir, "cluster.local"))

	// The move may outlast an authority. The new one is below the same root, so the old sidecars accept it.
	w.rotateUnder(consumerLoads{"old to new": oldToNew, "new to old": newToOld, "new to new": newToNew})
	w.refuses("a sidecar of another trust domain", otherDomain, "EOF", "reset")

	w.underLoad(consumerLoads{"new to new": newToNew}, func() error {
		member := w.Members[0]
		settings := filepath.Join(member.Dir, "server.yaml")
		harness.WriteFile(t, settings, []byte(strings.Replace(harness.TextOf(t, settings), upstream, "", 1)))
		member.Stop()
		if err := w.RestartMember(w.Ctx, member); err != nil {
			return err
		}
		_, err := w.Admin(w.Ctx, "bundle", "rotate", "--watch", "--timeout", "3m")
		return err
	})
	w.refuses("a certificate from Istio's root", oldToNew, "EOF", "reset")
	w.refuses("a server with such a certificate", newToOld, "EOF", "reset")
}

// These are the two sources of a sidecar's certificates. fromIstiod takes a directory and a trust domain.
const (
	fromIstiod = `{
  tls_certificates: [{certificate_chain: {filename: %s/%s.pem}, private_key: {filename: %[1]s/%[2]s.key}}],
  validation_context: {trusted_ca: {filename: %[1]s/istio-root.pem}}}`
	fromAgent = `{
  tls_certificate_sds_secret_configs: [{name: default, sds_config: &sds {
    api_config_source: {api_type: GRPC, grpc_services: [{envoy_grpc: {cluster_name: agent}}]}}}],
  validation_context_sds_secret_config: {name: ROOTCA, sds_config: *sds}}`
)

// sidecarConfig takes the listener's port and transport socket, those of the target, and the agent's socket.
const sidecarConfig = `{node: {id: sidecar, cluster: sidecar}, static_resources: {
listeners: [{address: {socket_address: {address: 127.0.0.1, port_value: %s}}, filter_chains: [{
  transport_socket: %s,
  filters: [{name: tcp, typed_config: {
    "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy,
    stat_prefix: target, cluster: target}}]}]}],
clusters: [
  {name: target, load_assignment: {cluster_name: target, endpoints: [{lb_endpoints: [{endpoint: {
    address: {socket_address: {address: 127.0.0.1, port_value: %s}}}}]}]},
   transport_socket: %s},
  {name: agent, http2_protocol_options: {}, load_assignment: {cluster_name: agent, endpoints: [{lb_endpoints: [{
    endpoint: {address: {pipe: {path: %s}}}}]}]}}]}}`

func (w *consumerWorld) inboundSidecar(app, certificates string) string {
	return w.plainSidecar(app, tlsSocket("Downstream", "require_client_certificate: true", certificates), "null")
}

// callThrough starts a client's sidecar, and returns a load that makes a full handshake with the server.
func (w *consumerWorld) callThrough(server, certificates string) func() error {
	sidecar := w.plainSidecar(server, "null", tlsSocket("Upstream", "max_session_keys: 0", certificates))
	return httpLoad("http://"+sidecar, nil, "hello")
}

func tlsSocket(direction, setting, certificates string) string {
	return fmt.Sprintf(`{name: tls, typed_config: {
  "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.%sTlsContext, %s,
  common_tls_context: %s}}`, direction, setting, certificates)
}

// plainSidecar runs an Envoy that forwards connections to target, and returns its address.
func (w *consumerWorld) plainSidecar(target, downstream, upstream string) string {
	address := harness.FreeAddress(w.T)
	_, port, _ := net.SplitHostPort(address)
	_, targetPort, _ := net.SplitHostPort(target)
	config := fmt.Sprintf(sidecarConfig, port, downstream, targetPort, upstream, w.Node.Socket)
	w.launch("sidecar-"+port, w.EnvOf("web"), cluster.Tool("envoy/bin/envoy"), "--config-yaml", config,
		"--disable-hot-restart", "--concurrency", "1", "-l", "warning")
	return address
}

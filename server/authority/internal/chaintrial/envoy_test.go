package chaintrial

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// envoyConfig takes a directory. Envoy forwards each connection on the socket envoy to a TLS server on the socket
// server, and verifies that server against roots.pem.
const envoyConfig = `
static_resources:
  listeners:
  - address: {pipe: {path: %[1]s/envoy}}
    filter_chains:
    - filters:
      - name: tcp
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
          stat_prefix: trial
          cluster: server
  clusters:
  - name: server
    connect_timeout: 60s
    load_assignment:
      cluster_name: server
      endpoints: [{lb_endpoints: [{endpoint: {address: {pipe: {path: %[1]s/server}}}}]}]
    transport_socket:
      name: tls
      typed_config:
        "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
        common_tls_context:
          validation_context: {trusted_ca: {filename: %[1]s/roots.pem}}
`

// verifyByEnvoy presents each sample to one Envoy, which trusts the roots of all companies.
func verifyByEnvoy(t *testing.T, folders []folder) (verdicts []error) {
	dir := t.TempDir()
	var roots [][]byte
	for _, group := range byRoot(folders) {
		roots = append(roots, group[0].root)
	}
	if err := writePEM(filepath.Join(dir, "roots.pem"), roots...); err != nil {
		t.Fatalf("cannot write the roots: %v", err)
	}

	server := must(net.ListenUnix("unix", &net.UnixAddr{Name: filepath.Join(dir, "server")}))
	defer server.Close()
	startEnvoy(t, fmt.Sprintf(envoyConfig, dir))

	for _, f := range folders {
		if err := server.SetDeadline(time.Now().Add(time.Minute)); err != nil {
			t.Fatalf("cannot limit the wait for Envoy: %v", err)
		}
		caller := must(net.Dial("unix", filepath.Join(dir, "envoy")))
		fromEnvoy := tls.Server(must(server.Accept()), &tls.Config{
			Certificates:           []tls.Certificate{{Certificate: f.chain, PrivateKey: f.key}},
			SessionTicketsDisabled: true, // Envoy would not verify the certificate of a resumed session
		})
		verdicts = append(verdicts, fromEnvoy.HandshakeContext(t.Context()))
		fromEnvoy.Close()
		caller.Close()
	}
	return verdicts
}

// startEnvoy returns when Envoy listens, and stops it at the end of the test.
func startEnvoy(t *testing.T, config string) {
	t.Helper()
	envoy := filepath.Join(must(os.UserCacheDir()), "countersign/tools/envoy/bin/envoy")
	cmd := exec.CommandContext(t.Context(), envoy,
		"--disable-hot-restart", "--concurrency", "1", "--config-yaml", config)
	log := must(cmd.StderrPipe())
	if err := cmd.Start(); err != nil {
		t.Fatalf("cannot run Envoy: %v. To install it, run: integration/tools/install envoy", err)
	}
	t.Cleanup(func() { _ = cmd.Wait() }) // the end of the context has killed it

	var last string
	for lines := bufio.NewScanner(log); lines.Scan(); last = lines.Text() {
		if strings.Contains(lines.Text(), "starting main dispatch loop") {
			go func() { _, _ = io.Copy(io.Discard, log) }()
			return
		}
	}
	t.Fatalf("Envoy has not started: %s", last)
}

//go:build integration

package differential

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// envoyOf is ProxyOf with Envoy and the printed bootstrap. It returns the address of the listener.
func (w world) envoyOf(name, direction, target string) string {
	address := harness.FreeAddress(w.T)
	cmd := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, "countersign-agent"),
		"envoy", "bootstrap", "--same-user=false", direction, address+"="+target)
	cmd.Env = w.EnvOf(name)
	bootstrap, err := cmd.Output()
	w.Must(err)
	w.launchEnvoy(name, w.write(portOf(address)+".yaml", string(bootstrap)))
	w.awaitListener(address)
	return address
}

func (w world) launchEnvoy(name, bootstrap string) {
	w.Launch("envoy", w.EnvOf(name), cluster.Tool("envoy/bin/envoy"), "-c", bootstrap,
		"--disable-hot-restart", "--concurrency", "1", "-l", "warning")
}

func TestOutboundToGRPCServerWithItsOwnTLS(t *testing.T) {
	w, dir := newWorld(t), filepath.Join(t.TempDir(), "web")
	w.MustAdmin("x509", "mint", "--id", w.IDOf("web"), "--write", dir)
	svid, err := x509svid.Load(dir+"/svid.pem", dir+"/key.pem")
	w.Must(err)
	roots, err := x509bundle.Load(svid.ID.TrustDomain(), dir+"/bundle.pem")
	w.Must(err)
	mutual := tlsconfig.MTLSServerConfig(svid, roots, tlsconfig.AuthorizeAny())
	server := grpc.NewServer(grpc.Creds(credentials.NewTLS(mutual)))
	healthpb.RegisterHealthServer(server, health.NewServer())
	l, err := net.Listen("tcp", "127.0.0.1:0")
	w.Must(err)
	go server.Serve(l)
	defer server.Stop()

	call := func(address string) error {
		conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
		w.Must(err)
		defer conn.Close()
		_, err = healthpb.NewHealthClient(conn).Check(w.Ctx, &healthpb.HealthCheckRequest{})
		return err
	}
	route := l.Addr().String() + "," + w.IDOf("web")
	w.Must(call(w.ProxyOf("client", "--outbound", route+",protocol=http2").Address))
	envoy := w.envoyOf("client", "--outbound", route+",protocol=http2")
	w.Eventually("the call passes Envoy", func() error { return call(envoy) })
	if call(w.ProxyOf("client", "--outbound", route).Address) == nil {
		t.Error("the server took a connection without ALPN, so this test shows nothing")
	}
}

func TestInboundSource(t *testing.T) {
	w := newWorld(t)
	program := httptest.NewServer(http.HandlerFunc(func(out http.ResponseWriter, r *http.Request) {
		host, _, _ := net.SplitHostPort(r.RemoteAddr)
		fmt.Fprint(out, host)
	}))
	defer program.Close()
	target := program.Listener.Addr().String()
	_, port, _ := net.SplitHostPort(target)
	for inbound, want := range map[string]string{
		w.ProxyOf("web", "--inbound", target).Address:                            "127.0.0.6",
		w.ProxyOf("web", "--inbound", "localhost:"+port).Address:                 "127.0.0.6",
		w.ProxyOf("web", "--inbound", target+",source=127.0.0.1").Address:        "127.0.0.1",
		w.envoyOf("web", "--inbound", "localhost:"+port+",protocol=http1"):       "127.0.0.6",
		w.envoyOf("web", "--inbound", target+",protocol=http1,source=127.0.0.7"): "127.0.0.7",
	} {
		outbound := w.ProxyOf("client", "--outbound", inbound+","+w.IDOf("web")).Address
		if got, err := w.Output("curl", "-sS", "-m", "60", outbound); err != nil || got != want {
			t.Errorf("the program was called from %q (%v), want %s", got, err, want)
		}
	}
}

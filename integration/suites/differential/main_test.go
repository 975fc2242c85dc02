//go:build integration

// Package differential runs the same exchanges between real clients and servers directly, through a pair of proxies
// under an HTTP rule, and through Envoy with the printed bootstrap. The direct result is the right one.
package differential

import (
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

func TestMain(m *testing.M) {
	harness.Main(m, "conformance", "envoy", "frameworks", "nginx", "apt:curl")
}

type world struct{ *harness.AccessWorld }

// ways are the addresses that lead to one server.
type ways struct{ direct, proxy, envoy, rbac string }

func newWorld(t *testing.T) world {
	w := world{harness.NewAccessWorld(t, 1, "")}
	w.Rule("client", "web", "--allow")
	w.Rule("client", "web", "--deny", "--http", "/admin/*")
	return w
}

func (w world) script(name string) string {
	path, err := filepath.Abs("testdata/differential/" + name)
	w.Must(err)
	return path
}

func (w world) write(name, text string) string {
	path := filepath.Join(w.Dir, name)
	w.Must(os.WriteFile(path, []byte(text), 0o600))
	return path
}

func portOf(address string) string { return address[strings.LastIndex(address, ":")+1:] }

func (w world) awaitListener(address string) {
	w.Eventually(address+" listens", func() error {
		c, err := net.Dial("tcp", address)
		if err == nil {
			c.Close()
		}
		return err
	})
}

// waysTo puts the proxies and Envoy in front of a server. option is that of Envoy's route.
func (w world) waysTo(server, option string) ways {
	agent := func(args ...string) string {
		cmd := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, "countersign-agent"), args...)
		cmd.Env = w.EnvOf("web")
		out, err := cmd.Output()
		w.Must(err)
		return string(out)
	}
	checked, rbac, port := harness.FreeAddress(w.T), harness.FreeAddress(w.T), portOf(server)
	rules, route := filepath.Join(w.Dir, port+".json"), "="+server+","+option
	agent("envoy", "rbac", "--timeout", "1m", "--port", port, "--http", "--out", rules)
	bootstrap := agent("envoy", "bootstrap", "--inbound", checked+route, "--inbound", rbac+route+",rbac="+rules)
	w.launchEnvoy("web", w.write(port+".yaml", bootstrap))
	outbound := func(to string) string {
		w.awaitListener(to)
		return w.ProxyOf("client", "--outbound", to+","+w.IDOf("web")).Address
	}
	w.awaitListener(server)
	return ways{server, outbound(w.ProxyOf("web", "--inbound", server).Address), outbound(checked), outbound(rbac)}
}

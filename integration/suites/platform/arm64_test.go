//go:build integration

package platform

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/vm"
)

// kernelPackages have unit tests that need a real kernel. They inspect other processes, adopt orphans, and send
// real-time signals.
var kernelPackages = []string{"attestor", "cmd/internal/run/program"}

// TestArm64Machine installs the package on arm64. Its member continues with the data of a member on amd64 that was
// killed, and then serves an agent and a proxy. The machine also runs the unit tests of kernelPackages.
func TestArm64Machine(t *testing.T) {
	harness.Slow(t, "vm-arm64")
	needHost(t)
	packages, err := filepath.Glob(harness.Built(t, harness.BuildArm64) + "/*.deb")
	must(t, err)
	files := t.TempDir()
	copyInto(t, files, packages...)
	for _, pkg := range kernelPackages {
		compileTests(t, pkg, filepath.Join(files, pkg, "unit.test"), "GOARCH=arm64")
	}

	w := harness.NewWorldOf(t, harness.Bin, 1, "", func(c *cluster.Cluster) { c.TrustDomain = "example.org" })
	value := filepath.Join(t.TempDir(), "value")
	harness.WriteFile(t, value, []byte("written on amd64"))
	w.MustAdmin("secret", "put", "shop/password", "--file", value)
	w.CreateEntry("-s", "agent:label:role:web", "-s", "unix:user:backup", "-s", "unix:path:/usr/bin/countersign-agent",
		"-s", "systemd:unit:job.service", "--id", "spiffe://example.org/job")
	roots := w.MustAdmin("bundle", "show", "--format", "pem")
	member := w.Members[0]
	member.Kill()
	copyInto(t, files, filepath.Join(member.Dir, "data"))
	must(t, os.Chmod(files, 0o755))

	m := boot(t, vm.Config{Files: files, Arm64: true})
	m.OK("dpkg -i --force-depends " + vm.Files + "/countersign_*_arm64.deb") // dpkg knows none of the system's packages
	m.OK("countersign version | grep linux/arm64")
	m.OK("cp -a " + vm.Files + "/data/. /var/lib/countersign && chown -R countersign: /var/lib/countersign")
	m.OK(": >/etc/countersign/server.yaml")
	m.write("/etc/countersign/server.yaml",
		fmt.Sprintf("version: 1\ntrust_domain: example.org\nname: %s\nlisten: %s", member.Name, member.Address))
	m.OK("timeout 10m systemctl start countersign")

	if got := strings.TrimSpace(m.soon("countersign bundle show --format pem")); got != roots {
		t.Errorf("on arm64, the roots are\n%s\nwant\n%s", got, roots)
	}
	m.soon("countersign secret get shop/password | grep -x 'written on amd64'")
	m.soon("countersign audit verify")

	m.joinAgent("workload: {systemd: true}")
	m.wantIdentities("--unit=job -p User=backup", "job")
	m.Refuses(service("--unit=other -p User=backup"), "no entry matches")
	m.checkProxy()

	for _, pkg := range kernelPackages {
		out, _, err := m.in(vm.Files + "/" + pkg).Run(`"$PWD/unit.test" -test.v -test.timeout 20m`)
		if err != nil || !strings.Contains(out, "--- PASS") {
			t.Errorf("the tests of %s ended with %v, want tests that pass", pkg, err)
		}
	}
}

// checkProxy starts the packaged proxy, and calls the agent's health port through both of its listeners.
func (m machine) checkProxy() {
	m.T.Helper()
	const id = "spiffe://example.org/proxy"
	m.OK("countersign entry create -s agent:label:role:web -s unix:user:www-data --id " + id)
	m.OK("countersign intention create --allow --from " + id + " --to " + id)
	m.write("/etc/countersign/proxy-www-data.env",
		"FLAGS=--inbound 127.0.0.1:9443=127.0.0.1:8081 --same-user --outbound 127.0.0.1:9000=127.0.0.1:9443,"+id)
	m.OK("systemctl start countersign-proxy@www-data")

	const call = "curl -fsS http://127.0.0.1:9000/live"
	m.soon("setpriv --reuid www-data " + call)
	m.Refuses("setpriv --reuid nobody "+call, "curl: ")
}

// compileTests builds a package's tests for another platform, and copies its directory beside them for the test data.
func compileTests(t *testing.T, pkg, program, platform string, flags ...string) {
	must(t, os.CopyFS(filepath.Dir(program), os.DirFS("../"+pkg)))
	compile := exec.Command("go", "test", "-c", "-o", program, "../"+pkg)
	compile.Args = append(compile.Args, flags...)
	compile.Env = append(os.Environ(), platform, "CGO_ENABLED=0")
	must(t, harness.RunBuild(compile))
}

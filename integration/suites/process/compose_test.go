//go:build integration

package process

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// composeConf is like podmanConf, with the networks, names, logs and init program that Compose needs.
const composeConf = `[containers]
default_ulimits = ["nofile=4096:4096", "nproc=1024:1024"]
log_driver = "k8s-file"
init_path = "%[3]s/usr/bin/catatonit"
[network]
network_backend = "netavark"
network_config_dir = "%[2]s/net"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
init_path = "%[3]s/usr/bin/catatonit" # older versions read it here
lock_type = "file"
runtime = "runc"
conmon_path = ["%[1]s/usr/bin/conmon"]
helper_binaries_dir = ["%[3]s/usr/lib/podman"]
tmp_dir = "%[2]s/tmp"
[engine.runtimes]
runc = ["%[1]s/usr/sbin/runc"]
`

// composeEngine is a Podman service of the test's own, and a shell in a copy of examples/compose.
type composeEngine struct {
	*harness.Terminal
}

func (e composeEngine) must(err error) {
	e.T.Helper()
	if err != nil {
		e.T.Fatal(err)
	}
}

// soon repeats a line until it succeeds.
func (e composeEngine) soon(line string) {
	e.T.Helper()
	for end := time.Now().Add(2 * time.Minute); ; time.Sleep(time.Second) {
		_, _, err := e.Run(line)
		if err == nil {
			return
		}
		if time.Now().After(end) {
			e.T.Fatalf("%s still fails with %v, want it to succeed", line, err)
		}
	}
}

// startComposeEngine gives Podman its own network, mount and PID namespaces. So it cannot reach a registry, changes no
// firewall of the machine, and leaves no process or mount behind.
func startComposeEngine(t *testing.T) composeEngine {
	podman, compose := cluster.Tool("podman"), cluster.Tool("compose")
	harness.NeedPrograms(t, compose+"/bin/docker-compose")
	dir := t.TempDir()
	socket := filepath.Join(dir, "api.sock")
	e := composeEngine{&harness.Terminal{
		T: t, Ctx: context.WithoutCancel(t.Context()), Dir: filepath.Join(dir, "example"),
		Enter: func(f func() error) error { return f() },
		Env: []string{
			"PATH=" + dir + ":" + podman + "/usr/bin:" + podman + "/usr/sbin:" + os.Getenv("PATH"),
			"HOME=" + dir, "CONTAINERS_CONF=" + dir + "/containers.conf",
			"DOCKER_HOST=unix://" + socket, "CONTAINER_HOST=unix://" + socket,
			"DOCKER_BUILDKIT=0", // which Podman does not have
		},
	}}

	policy := filepath.Join(dir, ".config/containers/policy.json")
	e.must(errors.Join(os.CopyFS(e.Dir, os.DirFS("../examples/compose")), os.MkdirAll(filepath.Dir(policy), 0o700)))
	harness.WriteFile(t, policy, []byte(`{"default": [{"type": "insecureAcceptAnything"}]}`))
	harness.WriteFile(t, dir+"/containers.conf", fmt.Appendf(nil, composeConf, podman, dir, compose))
	e.must(os.WriteFile(dir+"/docker", []byte("#!/bin/sh\nshift\nexec "+compose+"/bin/docker-compose \"$@\"\n"), 0o700))

	service := exec.Command("unshare", "--net", "--pid", "--kill-child", "--mount-proc",
		compose+"/usr/bin/catatonit", "--", "sh", "-c", `ip link set lo up && mount -t tmpfs run /run &&
		exec env -u CONTAINER_HOST podman --root /run/images --runroot /run/storage --storage-driver overlay \
		system service --time=0 "$DOCKER_HOST"`)
	service.Env, service.Stderr = e.Env, t.Output()
	e.must(service.Start())
	t.Cleanup(func() {
		if t.Failed() {
			e.Run("docker compose ps --all; docker compose logs --tail 20")
		}
		e.Run("docker compose down --timeout 0") // removes the control groups
		service.Process.Kill()
		service.Wait()
	})

	e.soon("test -S " + socket)
	return e
}

// loadImages loads images with the layout and the users of "make image", and one with Debian's Python.
func (e composeEngine) loadImages() {
	programs, err := harness.BuildStatic()
	e.must(err)
	ours := func(name, user string) node.Image {
		return node.Image{
			Name: "countersign.io/" + name + ":local", Programs: []string{filepath.Join(programs, name)},
			Entrypoint: []string{"/" + name}, User: user,
		}
	}
	for _, image := range []node.Image{
		harness.PythonImage(e.T), ours("countersign", "65532:65532"), ours("countersign-agent", "0:0"),
	} {
		var archive bytes.Buffer
		e.must(image.Write(&archive))
		harness.WriteFile(e.T, filepath.Join(e.Dir, "../image.tar"), archive.Bytes())
		e.OK("podman load -i ../image.tar")
	}
}

// awaitLog waits until the service logs the text again.
func (e composeEngine) awaitLog(service, text string) {
	e.T.Helper()
	since := time.Now().Format(time.RFC3339Nano)
	e.soon(fmt.Sprintf("podman logs --since %s countersign-example-%s-1 | grep '%s'", since, service, text))
}

func (e composeEngine) awaitCalls() {
	e.T.Helper()
	e.awaitLog("web", "got: hello from spiffe://dev.test/api")
	e.awaitLog("api", "got: hello from spiffe://dev.test/web")
}

// TestCompose runs examples/compose as docs/start/develop.md says.
func TestCompose(t *testing.T) {
	harness.Slow(t, "podman", "compose", "apt:python3")
	harness.NeedRoot(t)
	e := startComposeEngine(t)
	harness.TypesManual(t)
	e.loadImages()

	e.OK("docker compose up --detach")
	e.awaitCalls()
	e.OK("docker compose logs web api")
	e.OK("docker compose exec ca countersign entry list")
	if got := e.OK("docker compose exec web ls -A /run/spiffe"); got != "agent.sock\n" {
		t.Errorf("the shared volume has %q, want only the socket", got)
	}

	const fetch = " /countersign-agent fetch x509"
	for _, service := range []string{"ca", "web", "api", "pids"} {
		e.OK("docker compose restart " + service)
		e.soon("docker compose exec web" + fetch + " | grep spiffe://dev.test/web")
		e.awaitCalls()
	}

	// Another user gets no identity, and neither does the right user in another PID namespace.
	e.Refuses("docker compose exec --user 10003 web"+fetch, "no entry matches")
	e.Refuses("podman run --rm --network none --user 10001 -v countersign-example_socket:/run/countersign "+
		"countersign.io/countersign-agent:local fetch x509", "PID namespace")
	if log := e.OK("docker compose logs ca 2>&1"); !strings.Contains(log, "PID namespace") {
		t.Errorf("dev logged %q, want the reason for the rejection", log)
	}

	// An intention that is removed from the file no longer allows its calls.
	e.OK(`sed -i '\|from: spiffe://dev.test/api|d' access.yaml`)
	e.OK("docker compose restart ca")
	e.awaitLog("api", "got no answer")
	e.awaitLog("web", "got: hello")

	e.OK("docker compose down --volumes")
}

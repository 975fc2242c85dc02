//go:build integration

package platform

import (
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/vm"
)

// loadImages loads the images as the manual says, and gives the machine a checkout's examples in /root.
func (m machine) loadImages() {
	m.T.Helper()
	m.OK("mkdir bin && ln -s " + vm.Files + "/image bin/image && cp -R " + vm.Files + "/examples .")
	m.OK("docker load -i bin/image/countersign.tar")
	m.OK("docker load -i bin/image/countersign-agent.tar")
}

const registryConfig = `version: 0.1
storage: {filesystem: {rootdirectory: /var/tmp/registry}}
http: {addr: "127.0.0.1:5000"}`

// TestContainersOnDocker follows containers.md with the packaged agent.
func TestContainersOnDocker(t *testing.T) {
	harness.Slow(t, "vm", "registry")
	files := newFiles(t)
	copyInto(t, files, cluster.Tool("registry/usr/bin/docker-registry"))
	m := boot(t, vm.Config{Files: files, Docker: true})
	harness.TypesManual(t)
	m.installMember("--no-backups")
	m.write("/etc/systemd/system/countersign-agent.service.d/docker.conf", "[Service]\nSupplementaryGroups=docker")
	m.OK("systemctl daemon-reload")
	m.joinAgent("workload: {docker: {socket: /run/docker.sock, labels: [app]}}")

	m.OK("docker load -i " + vm.Files + "/image/countersign-agent.tar")
	m.write("web/Dockerfile", "FROM countersign.io/countersign-agent:local\n"+
		`CMD ["fetch", "x509", "--timeout", "1m"]`)
	m.OK("docker build -q -t registry.example.org/web:1 web")
	m.OK("countersign entry create -s agent:label:role:web -s docker:label:app:web " +
		"-s docker:image_id:registry.example.org/web:1 --id spiffe://example.org/web")

	const (
		socket = "-v /run/countersign:/run/countersign:ro -e SPIFFE_ENDPOINT_SOCKET=unix:///run/countersign/agent.sock"
		run    = "docker run --rm --label app=web " + socket + " registry.example.org/web:1"
	)
	wantID := func(line, id string) {
		t.Helper()
		if out := m.OK(line); !strings.Contains(out, id) {
			t.Errorf("%s printed %q, want %s", line, out, id)
		}
	}
	wantID(run, "spiffe://example.org/web")
	wantID(strings.Replace(run, "--rm", "--rm --privileged", 1), "spiffe://example.org/web")
	m.Refuses(strings.Replace(run, "app=web", "app=other", 1), "no entry matches")

	m.OK("systemctl restart docker")
	wantID(run, "spiffe://example.org/web")

	// One entry pins the content with both of Docker's image stores.
	m.write("registry.yaml", registryConfig)
	m.OK("systemd-run " + vm.Files + "/docker-registry serve /root/registry.yaml")
	m.OK("docker tag registry.example.org/web:1 localhost:5000/web:1")
	m.soon("docker push -q localhost:5000/web:1")
	pinned := strings.TrimSpace(m.OK("docker image inspect -f '{{index .RepoDigests 0}}' localhost:5000/web:1"))
	m.OK("countersign entry create -s agent:label:role:web -s docker:image_id:" + pinned +
		" --id spiffe://example.org/pinned")
	wantID("docker run --rm "+socket+" "+pinned, "spiffe://example.org/pinned")
	m.Refuses("docker run --rm "+socket+" localhost:5000/web:1", "no entry matches")

	m.write("/etc/docker/daemon.json", `{"features": {"containerd-snapshotter": true}}`)
	m.OK("systemctl restart docker && docker info | grep io.containerd.snapshotter")
	wantID("docker run --rm "+socket+" "+pinned, "spiffe://example.org/pinned")
	m.OK("docker load -i " + vm.Files + "/image/countersign.tar")
	m.OK("docker run --rm countersign.io/countersign:local version")

	m.checkMovedSocket()
}

// checkMovedSocket moves the agent's socket to a directory that Docker has already created for a container. The
// packaged proxy then calls the agent's health port through itself.
func (m machine) checkMovedSocket() {
	m.T.Helper()
	m.OK("docker run --rm -v /run/countersign/shared:/run/countersign:ro countersign.io/countersign:local version")
	m.write("/etc/countersign/agent.yaml", "socket: /run/countersign/shared/agent.sock")
	m.OK("systemctl restart countersign-agent")

	const id = "spiffe://example.org/proxy"
	m.OK("countersign entry create -s agent:label:role:web -s unix:user:www-data --id " + id)
	m.OK("countersign intention create --allow --from " + id + " --to " + id)
	m.write("/etc/countersign/proxy-www-data.env", "SPIFFE_ENDPOINT_SOCKET=unix:///run/countersign/shared/agent.sock\n"+
		"FLAGS=--inbound 127.0.0.1:9443=127.0.0.1:8081 --same-user --outbound 127.0.0.1:9000=127.0.0.1:9443,"+id)
	m.OK("systemctl start countersign-proxy@www-data")

	const call = "curl -fsS http://127.0.0.1:9000/live"
	m.soon("sudo -u www-data " + call)
	m.Refuses("sudo -u nobody "+call, "curl: ")
}

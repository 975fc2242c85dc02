//go:build integration

package platform

import (
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/vm"
)

// bootForCompose returns a shell in one of the examples, on a machine that has their images.
func bootForCompose(t *testing.T, example string) machine {
	files := newFiles(t)
	python := harness.PythonImage(t)
	layer, err := python.Layer()
	must(t, err)
	harness.WriteFile(t, filepath.Join(files, "python.tar"), layer)

	m := boot(t, vm.Config{Files: files, Docker: true})
	m.OK("docker import --change 'ENV PATH=/' " + vm.Files + "/python.tar " + python.Name)
	m.loadImages()

	m = m.in("/root/examples/" + example)
	t.Cleanup(func() {
		if t.Failed() {
			m.Run("docker compose ps --all; docker compose logs --tail 20")
		}
	})
	return m
}

// awaitCalls waits until each service has called the other from now on.
func (m machine) awaitCalls(trustDomain string) {
	m.T.Helper()
	since := strings.TrimSpace(m.OK("date +%s"))
	m.soon("test $(docker compose logs --since " + since + " web api | grep -o 'got: hello from spiffe://" +
		trustDomain + "/.*' | sort -u | wc -l) = 2")
}

// TestComposeOnDocker runs examples/compose as docs/start/develop.md says.
func TestComposeOnDocker(t *testing.T) {
	harness.Slow(t, "vm", "apt:python3")
	harness.TypesManual(t)
	m := bootForCompose(t, "compose")

	m.OK("docker compose up --detach")
	m.awaitCalls("dev.test")
	m.OK("docker compose logs web api")
	m.OK("docker compose exec ca countersign entry list")
	m.OK("docker compose restart ca")
	m.OK("systemctl restart docker && docker compose up --detach")
	m.awaitCalls("dev.test")

	// Without the host's cgroup namespace, the error names the cure.
	m.OK("sed -i '/cgroup: host/d' compose.yaml && docker compose up --detach")
	m.soon("{ docker compose exec web /countersign-agent fetch x509 2>&1 || true; } | grep 'cgroup: host'")
	m.OK("docker compose down --volumes")
}

const (
	composeAdmin = "docker compose exec member /countersign "
	composeUp    = "docker compose up --detach"
)

// installWithCompose starts the installation of docs/install/compose.md, and stores a secret. The function that it
// returns checks that the services call each other, and that the roots and the secret are still there.
func installWithCompose(t *testing.T) (m machine, nothingIsLost func(after string)) {
	m = bootForCompose(t, "docker-host")
	m.OK("(umask 077; touch backup.key && chmod 600 backup.key && " +
		"{ test -s backup.key || head -c 32 /dev/urandom | base64 > backup.key; })")
	m.OK("docker compose run --rm -T init < backup.key")
	m.OK(composeUp)
	m.awaitCalls("example.org")
	m.OK("docker compose logs web api")
	m.OK("cp backup.key /root/saved.key") // the password manager
	m.OK("rm backup.key")
	m.OK(composeAdmin + "check")
	m.OK("echo kept | docker compose exec -T member /countersign secret put shop/key")
	roots := m.OK(composeAdmin + "bundle show --format pem")

	return m, func(after string) {
		t.Helper()
		m.awaitCalls("example.org")
		if got := m.soon(composeAdmin + "bundle show --format pem"); got != roots {
			t.Fatalf("after %s, the roots are\n%s\nwant\n%s", after, got, roots)
		}
		m.OK(composeAdmin + "secret get shop/key | grep -x kept")
	}
}

// TestComposeRestarts shows that the installation isolates its services, and survives each kind of restart.
func TestComposeRestarts(t *testing.T) {
	harness.Slow(t, "vm", "apt:python3")
	m, nothingIsLost := installWithCompose(t)
	m.checkIsolation()

	m.OK(composeUp)
	m.OK("docker compose down --timeout 5 && " + composeUp)
	nothingIsLost("down")
	m.OK("systemctl restart docker")
	nothingIsLost("a restart of the engine")
	m.reboot()
	nothingIsLost("a reboot")
	if agents := m.OK(composeAdmin + "agent list -o json | jq '.agents | length'"); agents != "1\n" {
		t.Errorf("the cluster has %q agents, want the first one only", agents)
	}
}

// TestComposeInstallation follows docs/install/compose.md.
func TestComposeInstallation(t *testing.T) {
	harness.Slow(t, "vm", "apt:python3")
	harness.TypesManual(t)
	m, nothingIsLost := installWithCompose(t)

	m.checkRefusedApply()
	nothingIsLost("a refused apply")

	for _, name := range []string{"countersign.io/countersign", "countersign.io/countersign-agent"} {
		m.OK("docker tag " + name + ":local " + name + ":0.12.0")
	}
	m.OK(composeAdmin + "backup save /backups/member/before-upgrade-$(date +%s).backup")
	m.OK("echo COUNTERSIGN_VERSION=0.12.0 >> .env")
	m.OK(composeUp + " --build")
	nothingIsLost("the upgrade")
	m.OK(composeAdmin + "backup rehearse -c /etc/countersign/server.yaml")

	restore := func() {
		t.Helper()
		m.OK("docker compose stop member")
		m.OK("cp /root/saved.key backup.key")
		m.OK("docker compose run --rm -T restore < backup.key")
		m.OK("rm backup.key")
		m.OK("docker compose run --rm join init agent --replace-token --token-file /token/token")
		m.OK(composeUp)
		nothingIsLost("a restore")
	}

	// The backups are moved away, so that nothing but the missing grant keeps the member from creating a CA.
	t.Log("The data volume is lost.")
	m.OK("docker compose down --timeout 5 && docker volume rm countersign_data && mv backups /root/backups")
	m.OK("docker compose up --detach member")
	m.soon("docker compose logs member | grep 'does not create a new CA'")
	m.OK("docker compose down --timeout 5 && rm -r backups && mv /root/backups backups")
	restore()

	t.Log("All volumes are lost, as on a new host. Even with the key at hand, up sets no member up.")
	m.OK("docker compose down --timeout 5 --volumes && cp /root/saved.key backup.key")
	m.OK("docker compose up --detach member")
	m.soon("docker compose logs member | grep server.yaml")
	m.OK("docker compose down --timeout 5")
	restore()
}

// checkRefusedApply replaces all records in access.yaml, which apply refuses, and then puts the file back.
func (m machine) checkRefusedApply() {
	m.T.Helper()
	const entries = "docker compose exec member /countersign entry list"
	m.OK("cp access.yaml /root/access.yaml && echo 'entries: [{spiffe_id: \"spiffe://example.org/wiki\", " +
		"selectors: [\"agent:label:host:docker\", \"docker:label:org.example.service:wiki\"]}]' >access.yaml")
	m.OK("docker compose down --timeout 5")
	if said := m.OK("docker compose up --detach 2>&1"); !strings.Contains(said, "didn't complete successfully") {
		m.T.Errorf("up printed\n%s\nwant a warning that apply has failed", said)
	}
	m.awaitCalls("example.org")
	if said := m.OK("docker compose logs apply"); !strings.Contains(said, "--allow-mass-delete") {
		m.T.Errorf("apply logged\n%s\nwant a refusal that names the flag", said)
	}

	m.OK("docker compose run --rm apply apply -f /access.yaml --owner compose --prune --allow-mass-delete")
	if got := m.OK(entries); !strings.Contains(got, "/wiki") || strings.Contains(got, "/web") {
		m.T.Errorf("the entries are\n%s\nwant only that of the wiki", got)
	}
	m.OK("cp /root/access.yaml access.yaml && docker compose down --timeout 5 && docker compose up --detach")
}

// checkIsolation shows what the services and the agent cannot get.
func (m machine) checkIsolation() {
	m.T.Helper()
	if got := m.OK("docker compose exec web ls -A /run/countersign"); got != "agent.sock\n" {
		m.T.Errorf("the shared volume has %q, want only the socket", got)
	}

	const fetch = " -v countersign_socket:/run/countersign:ro countersign.io/countersign-agent:local fetch x509"
	m.Refuses("docker run --rm --user 10001"+fetch, "no entry matches")
	m.Refuses("docker run --rm --privileged --label org.example.service=web"+fetch, "cannot identify this process")
	m.OK("docker compose logs agent | grep apparmor=unconfined")
}

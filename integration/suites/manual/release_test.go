//go:build integration

package manual

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/crypto/bcrypt"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/testing/manual"
)

const (
	registryHost = "127.0.0.1:5000" // in a network of the test's own
	repository   = "Example/Countersign"
	registry     = registryHost + "/example/countersign"
	actor, token = "releaser", "token-of-the-job"
)

// step is a step of a GitHub workflow.
type step struct {
	Name string            `json:"name"`
	Uses string            `json:"uses"`
	Run  string            `json:"run"`
	Env  map[string]string `json:"env"`
}

func releaseSteps(t *testing.T, job string) []step {
	var workflow struct {
		Jobs map[string]struct {
			Steps []step `json:"steps"`
		} `json:"jobs"`
	}
	if err := yaml.Unmarshal([]byte(harness.TextOf(t, "../.github/workflows/release.yml")), &workflow); err != nil {
		t.Fatal(err)
	}
	return workflow.Jobs[job].Steps
}

// TestRelease runs the release workflow's own steps, for one architecture, one admin program and without the CPU
// profile. It publishes to a real registry on loopback, and installs the packages with PKCS#11 under systemd.
func TestRelease(t *testing.T) {
	harness.Slow(t, "publishing", "helm", "mkdocs", "apt:softhsm2", "apt:gcc", "apt:libc6-dev", "apt:rpm", "apt:unzip")
	harness.NeedRoot(t)
	harness.NeedCondaProgram(t, cluster.Tool("publishing/bin/cosign"))
	harness.TypesManual(t)
	version := strings.TrimSpace(harness.TextOf(t, "../internal/version/VERSION"))
	bin := t.TempDir()
	m := inCheckout(t)
	m.OK("mkdir -p bin")
	m.Launcher = []string{"unshare", "--mount", "sh", "-ec", `mount --bind "$0" bin; exec "$@"`, bin}
	m.Env = append(m.Env, "GITHUB_REF_NAME=v"+version,
		fmt.Sprintf("MAKEFLAGS=ARCHS=%s PKCS11=%[1]s CROSS=windows/amd64 PGO=", runtime.GOARCH))
	for _, s := range releaseSteps(t, "build") {
		if s.Run != "" {
			m.OK("set -e; " + s.Run)
		}
	}
	files := filepath.Join(bin, "release")
	lines := harness.DutyLines(t)
	t.Run("notices", func(t *testing.T) { testNotices(t, files) })
	t.Run("publish", func(t *testing.T) { testPublish(t, files, version, lines) })
	for _, part := range []string{"pkcs11_deb", "pkcs11_rpm", "pkcs11_tarball"} {
		t.Run(part, func(t *testing.T) {
			run, dir := packageRunner(t), t.TempDir()
			run("bash", "-ec", `mkdir "$1/old" "$1/new"; cp "$0"/countersign*.{deb,rpm,tar.gz} "$1/new"`,
				files, dir)
			runOnMachine(t, run, dir, part)
		})
	}
}

// testNotices unpacks each archive that the checksums cover, and compares its notices with its programs' modules.
func testNotices(t *testing.T, files string) {
	m := inCheckout(t)
	m.Dir = files
	for pattern, unpack := range map[string]string{
		`countersign_.*deb`:                "dpkg-deb -x %s %s",
		`countersign-pkcs11-.*tar.gz`:      "tar -xzf %s -C %s",
		`countersign-.*-windows-amd64.zip`: "unzip %s -d %s",
	} {
		archive, dir := strings.TrimSpace(m.OK("grep -o '"+pattern+"' SHA256SUMS")), t.TempDir()
		m.OK(fmt.Sprintf(unpack, archive, dir))
		notices := harness.TextOf(t, strings.TrimSpace(m.OK("find "+dir+" -name NOTICES.txt")))
		modules := strings.Fields(m.OK("go version -m " + dir + ` | awk '$1 == "dep" { print $2 "@" $3 }'`))
		if len(modules) == 0 {
			t.Errorf("%s has no Go program", archive)
		}
		for _, module := range modules {
			if !strings.Contains(notices, "\n"+module+"\nSource: https://") {
				t.Errorf("the notices in %s lack %s", archive, module)
			}
		}
	}
}

// testPublish runs the job in a folder that has only the release's files. A local key stands in for GitHub's identity
// and Sigstore's log, and a script for gh.
func testPublish(t *testing.T, files, version string, lines []manual.Line) {
	m, home := newRunner(t, files)
	m.Env = append(m.Env, "GITHUB_REF_NAME=v"+version)
	expressions := strings.NewReplacer("${{ github.token }}", token, "${{ github.repository }}", repository)
	allowed := regexp.MustCompile(`^(actions/download-artifact|sigstore/cosign-installer|oras-project/setup-oras)@|^$`)
	for _, s := range releaseSteps(t, "publish") {
		if !allowed.MatchString(s.Uses) {
			t.Fatalf("the job that can sign uses %s, want no action that could bring the repository's code", s.Uses)
		}
		shell := *m
		shell.Env = append(strings.Fields(harness.TextOf(t, home+"/env")), m.Env...)
		for name, value := range s.Env {
			shell.Env = append(shell.Env, name+"="+expressions.Replace(value))
		}
		shell.OK("set -e; " + s.Run)
	}
	m.OK("grep -F 'oci://" + registry + "/charts/countersign --version " + version + " ' ~/notes")

	// The manual's commands verify and install what was published.
	reader := strings.NewReplacer("ghcr.io/OWNER/REPOSITORY", registry, "VERSION", version,
		"helm install", "helm template")
	signer := regexp.MustCompile(`--certificate-oidc-issuer \S+ --certificate-identity \S+`)
	m.OK("cd && cosign generate-key-pair --output-key-prefix other")
	var manifests string
	for _, l := range lines {
		line := reader.Replace(l.Text)
		manifests += m.OK(signer.ReplaceAllLiteralString(line, "--key ~/cosign.pub --insecure-ignore-tlog"))
		harness.NoteRun(t, l.Text)
		if signer.MatchString(line) {
			_, _, err := m.Run(signer.ReplaceAllLiteralString(line, "--key ~/other.pub --insecure-ignore-tlog"))
			if err == nil {
				t.Errorf("%s: it passes with another key, want a failure", l.Where())
			}
		}
	}
	for _, image := range []string{"countersign", "countersign-agent"} {
		ref := registry + "/" + image + ":" + version
		if !strings.Contains(manifests, ref) {
			t.Errorf("the pushed chart does not ask for %s", ref)
		}
		m.OK("cosign verify --key ~/cosign.pub --insecure-ignore-tlog " + ref)
		m.OK("tar -xOf " + image + ".tar index.json | grep -F " + m.OK("oras resolve "+ref))
		m.OK("oras cp --to-oci-layout " + ref + " ~/" + image)
	}
	m.OK("sha256sum --check SHA256SUMS")
	m.OK("tar -tzf $(grep -o 'manual-.*' SHA256SUMS) manual-" + version + "/docs/RUNBOOKS.html")
	if got := m.OK("helm show values countersign-*.tgz"); !strings.Contains(got, "  registry: countersign.io\n") {
		t.Errorf("the chart among the release's files has these values, want the source's registry:\n%s", got)
	}
}

// newRunner returns a shell in a network that has only a registry, which needs TLS and a login.
func newRunner(t *testing.T, dir string) (m *harness.Terminal, home string) {
	home = t.TempDir()
	hash, err := bcrypt.GenerateFromPassword([]byte(token), bcrypt.MinCost)
	if err != nil {
		t.Fatal(err)
	}
	for name, text := range map[string]string{
		"env": "", "htpasswd": actor + ":" + string(hash), "bin/gh": "#!/bin/sh\ncat >~/notes\n",
		"registry.yaml": fmt.Sprintf("{version: 0.1, storage: {filesystem: {rootdirectory: data}}, "+
			"auth: {htpasswd: {realm: test, path: htpasswd}}, "+
			"http: {addr: %q, tls: {certificate: tls.pem, key: tls.key}}}", registryHost),
	} {
		if err := os.MkdirAll(filepath.Dir(filepath.Join(home, name)), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join(home, name), []byte(text), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	network := fmt.Sprint("countersign-release-", os.Getpid())
	m = inCheckout(t)
	m.OK("ip netns add " + network + " && ip -n " + network + " link set lo up")
	t.Cleanup(func() { _ = exec.Command("ip", "netns", "delete", network).Run() })
	m.Dir, m.Launcher = dir, []string{"nsenter", "--net=/run/netns/" + network}
	m.Env = []string{
		"PATH=" + strings.Join([]string{
			home + "/bin", cluster.Tool("publishing/bin"), cluster.Tool("publishing/usr/bin"), cluster.Tool("helm/bin"),
			os.Getenv("PATH"),
		}, ":"),
		"HOME=" + home, "SSL_CERT_FILE=" + home + "/tls.pem", "REGISTRY_HOST=" + registryHost,
		"GITHUB_REPOSITORY=" + repository, "GITHUB_ACTOR=" + actor, "GITHUB_ENV=" + home + "/env",
		"RUNNER_TEMP=" + t.TempDir(), "COSIGN_PASSWORD=", "COSIGN_KEY=" + home + "/cosign.key",
		"COSIGN_TLOG_UPLOAD=false", "COSIGN_USE_SIGNING_CONFIG=false",
	}
	m.OK("cd && cosign generate-key-pair && openssl req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.pem " +
		"-subj /CN=registry -addext subjectAltName=IP:127.0.0.1")
	server := exec.CommandContext(t.Context(), m.Launcher[0], m.Launcher[1],
		cluster.Tool("publishing/usr/bin/docker-registry"), "serve", "registry.yaml")
	server.Dir, server.Env = home, []string{} // it reads settings from variables that begin with REGISTRY_
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = server.Wait() })
	m.OK("curl -sS --retry 30 --retry-delay 1 --retry-connrefused --cacert ~/tls.pem https://" + registryHost + "/v2/")
	return m, home
}

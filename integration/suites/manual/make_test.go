//go:build integration

package manual

import (
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// inCheckout returns a shell at the root of the project.
func inCheckout(t *testing.T) *harness.Terminal {
	here := func(f func() error) error { return f() }
	return &harness.Terminal{T: t, Ctx: t.Context(), Dir: "..", Env: os.Environ(), Enter: here}
}

// TestManualBuilds runs the manual's make commands. They see an empty folder in place of bin, so that the checkout's
// own stays as it is.
func TestManualBuilds(t *testing.T) {
	harness.Slow(t)
	harness.NeedRoot(t)
	harness.TypesManual(t)
	m := inCheckout(t)
	m.OK("mkdir -p bin")
	m.Launcher = []string{"unshare", "--mount", "sh", "-ec", `mount --bind "$0" bin; exec "$@"`, t.TempDir()}
	m.Env = append(m.Env, "DOCKER_CONFIG="+t.TempDir()) // the registry gets nobody's login
	registry, pushed := startRegistry(t)
	done := map[string]bool{}
	for _, l := range harness.DutyLines(t) {
		if !done[l.Text] {
			done[l.Text] = true
			m.OK(strings.Replace(l.Text, "registry.example", registry, 1))
		}
	}
	m.OK("make build && bin/countersign version && bin/countersign-agent version")
	m.OK("grep " + registry + "/team bin/image/values.yaml")
	m.OK("cd bin/package && sha256sum -c SHA256SUMS && ls *{amd64,arm64}*.{deb,tar.gz} *{x86_64,aarch64}.rpm")
	for _, image := range []string{"countersign", "countersign-agent"} {
		if _, ok := pushed.Load("/v2/team/" + image); !ok {
			t.Errorf("the registry has no manifest of %s", image)
		}
	}
}

// startRegistry starts a registry that claims to have every layer, and notes the repositories that get a manifest.
// TestPush in deploy/image checks what is pushed.
func startRegistry(t *testing.T) (address string, pushed *sync.Map) {
	pushed = &sync.Map{}
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		repository, _, manifest := strings.Cut(r.URL.Path, "/manifests/")
		switch {
		case manifest && r.Method == http.MethodPut:
			pushed.Store(repository, true)
			w.WriteHeader(http.StatusCreated)
		case manifest:
			w.WriteHeader(http.StatusNotFound)
		case strings.Contains(r.URL.Path, "/referrers/"):
			w.Header().Set("Content-Type", "application/vnd.oci.image.index.v1+json")
			_, _ = io.WriteString(w, `{"schemaVersion": 2, "manifests": []}`)
		}
	}))
	t.Cleanup(s.Close)
	return s.Listener.Addr().String(), pushed
}

// TestManualSuites takes the lines that start a test suite or a benchmark, which cannot run inside a test. Make prints
// their commands, and the real programs parse those.
func TestManualSuites(t *testing.T) {
	harness.Slow(t)
	harness.TypesManual(t)
	m := inCheckout(t)
	for _, l := range harness.DutyLines(t) {
		command := strings.TrimSpace(m.OK("MAKEFLAGS='-n --no-print-directory' " + l.Text))
		if strings.Contains(command, "go test ") {
			m.OK(`GOFLAGS="$GOFLAGS -n" ` + command + " 2>&1 | tail -n 5")
			continue
		}
		// Go's flag package stops at the first wrong flag, and names it before the usage.
		if _, faults, _ := m.Run(command + " -h"); !strings.HasPrefix(faults, "Usage of ") {
			t.Errorf("%s: %s: %s", l.Where(), command, faults)
		}
	}
}

// TestImage runs the tests of "make image", which is a separate module.
func TestImage(t *testing.T) {
	harness.Slow(t) // the kube suite builds and runs the images in CI
	inCheckout(t).OK("CGO_ENABLED=0 go test -C deploy/image -vet=off -count 1 .")
}

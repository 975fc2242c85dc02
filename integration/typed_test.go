//go:build integration

package integration

import (
	"bytes"
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// terminal runs documented commands as a reader would: in a checkout, with kubectl for one cluster.
type terminal struct {
	t   *testing.T
	ctx context.Context
	dir string
	env []string
	// enter calls f in the network of the cluster.
	enter func(f func() error) error
	// launcher is a command that starts each shell, if there is one.
	launcher []string
}

// newTerminal has the values that make image leaves for the chart, as given.
func newTerminal(t *testing.T, ctx context.Context, kubeconfig, values string) *terminal {
	t.Helper()
	dir := t.TempDir()
	root, err := filepath.Abs("..")
	if err != nil {
		t.Fatal(err)
	}
	for _, err := range []error{
		os.Symlink(filepath.Join(root, "deploy"), filepath.Join(dir, "deploy")),
		os.MkdirAll(filepath.Join(dir, "bin", "image"), 0o755),
		os.WriteFile(filepath.Join(dir, "bin", "image", "values.yaml"), []byte(values), 0o644),
	} {
		if err != nil {
			t.Fatal(err)
		}
	}
	path := strings.Join([]string{
		bin, filepath.Join(root, "integration/kube/bin"), filepath.Join(root, "integration/helm/bin"),
		os.Getenv("PATH"),
	}, ":")
	return &terminal{
		t, ctx, dir, append(os.Environ(), "HOME="+dir, "PATH="+path, "KUBECONFIG="+kubeconfig),
		func(f func() error) error { return f() }, nil,
	}
}

// run runs one shell line and returns its output.
func (m *terminal) run(line string) (stdout, stderr string, err error) {
	argv := slices.Concat(m.launcher, []string{"bash", "-o", "pipefail", "-c", line})
	cmd := exec.CommandContext(m.ctx, argv[0], argv[1:]...)
	cmd.Dir, cmd.Env = m.dir, m.env
	var out, faults bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &faults
	if err = m.enter(cmd.Run); err == nil {
		noteRun(m.t, line)
	}
	m.t.Logf("$ %s\n%s%s", line, faults.String(), out.String())
	return out.String(), faults.String(), err
}

// ok is run for a line that must succeed and warn of nothing.
func (m *terminal) ok(line string) string {
	m.t.Helper()
	out, faults, err := m.run(line)
	if err != nil || strings.Contains("\n"+faults, "\nWarning:") { // kubectl's own log has the word too
		m.t.Fatalf("%s: %v: %s", line, err, faults)
	}
	return out
}

// manualPage returns a page of docs/, followed by its further pages: those of KUBERNETES.md are in docs/kubernetes.
func manualPage(t *testing.T, page string) string {
	t.Helper()
	further, _ := filepath.Glob(filepath.Join("../docs", strings.ToLower(strings.TrimSuffix(page, ".md")), "*.md"))
	var text strings.Builder
	for _, path := range append([]string{filepath.Join("../docs", page)}, further...) {
		raw, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		text.Write(raw)
	}
	return text.String()
}

// documented returns the only code line with this prefix in a page of docs/, so that a test runs exactly the documented
// command.
func documented(t *testing.T, page, begins string) string {
	t.Helper()
	var found []string
	for _, l := range strings.Split(manualPage(t, page), "\n") {
		if code, ok := strings.CutPrefix(l, "    "); ok && strings.HasPrefix(code, begins) {
			found = append(found, code)
		}
	}
	if len(found) != 1 {
		t.Fatalf("docs/%s has %d lines of code that begin with %q", page, len(found), begins)
	}
	return found[0]
}

package harness

import (
	"bytes"
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/node"
)

// Terminal returns a shell with the administrator's kubeconfig.
func (k *KubeAPI) Terminal() *Terminal {
	return newTerminal(k.T, k.Ctx, filepath.Join(k.Dir, "pki", "admin.kubeconfig"),
		"image: {registry: registry.example/team, tag: v1}\n")
}

// Refuses waits until the API server refuses a line, as policies are in force a moment after they were made. The line
// must change nothing.
func (m *Terminal) Refuses(line, because string) {
	m.T.Helper()
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(200 * time.Millisecond) {
		_, faults, err := m.Run(line)
		if err != nil && strings.Contains(faults, because) {
			return
		}
		if time.Now().After(deadline) {
			m.T.Fatalf("%s: %v: %s; want a refusal with %q", line, err, faults, because)
		}
	}
}

// Terminal returns a shell with the administrator's kubeconfig for the node's cluster.
func (p *Play) Terminal() *Terminal {
	m := newTerminal(p.T, p.Ctx, p.N.Kubeconfig(), "image: {registry: node.test, tag: it}\n")
	m.Enter = p.N.Enter
	return m
}

// Terminal runs documented commands as a reader would: in a checkout, with kubectl for one cluster.
type Terminal struct {
	T   *testing.T
	Ctx context.Context
	Dir string
	Env []string
	// Enter calls f in the network of the cluster.
	Enter func(f func() error) error
	// Launcher is a command that starts each shell, if there is one.
	Launcher []string
}

// newTerminal has the values that make image leaves for the chart, as given, and the admin's file seal.key.
func newTerminal(t *testing.T, ctx context.Context, kubeconfig, values string) *Terminal {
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
		os.WriteFile(filepath.Join(dir, "seal.key"), []byte(node.SealKey), 0o600),
	} {
		if err != nil {
			t.Fatal(err)
		}
	}
	path := strings.Join([]string{
		Bin, cluster.Tool("kubernetes/bin"), cluster.Tool("helm/bin"),
		os.Getenv("PATH"),
	}, ":")
	return &Terminal{
		t, ctx, dir, append(os.Environ(), "HOME="+dir, "PATH="+path, "KUBECONFIG="+kubeconfig),
		func(f func() error) error { return f() }, nil,
	}
}

// Run runs one shell line and returns its output.
func (m *Terminal) Run(line string) (stdout, stderr string, err error) {
	argv := slices.Concat(m.Launcher, []string{"bash", "-o", "pipefail", "-c", line})
	cmd := exec.CommandContext(m.Ctx, argv[0], argv[1:]...)
	cmd.Dir, cmd.Env = m.Dir, m.Env
	var out, faults bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &faults
	if err = m.Enter(cmd.Run); err == nil {
		NoteRun(m.T, line)
	}
	m.T.Logf("$ %s\n%s%s", line, faults.String(), out.String())
	return out.String(), faults.String(), err
}

// OK is run for a line that must succeed and warn of nothing.
func (m *Terminal) OK(line string) string {
	m.T.Helper()
	out, faults, err := m.Run(line)
	if err != nil || strings.Contains("\n"+faults, "\nWarning:") { // kubectl's own log has the word too
		m.T.Fatalf("%s: %v: %s", line, err, faults)
	}
	return out
}

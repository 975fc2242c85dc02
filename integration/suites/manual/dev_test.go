//go:build integration

package manual

import (
	"bufio"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestMakeDev runs the README's first command in an empty home directory, and uses what it has started.
func TestMakeDev(t *testing.T) {
	harness.TypesManual(t)
	m := inCheckout(t)
	for _, name := range []string{"GOCACHE", "GOMODCACHE", "GOENV"} {
		m.Env = append(m.Env, name+"="+strings.TrimSpace(m.OK("go env "+name)))
	}
	m.Env = append(m.Env, "HOME="+t.TempDir())
	m.OK("go telemetry off") // its background process would write to the directory while the test removes it

	dev := exec.CommandContext(t.Context(), "make", "dev")
	dev.Dir, dev.Env, dev.Stderr = m.Dir, m.Env, os.Stderr
	dev.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	dev.Cancel = func() error { return syscall.Kill(-dev.Process.Pid, syscall.SIGTERM) }
	out, err := dev.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := dev.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = dev.Wait() })

	var printed, commands string
	for lines := bufio.NewScanner(out); !strings.Contains(printed, "Ctrl-C"); {
		if !lines.Scan() {
			t.Fatalf("make dev has ended, want it to keep running. It printed:\n%s", printed)
		}
		printed += lines.Text() + "\n"
		if strings.Contains(printed, "Countersign is running") && strings.HasPrefix(lines.Text(), "  ") {
			commands += lines.Text() + "\n"
		}
	}
	for _, line := range harness.DutyLines(t) {
		if command, _, _ := strings.Cut(line.Text, " #"); strings.TrimSpace(command) == "make dev" {
			harness.NoteRun(t, line.Text)
		}
	}
	if got := m.OK("set -e\n" + commands); !strings.Contains(got, "spiffe://dev.test/user/") {
		t.Errorf("the printed commands gave %q, want the user's identity", got)
	}
	if got := m.OK("bin/dev/countersign version"); !strings.Contains(got, "-nocontroller") {
		t.Errorf("version = %q, want it to say that the program is incomplete", got)
	}
}

package program

import (
	"log/slog"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

func TestStopLeftovers(t *testing.T) {
	const variable = "TEST_LEFTOVERS_SCRIPT"
	if script := os.Getenv(variable); script != "" { // Run takes over the signals and the children of its process
		p := &Program{path: shell, argv: []string{shell, "-c", script}}
		t.Log(p.Run(Options{
			Env: os.Environ(), Signals: CatchSignals(), Log: slog.New(slog.DiscardHandler), StopLeftovers: true,
		}))
		return
	}

	for _, c := range []struct {
		name, script string // the script prints the ID of a process that it leaves
		stays        bool
	}{
		{"a background job", `sleep 600 >&- 2>&- & echo $!`, false},
		{"the child of a cancelled script", `sleep 600 >&- 2>&- & echo $!; kill $PPID; wait`, false},
		{"a daemon", `setsid sh -c 'sleep 600 >&- 2>&- & echo $!'`, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestStopLeftovers$")
			cmd.Env = append(os.Environ(), variable+"="+c.script)
			out, err := cmd.Output()
			line, _, _ := strings.Cut(string(out), "\n")
			pid, _ := strconv.Atoi(line)
			if err != nil || pid <= 0 {
				t.Fatalf("the script printed %q (%v), want a process ID", out, err)
			}

			left, _, stayed := readProcess(pid)
			if stayed {
				left.signal(unix.SIGKILL)
			}
			if stayed != c.stays {
				t.Errorf("the process is still running: %v, want %v", stayed, c.stays)
			}
		})
	}
}

package program

import (
	"log/slog"
	"os"
	"os/exec"
	"os/signal"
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

func TestInterrupted(t *testing.T) {
	const variable = "TEST_INTERRUPTED_SIGNAL"
	if name := os.Getenv(variable); name != "" { // Run takes over the signals of its process
		script := "trap 'exit 1' " + name + "; kill -" + name + " $PPID; while :; do sleep 0.1; done"
		p := &Program{path: shell, argv: []string{shell, "-c", script}}
		signals := make(chan os.Signal, 16)
		signal.Notify(signals, unix.SignalNum("SIG"+name)) // the shell cannot trap a signal that it inherits as ignored
		t.Log(p.Run(Options{
			Env: os.Environ(), Signals: signals, Log: slog.New(slog.DiscardHandler),
			Interrupted: func() { os.Stdout.WriteString("interrupted\n") },
		}))
		return
	}

	for name, want := range map[string]bool{"TERM": true, "INT": true, "QUIT": true, "HUP": false} {
		cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestInterrupted$")
		cmd.Env = append(os.Environ(), variable+"="+name)
		out, err := cmd.Output()
		if got := strings.Contains(string(out), "interrupted\n"); err != nil || got != want {
			t.Errorf("SIG%s: interrupted = %v (%v), want %v", name, got, err, want)
		}
	}
}

package program

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// TestAsStoppingExec runs TEST_SCRIPT as exec does, and stops it when its standard input ends.
func TestAsStoppingExec(t *testing.T) {
	script := os.Getenv("TEST_SCRIPT")
	if script == "" {
		return
	}
	stop, orders := make(chan stopSchedule), make(chan os.Signal)
	go func() {
		must(io.ReadAll(os.Stdin))
		switch os.Getenv("TEST_STOP") {
		case "order":
			orders <- unix.SIGUSR1
		case "terminate soon":
			stop <- stopSchedule{terminate: 50 * time.Millisecond, kill: time.Hour}
		case "kill soon":
			stop <- stopSchedule{kill: 50 * time.Millisecond}
		default:
			stop <- stopSchedule{terminate: time.Hour, kill: time.Hour}
		}
	}()
	argv := []string{shell, "-c", script}
	t.Log(runProgram(shell, argv, os.Environ(), make(chan os.Signal, 1), orders, stop, nil, quiet))
	syscall.Exit(0)
}

func TestStopReachesOnlyDescendants(t *testing.T) {
	// A process that nobody stops ends with the pipe at descriptor 3.
	const server = `eval "$1"; printf 'a) S 1 (' >/proc/$$/comm; echo $$; read line <&3`
	// The master asks its worker to finish, after a pause in which a wrong SIGTERM would end the worker.
	const master = `trap 'sleep 0.3; kill -USR2 $!; wait; exit' TERM
		sh server 'trap "echo finished; exit" USR2; cat <&3 & echo $$; wait' & wait`
	for name, c := range map[string]struct {
		script, stop, lastWords string
		survives                bool
	}{
		"a script's server":     {script: `sh server; true`},
		"a script that waits":   {script: `trap : TERM; sh server; true`, stop: "terminate soon"},
		"an inner one waits":    {script: `sh -c 'trap : TERM; sh server; true'; true`, stop: "terminate soon"},
		"a daemon":              {script: `(setsid sh server &); read line <&3`},
		"SIGTERM is ignored":    {script: `sh server "trap '' TERM"; true`, stop: "kill soon"},
		"the script ignores it": {script: `trap '' TERM; sh server; true`, stop: "kill soon"},
		"a late orphan":         {script: `trap 'trap - TERM; cat <&3 & exit' TERM; sh server & wait`},
		"a server cleans up": {
			script:    `sh server 'trap "sleep 0.3 && echo clean; exit" TERM; (echo $$; exec cat <&3) & wait'; true`,
			lastWords: "clean",
		},
		"a worker finishes":          {script: master, lastWords: "finished"},
		"a script's worker finishes": {script: "(" + master + "); true", lastWords: "finished"},
		"an order ends the script":   {script: `sh server; true`, stop: "order"},
		"an order is handled":        {script: `trap 'exit 1' USR1; sh server & wait`, stop: "order", survives: true},
		"the program exits":          {script: `sh server &`, stop: "never", survives: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			check := func(err error) {
				t.Helper()
				if err != nil {
					t.Fatal(err)
				}
			}
			idle, release, err := os.Pipe()
			check(err)
			defer idle.Close()
			defer release.Close()
			output, printed, err := os.Pipe()
			check(err)
			defer output.Close()
			// The bystander is in the program's process group, and is even a child of exec.
			cmd := exec.Command(shell, "-c", `cat <&3 >/dev/null & echo $!; exec "$0" -test.run=^TestAsStoppingExec$`,
				must(os.Executable()))
			cmd.Dir, cmd.Stdout, cmd.ExtraFiles = t.TempDir(), printed, []*os.File{idle}
			cmd.Env = append(os.Environ(), "TEST_SCRIPT="+c.script, "TEST_STOP="+c.stop, "NOTIFY_SOCKET=")
			cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
			check(os.WriteFile(filepath.Join(cmd.Dir, "server"), []byte(server), 0o600))
			stop := must(cmd.StdinPipe())
			check(cmd.Start())
			check(printed.Close())
			defer time.AfterFunc(time.Minute, func() { _ = cmd.Process.Signal(unix.SIGKILL) }).Stop()
			var bystander, descendant int
			lines := bufio.NewReader(output)
			_, err = fmt.Fscan(lines, &bystander, &descendant)
			check(err)
			if c.stop != "never" {
				check(stop.Close())
			}
			check(cmd.Wait())
			if got := isRunning(descendant); got != c.survives {
				t.Errorf("the descendant is running: %v, want %v", got, c.survives)
			}
			if !isRunning(bystander) {
				t.Error("a process that the program did not start has ended, want it running")
			}
			check(release.Close())
			if got := strings.TrimSpace(string(must(io.ReadAll(lines)))); got != c.lastWords {
				t.Errorf("the descendant printed %q, want %q", got, c.lastWords)
			}
		})
	}
}

func isRunning(pid int) bool {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	return err == nil && !strings.Contains(string(status), "State:\tZ")
}

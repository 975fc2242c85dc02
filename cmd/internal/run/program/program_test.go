package program

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/cmd/internal/exit"
)

var quiet = slog.New(slog.DiscardHandler)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// TestAsExec is the part of exec that runs the program, for the other tests to start as a process.
func TestAsExec(t *testing.T) {
	argv := strings.Fields(os.Getenv("TEST_PROGRAM"))
	if len(argv) == 0 {
		return
	}
	_, stop := signal.NotifyContext(context.Background(), unix.SIGINT, unix.SIGTERM) // as main does
	defer stop()
	signals := make(chan os.Signal, lastSignal)
	catchSignals(signals, false)
	path, err := lookPath(argv[0])
	if err != nil {
		err = startError(err)
	} else {
		err = runProgram(path, argv, os.Environ(), signals, nil, nil, nil, quiet)
	}
	if failed, ok := errors.AsType[*exit.Error](err); ok {
		os.Exit(failed.Code)
	}
	syscall.Exit(0)
}

// reporter names each signal that it gets. It has no #!, which execvp allows.
const reporter = `for s in INT HUP TERM USR1 XCPU IO VTALRM SYS 40; do trap "echo got $s" $s; done
trap 'exit 7' USR2
(trap '' INT; read line <&3) &
echo "up $PPID $$"
while kill -0 $! 2>&-; do wait $!; done
`

// session is a shell line on a terminal, in which $EXEC runs the reporter.
type session struct {
	t             *testing.T
	terminal      *os.File
	out           *bufio.Reader
	exec, program int
}

func newSession(t *testing.T, line string) *session {
	// Under nohup the shell would inherit an ignored SIGHUP, which it cannot trap. One that we catch is not inherited.
	if signal.Ignored(unix.SIGHUP) {
		signal.Notify(make(chan os.Signal, 1), unix.SIGHUP)
	}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	fd, err := unix.Open("/dev/ptmx", unix.O_RDWR|unix.O_NOCTTY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	must(err)
	s := &session{t: t, terminal: os.NewFile(uintptr(fd), "terminal")}
	s.out = bufio.NewReader(s.terminal)
	must(s.terminal.SetDeadline(time.Now().Add(time.Minute)))
	must(unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0))
	n, err := unix.IoctlGetUint32(fd, unix.TIOCGPTN)
	must(err)
	tty, err := os.OpenFile(fmt.Sprint("/dev/pts/", n), os.O_RDWR|unix.O_NOCTTY, 0)
	must(err)
	defer tty.Close()
	idle, release, err := os.Pipe() // the reporter ends with it
	must(err)
	defer idle.Close()
	dir := t.TempDir()
	must(os.WriteFile(filepath.Join(dir, "reporter"), []byte(reporter), 0o700))
	self, err := os.Executable()
	must(err)
	cmd := exec.Command("bash", "-c", "stty -echo noflsh; "+line)
	cmd.Env = append(os.Environ(), "EXEC="+self+" -test.run=^TestAsExec$", "TEST_PROGRAM=reporter",
		"PATH=.:"+os.Getenv("PATH"))
	cmd.Dir, cmd.Stdin, cmd.Stdout, cmd.Stderr, cmd.ExtraFiles = dir, tty, tty, tty, []*os.File{idle}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true}
	must(cmd.Start())
	t.Cleanup(func() { release.Close(); s.terminal.Close(); cmd.Process.Kill(); cmd.Wait() })
	_, err = fmt.Sscan(s.says("up"), &s.exec, &s.program)
	must(err)
	s.kill(s.exec, unix.SIGUSR1) // it is passed on only once exec has left the group
	s.says("got USR1")
	return s
}

// says skips the shell's remarks, and returns the rest of the line with this prefix.
func (s *session) says(prefix string) string {
	s.t.Helper()
	for {
		line, err := s.out.ReadString('\n')
		if rest, ok := strings.CutPrefix(line, prefix); ok {
			return strings.TrimSpace(rest)
		}
		if err != nil || strings.HasPrefix(line, "got ") || strings.HasPrefix(line, "status ") {
			s.t.Fatalf("the terminal shows %q (%v), want %q", line, err, prefix)
		}
	}
}

func (s *session) kill(pid int, sig syscall.Signal) {
	s.t.Helper()
	if err := unix.Kill(pid, sig); err != nil {
		s.t.Fatal(err)
	}
}

// gotOnly checks that the program got this signal once. A second one would come before the next that exec passes on.
func (s *session) gotOnly(name string) {
	s.t.Helper()
	s.says("got " + name)
	s.kill(s.exec, 40)
	s.says("got 40")
}

func TestProgramGetsEachSignalOnce(t *testing.T) {
	for name, line := range map[string]string{
		"a job":              `set -m; $EXEC; echo status $?`,
		"in a script":        `trap : INT TERM; $EXEC; echo status $?`,
		"in a pipeline":      `set -m; true | $EXEC; echo status $?`,
		"a session's leader": `exec $EXEC`,
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t, line)
			for _, name := range []string{"INT", "HUP", "TERM", "XCPU", "IO", "VTALRM", "SYS"} {
				s.kill(s.exec, unix.SignalNum("SIG"+name))
				s.gotOnly(name)
			}
			fmt.Fprint(s.terminal, "\x03")
			s.gotOnly("INT")
			if group, _ := unix.Getpgid(s.exec); group == must(unix.Getpgid(s.program)) {
				t.Error("a signal to the group would reach the program twice")
			}
			if s.kill(s.exec, unix.SIGUSR2); strings.Contains(line, "status") {
				s.says("status 7")
			}
		})
	}
}

func TestProgramStopsAsAJob(t *testing.T) {
	const stopped = "status 148" // SIGTSTP
	s := newSession(t, `set -m; $EXEC; echo status $?
		again() { read; fg >/dev/null; echo status $?; }; again; again; again`)
	for _, stop := range []func(){
		func() { fmt.Fprint(s.terminal, "\x1a") },
		func() { s.kill(s.exec, unix.SIGTSTP) },
		func() { s.kill(s.program, unix.SIGSTOP) },
	} {
		stop()
		s.says(stopped)
		stat := must(os.ReadFile("/proc/" + strconv.Itoa(s.program) + "/stat"))
		if !strings.Contains(string(stat), ") T ") {
			t.Fatalf("the program is not stopped: %s", stat)
		}
		fmt.Fprintln(s.terminal)
		s.kill(s.exec, unix.SIGUSR1)
		s.gotOnly("USR1")
	}
	s.kill(s.exec, unix.SIGUSR2)
	s.says("status 7")
}

// The terminal's signal reaches the whole group, at the moment when exec is leaving it.
func TestProgramReadsInTheBackground(t *testing.T) {
	const jobs = 16
	s := newSession(t, `set -m; $EXEC; job() {
			TEST_PROGRAM='head -1' $EXEC &
			wait $!; $1; $1; $1; $1; fg >/dev/null; echo status $?
		}
		again() { bg >/dev/null; wait $!; }
		`+strings.Repeat("job again; job :; ", jobs/2))
	s.kill(s.exec, unix.SIGUSR2)
	for range jobs {
		fmt.Fprintln(s.terminal, "a line")
		s.says("status 0")
	}
}

func TestDropStops(t *testing.T) {
	signals := make(chan os.Signal, lastSignal)
	for _, sig := range []os.Signal{unix.SIGTTIN, unix.SIGTERM, unix.SIGTSTP, unix.SIGCONT} {
		signals <- sig
	}
	if dropStops(signals); len(signals) != 2 || <-signals != unix.SIGTERM || <-signals != unix.SIGCONT {
		t.Error("want only SIGTERM and SIGCONT left, in that order")
	}
}

// Without a shell that could continue it, the kernel would not stop the program.
func TestProgramIsNotLeftStopped(t *testing.T) {
	for _, line := range []string{`exec $EXEC`, `$EXEC; true`} {
		s := newSession(t, line)
		fmt.Fprint(s.terminal, "\x1a\x03")
		s.says("got INT")
	}
}

func TestProgramStartsAsUnderEnv(t *testing.T) {
	dir := t.TempDir()
	for name, mode := range map[string]os.FileMode{"script": 0o700, "data": 0o600} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte("kill -$1 $$; exit 3"), mode); err != nil {
			t.Fatal(err)
		}
	}
	for _, c := range []struct{ before, program string }{
		{"", "script TERM"}, {"", "script HUP"}, {"trap '' HUP;", "script HUP"}, {"trap '' INT;", "script INT"},
		{"", "data"}, {"", "./data"}, {"", "absent"}, {"unset PATH;", "true"},
	} {
		status := func(launcher string) string {
			cmd := exec.Command("sh", "-c", c.before+launcher+"; echo $?")
			cmd.Dir, cmd.Env = dir, []string{"PATH=/usr/bin:/bin:.", "TEST_PROGRAM=" + c.program}
			return string(must(cmd.Output()))
		}
		got, want := status(must(os.Executable())+" -test.run=^TestAsExec$"), status("/usr/bin/env $TEST_PROGRAM")
		if got != want {
			t.Errorf("%s %s ends with %q, and under env with %q", c.before, c.program, got, want)
		}
	}
}

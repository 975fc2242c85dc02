package clitest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"
	"go.yaml.in/yaml/v3"
)

// timeout limits each program run and each wait.
const timeout = time.Minute

// exported lists the script's variables that programs see.
var exported = []string{
	"HOME", "COUNTERSIGN_ADMIN_SOCKET", "COUNTERSIGN_MEMBER", "SPIFFE_ENDPOINT_SOCKET", "COUNTERSIGN_OUTPUT",
	"NOMAD_SECRETS_DIR", "COUNTERSIGN_CONTEXT", "XDG_CONFIG_HOME", "GOOGLE_EXTERNAL_ACCOUNT_AUDIENCE",
}

// shell runs the programs of one script.
type shell struct {
	t        *testing.T
	ts       *testscript.TestScript
	programs map[string]Program
	jobs     []job // newest last
}

// job is a background process. Its output goes to files, which can be read while it runs.
type job struct {
	cmd            *exec.Cmd
	stdout, stderr string
}

type result struct {
	code           int
	stdout, stderr string
}

// Process returns a Program that starts an executable from $PATH.
func Process(name string) Program {
	return func(ctx context.Context, args []string, stdin io.Reader, stdout, stderr io.Writer) int {
		cmd := exec.CommandContext(ctx, name, args...)
		cmd.Stdin, cmd.Stdout, cmd.Stderr = stdin, stdout, stderr
		if err := cmd.Run(); cmd.ProcessState == nil {
			fmt.Fprintln(stderr, err)
		}
		return cmd.ProcessState.ExitCode()
	}
}

func (s *shell) exportVariables() {
	for _, name := range exported {
		s.t.Setenv(name, s.ts.Getenv(name))
	}
}

func (s *shell) run(argv []string) result {
	program := s.programs[argv[0]]
	if program == nil {
		s.ts.Fatalf("unknown program %q", argv[0])
	}
	stdin := ""
	if n := len(argv) - 2; n > 0 && argv[n] == "<" {
		argv, stdin = argv[:n], s.ts.ReadFile(argv[n+1])
	}
	s.exportVariables()
	ctx, cancel := context.WithTimeout(s.t.Context(), timeout)
	defer cancel()
	var stdout, stderr strings.Builder
	code := program(ctx, argv[1:], strings.NewReader(stdin), &stdout, &stderr)
	if ctx.Err() != nil {
		s.ts.Fatalf("still running after %v: %s", timeout, &stderr)
	}
	return result{code, stdout.String(), stderr.String()}
}

// badVerdict is the last line of a check that has found a problem or a denial, which needs no error besides.
var badVerdict = regexp.MustCompile(`(\nNeeds attention|\Adenied): .+\n\z`)

// verify checks the exit code, and the rules that hold for all output.
func (s *shell) verify(r result, code int) {
	switch {
	case holdsKey(r.stdout) || holdsKey(r.stderr):
		s.ts.Fatalf("a private key is printed")
	case r.code != code:
		s.ts.Fatalf("exit code %d, want %d: %s%s", r.code, code, r.stdout, r.stderr)
	case code != 0 && !strings.Contains(r.stderr, "\n") && !badVerdict.MatchString(r.stdout):
		s.ts.Fatalf("the program fails without a message")
	}
}

// finish verifies a result and hands its output to the script's next lines.
func (s *shell) finish(r result, code int) {
	s.verify(r, code)
	fmt.Fprint(s.ts.Stdout(), r.stdout)
	fmt.Fprint(s.ts.Stderr(), r.stderr)
}

func (s *shell) runOrStart(argv []string) {
	if last := len(argv) - 1; argv[last] == "&" {
		s.start(argv[:last])
		return
	}
	s.finish(s.run(argv), 0)
}

func (s *shell) exit(args []string) {
	code, err := strconv.Atoi(args[0])
	s.ts.Check(err)
	s.finish(s.run(args[1:]), code)
}

// rehearse runs a program with --dry-run and then without. Both runs must have the exit code and the same stderr.
func (s *shell) rehearse(args []string) {
	code, err := strconv.Atoi(args[0])
	s.ts.Check(err)
	dry := s.run(slices.Concat(args[1:], []string{"--dry-run"}))
	s.verify(dry, code)
	done := s.run(args[1:])
	id := regexp.MustCompile(`\s\(request ID .*\)`)
	confirmation := regexp.MustCompile(`(?m)^[A-Z].*\n\z`) // which only the real command prints
	want, got := id.ReplaceAllString(dry.stderr, ""), id.ReplaceAllString(done.stderr, "")
	if code == 0 && got != want {
		got = confirmation.ReplaceAllString(got, "")
	}
	if got != want {
		s.ts.Fatalf("the dry run says\n%sand the command\n%s", dry.stderr, done.stderr)
	}
	s.finish(done, code)
}

// interrupt ends a program once it writes the text to stderr. A program in this process ends as it does on Ctrl-C.
func (s *shell) interrupt(args []string) {
	code, err := strconv.Atoi(args[1])
	s.ts.Check(err)
	s.exportVariables()

	r, err := runUntil(s.t.Context(), args[0], s.programs[args[2]], args[3:])
	s.ts.Check(err)
	s.finish(r, code)
}

// runUntil cancels a program when its stderr has the text. It fails if the program ends for any other reason, because
// the timeout gives the same exit code and output as the interruption does.
func runUntil(ctx context.Context, text string, program Program, args []string) (result, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	var stdout strings.Builder
	stderr := &trigger{text: text, fire: cancel}
	code := program(ctx, args, strings.NewReader(""), &stdout, stderr)

	if !errors.Is(ctx.Err(), context.Canceled) {
		return result{}, fmt.Errorf("the program was never interrupted, because it did not write %q to stderr "+
			"within %v. It exited with code %d, and wrote: %s", text, timeout, code, stderr.seen)
	}
	return result{code, stdout.String(), stderr.seen}, nil
}

type trigger struct {
	text, seen string
	fire       func()
}

func (t *trigger) Write(p []byte) (int, error) {
	if t.seen += string(p); strings.Contains(t.seen, t.text) {
		t.fire()
	}
	return len(p), nil
}

func (s *shell) eventually(args []string) {
	code, argv := 0, args[1:]
	if argv[0] == "exit" {
		var err error
		code, err = strconv.Atoi(argv[1])
		s.ts.Check(err)
		argv = argv[2:]
	}
	s.poll(args[0], code, func() result { return s.run(argv) })
}

// poll waits for the exit code and for a match: in stdout if the code is 0, and otherwise in stderr.
func (s *shell) poll(pattern string, code int, try func() result) {
	want := regexp.MustCompile("(?m)" + pattern)
	for deadline := time.Now().Add(timeout); ; time.Sleep(50 * time.Millisecond) {
		r := try()
		text := r.stdout
		if code != 0 {
			text = r.stderr
		}
		if r.code == code && want.MatchString(text) {
			s.finish(r, code)
			return
		}
		if time.Now().After(deadline) {
			s.finish(r, code)
			s.ts.Fatalf("no match for %#q after %v", pattern, timeout)
		}
	}
}

// formats checks that the table is not empty, and that the JSON and the YAML have the same structure.
func (s *shell) formats(argv []string) {
	as := func(format string) result {
		r := s.run(slices.Concat(argv, []string{"-o", format}))
		s.verify(r, 0)
		return r
	}
	if strings.TrimSpace(as("table").stdout) == "" {
		s.ts.Fatalf("the table is empty")
	}
	shapeAs := func(format string, unmarshal func([]byte, any) error) (result, any) {
		var v any
		r := as(format)
		s.ts.Check(unmarshal([]byte(r.stdout), &v))
		return r, shape(v)
	}
	r, j := shapeAs("json", json.Unmarshal)
	_, y := shapeAs("yaml", yaml.Unmarshal)
	// A field that is left out while it is zero can appear between two runs, such as a count that an agent reports. The
	// YAML then agrees with the JSON after it.
	if !reflect.DeepEqual(j, y) {
		r, j = shapeAs("json", json.Unmarshal)
	}
	if !reflect.DeepEqual(j, y) {
		s.ts.Fatalf("the JSON is %v and the YAML %v", j, y)
	}
	s.finish(r, 0)
}

func (s *shell) start(argv []string) {
	s.exportVariables()
	dir := s.t.TempDir()
	stdout, err := os.Create(filepath.Join(dir, "stdout"))
	s.ts.Check(err)
	defer stdout.Close()
	stderr, err := os.Create(filepath.Join(dir, "stderr"))
	s.ts.Check(err)
	defer stderr.Close()
	cmd := exec.Command(argv[0], argv[1:]...)
	cmd.Stdout, cmd.Stderr = stdout, stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	s.ts.Check(cmd.Start())
	s.ts.Defer(func() { // both calls fail harmlessly after signal
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})
	s.jobs = append(s.jobs, job{cmd, stdout.Name(), stderr.Name()})
}

func (s *shell) newestJob() job {
	if len(s.jobs) == 0 {
		s.ts.Fatalf("no background process is running")
	}
	return s.jobs[len(s.jobs)-1]
}

func (s *shell) await(args []string) {
	j := s.newestJob()
	s.poll(args[0], 0, func() result { return result{0, s.ts.ReadFile(j.stdout), s.ts.ReadFile(j.stderr)} })
}

func (s *shell) signal(args []string) {
	j := s.newestJob()
	s.jobs = s.jobs[:len(s.jobs)-1]
	s.ts.Check(j.cmd.Process.Signal(map[string]os.Signal{"INT": syscall.SIGINT, "TERM": syscall.SIGTERM}[args[0]]))
	defer time.AfterFunc(timeout, func() { _ = j.cmd.Process.Kill() }).Stop()
	_ = j.cmd.Wait() // finish checks the exit code
	s.finish(result{j.cmd.ProcessState.ExitCode(), s.ts.ReadFile(j.stdout), s.ts.ReadFile(j.stderr)}, 0)
}

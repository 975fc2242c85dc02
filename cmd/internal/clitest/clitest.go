// Package clitest runs the testscript files in a command's testdata/script folder. Only tests import it.
//
// A script names a program as a shell does. The program must exit with code 0 unless the line says otherwise. It must
// explain any failure on stderr or with the verdict of check, and must never print a private key. These commands add to
// those of testscript:
//
//	PROGRAM ARGS [< FILE]           run a program, with FILE as its standard input
//	exit CODE PROGRAM ARGS          run a program that must exit with CODE
//	rehearse CODE PROGRAM ARGS      likewise, after a --dry-run with the same code and stderr, but no confirmation
//	interrupt TEXT CODE PROGRAM...  likewise, interrupted once its stderr has TEXT, which must appear
//	eventually REGEXP PROGRAM ARGS  repeat a program until it succeeds and its stdout matches
//	eventually REGEXP exit CODE ... likewise, until it exits with CODE and its stderr matches
//	formats PROGRAM ARGS            check -o table, yaml and json; stdout is the JSON afterwards
//	PROGRAM ARGS &                  start a process in the background
//	await REGEXP                    wait until the stdout of the newest background process matches
//	signal INT|TERM                 stop that process, which must exit with code 0, and take its output
//	capture VAR [PATH]              set VAR to the last stdout, or to the JSON value at a path such as entries.0.id
//	json PATH REGEXP                match a whole JSON value of the last stdout; a missing value is empty
//	address VAR...                  set each VAR to a free loopback address
//	listen SOCKET                   open a Unix socket that never answers
//	expand FILE                     replace the variables in a file
//	replace FILE REGEXP TEXT        edit a file
//	fill FILE SIZE                  write a file of SIZE bytes
//	mode FILE OCTAL                 check a file's permissions
//
// $HOME is the script's folder, and $NL is a line break.
package clitest

import (
	"context"
	"io"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"
	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/clitest/clidoc"
	"countersign.io/countersign/config"
)

const scripts = "testdata/script"

// Program runs a command line and returns its exit code.
type Program func(ctx context.Context, args []string, stdin io.Reader, stdout, stderr io.Writer) int

// Command is a script command written in Go. t is the script's own test.
type Command func(t *testing.T, ts *testscript.TestScript, args []string)

// InProcess returns a Program that runs a command tree in the test's process, which is much faster than a new process.
func InProcess(newRoot func() *cobra.Command) Program {
	return func(ctx context.Context, args []string, stdin io.Reader, stdout, stderr io.Writer) int {
		root, free := clidoc.Temporary(newRoot)
		defer free()
		root.SetContext(ctx)
		root.SetIn(stdin)
		return cli.Execute(root, args, stdout, stderr)
	}
}

// Run runs each script as a subtest. Scripts run one at a time, because programs in the test's process share its
// environment and working directory.
func Run(t *testing.T, programs map[string]Program, commands map[string]Command) {
	all := map[string]Command{
		"capture": capture, "json": matchJSON, "address": address, "listen": listen,
		"expand": expand, "replace": replace, "fill": fill, "mode": mode,
	}
	maps.Copy(all, commands)
	testscript.RunT(serial{t}, testscript.Params{Dir: scripts, Setup: func(env *testscript.Env) error {
		t := env.T().(serial).T
		t.Chdir(env.WorkDir)
		env.Setenv("HOME", env.WorkDir)
		env.Setenv("NL", "\n")
		// A script must not reach a member or an agent that is installed on this machine.
		env.Setenv("COUNTERSIGN_ADMIN_SOCKET", filepath.Join(env.WorkDir, "absent.sock"))
		env.Setenv("SPIFFE_ENDPOINT_SOCKET", "unix://"+filepath.Join(env.WorkDir, "absent.sock"))
		env.Values[shellKey{}] = &shell{t: t, programs: programs}
		return nil
	}, Cmds: scriptCommands(programs, all)})
}

type shellKey struct{}

// scriptCommands adapts the shell's commands, the programs and the Go commands to testscript.
func scriptCommands(programs map[string]Program, commands map[string]Command) map[string]func(*testscript.TestScript,
	bool, []string) {
	out := map[string]func(*testscript.TestScript, bool, []string){}
	add := func(name string, run func(*shell, []string)) {
		out[name] = func(ts *testscript.TestScript, negated bool, args []string) {
			if negated {
				ts.Fatalf("%s cannot be negated: for a program that fails, write exit CODE", name)
			}
			s := ts.Value(shellKey{}).(*shell)
			s.ts = ts
			run(s, args)
		}
	}
	add("exit", (*shell).exit)
	add("rehearse", (*shell).rehearse)
	add("interrupt", (*shell).interrupt)
	add("eventually", (*shell).eventually)
	add("formats", (*shell).formats)
	add("await", (*shell).await)
	add("signal", (*shell).signal)
	for name := range programs {
		add(name, func(s *shell, args []string) { s.runOrStart(append([]string{name}, args...)) })
	}
	for name, command := range commands {
		add(name, func(s *shell, args []string) { command(s.t, s.ts, args) })
	}
	return out
}

// DefaultSockets is a Command that lets the programs search for their sockets. It skips the script if they would find
// those of a real installation.
func DefaultSockets(t *testing.T, ts *testscript.TestScript, _ []string) {
	for _, socket := range []string{config.DefaultAdminSocket, config.FormerAdminSocket, config.DefaultAgentSocket} {
		if _, err := os.Lstat(socket); !os.IsNotExist(err) {
			t.Skipf("Countersign is installed on this machine: %s", socket)
		}
	}
	ts.Setenv("COUNTERSIGN_ADMIN_SOCKET", "")
	ts.Setenv("SPIFFE_ENDPOINT_SOCKET", "")
}

// CheckCoverage checks that some script runs each command group of root.
func CheckCoverage(t *testing.T, root *cobra.Command) {
	files, err := filepath.Glob(filepath.Join(scripts, "*.txtar"))
	if err != nil {
		t.Fatal(err)
	}
	var text strings.Builder
	for _, file := range files {
		raw, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		text.Write(raw)
	}
	for _, group := range root.Commands() {
		if !regexp.MustCompile(`(?m)^(exit \d |formats )?` + group.CommandPath() + `\b`).MatchString(text.String()) {
			t.Errorf("no script in %s runs %s", scripts, group.CommandPath())
		}
	}
}

// serial is a testscript.T whose subtests do not run in parallel.
type serial struct{ *testing.T }

func (serial) Parallel()     {}
func (serial) Verbose() bool { return false }

func (s serial) Run(name string, f func(testscript.T)) {
	s.T.Run(name, func(t *testing.T) { f(serial{t}) })
}

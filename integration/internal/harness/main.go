package harness

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/internal/keys/hsm/hsmtest"
)

// These flags are separate, so that integration/run can install and build at the same time. No build may need a tool.
var (
	install = flag.Bool("install", false, "install the suite's tools and those in the arguments, but run no test")
	prepare = flag.Bool("prepare", false, "build what the tests need, but run no test")
)

// Main is a suite's TestMain. It installs the named tools (see integration/tools/install), builds the programs and runs
// the tests. Their working directory is integration/, so that all suites share its testdata.
func Main(m *testing.M, tools ...string) {
	MainWith(m, nil, tools...)
}

// MainWith is Main for a suite whose tests need further builds. The flag -prepare runs those, so that they take neither
// a test's time nor the CPU of the tests beside it.
func MainWith(m *testing.M, builds []Build, tools ...string) {
	code, err := runSuite(m, builds, tools)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	os.Exit(code)
}

func runSuite(m *testing.M, builds []Build, tools []string) (code int, err error) {
	flag.Parse()
	if flag.Lookup("test.list").Value.String() != "" {
		return m.Run(), nil
	}
	dir, err := os.Getwd()
	if err != nil {
		return 0, err
	}
	for filepath.Base(dir) != "integration" && dir != "/" {
		dir = filepath.Dir(dir)
	}
	// By default, a child built with the race detector sleeps for a second when it exits.
	if err := errors.Join(os.Chdir(dir), os.Setenv("GORACE", "atexit_sleep_ms=0")); err != nil {
		return 0, err
	}

	if *install {
		tools = append(tools, flag.Args()...)
	}
	if *install || !*prepare {
		if err := installTools(tools); err != nil {
			return 0, err
		}
	}
	if *install && !*prepare {
		return 0, nil
	}

	if buildDir = os.Getenv("COUNTERSIGN_TEST_BIN"); buildDir == "" {
		if buildDir, err = os.MkdirTemp("", "cs-bin-"); err != nil {
			return 0, err
		}
		defer os.RemoveAll(buildDir)
	}
	if Bin, err = buildCurrent(); err != nil {
		return 0, err
	}
	if *prepare {
		return 0, prepareBuilds(builds)
	}
	defer closeNodes()
	return hsmtest.Run(m), nil
}

// prepareBuilds does nothing if TEST selects some tests (see integration/run). Most tests need none of the builds, and
// the others run theirs when they begin. A shard selects many tests, so it gets all builds.
func prepareBuilds(builds []Build) error {
	if selected := os.Getenv("TEST"); selected != "" && selected != "." && os.Getenv("SHARD") == "" {
		return nil
	}
	for _, build := range builds {
		// The tests that need a missing commit are skipped, and say so.
		if _, err := build(); err != nil && !errors.Is(err, errNotInClone) {
			return err
		}
	}
	return nil
}

func installTools(tools []string) error {
	if len(tools) == 0 {
		return nil
	}
	cmd := exec.Command("tools/install")
	for _, name := range tools {
		cmd.Args = append(cmd.Args, cluster.ToolName(name))
	}
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("integration/%s: %w", cmd, err)
	}
	return nil
}

// SlowEnabled reports whether the slow tests run too.
func SlowEnabled() bool { return os.Getenv("SLOW") != "" }

// Slow skips a test that takes too long for CI, unless SLOW is set. It then installs the tools that the test needs
// beyond those of its suite. Name them with string literals: integration/run gives the test no network, so it finds
// them in the source and installs them first.
func Slow(t *testing.T, tools ...string) {
	t.Helper()
	if !SlowEnabled() {
		t.Skip("too slow for CI: SLOW=1 runs it")
	}
	if err := installTools(tools); err != nil {
		t.Fatal(err)
	}
}

// NeedRoot skips the test unless it runs as root.
func NeedRoot(t *testing.T) {
	t.Helper()
	if os.Getuid() != 0 {
		t.Skip("needs root")
	}
}

// NeedPrograms skips the test unless the programs are on PATH.
func NeedPrograms(t *testing.T, programs ...string) {
	t.Helper()
	for _, program := range programs {
		if _, err := exec.LookPath(program); err != nil {
			t.Skip(err)
		}
	}
}

// NeedCondaProgram skips the test if a program that only conda-forge provides is missing.
func NeedCondaProgram(t *testing.T, path string) {
	t.Helper()
	if _, err := os.Stat(path); err != nil {
		t.Skipf("%v: it is installed only where micromamba is on PATH", err)
	}
}

package harness

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"countersign.io/countersign/integration/cluster"
)

// Bin is the directory with countersign, countersign-agent and workload. Main sets it before any test runs.
var Bin string

// buildDir has a directory for each variant of the programs. integration/run gives all suites the same one.
var buildDir string

// OldCommit is the oldest release that a cluster can be upgraded from. Its level is 2.
const OldCommit = "c55a31e"

// SecondCommit is the release after OldCommit. Its level is 3.
const SecondCommit = "457e2a63"

// ThirdCommit is release 0.3.0. Its level is 4.
const ThirdCommit = "8e56fc6e"

// LastCommit is the newest release. Its level is 5.
const LastCommit = "1db91e07"

// buildOnce returns the directory of a variant of the programs, and builds it unless a suite of this run already has.
func buildOnce(variant string, build func(dir string) error) (string, error) {
	if RaceEnabled {
		variant += "-race"
	}
	dir := filepath.Join(buildDir, variant)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", err
	}
	lock, err := os.Open(dir)
	if err != nil {
		return "", err
	}
	defer lock.Close()
	if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX); err != nil {
		return "", err
	}
	if _, err := os.Stat(dir + ".done"); err == nil {
		return dir, nil
	}
	if err := build(dir); err != nil {
		return "", err
	}
	return dir, os.WriteFile(dir+".done", nil, 0o644)
}

func goBuild(dir string, env []string, args ...string) error {
	cmd := exec.Command("go", append([]string{"build", "-ldflags=-w", "-o", dir + "/"}, args...)...)
	cmd.Dir, cmd.Env = "..", append(os.Environ(), env...)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("building: %w\n%s", err, out)
	}
	return nil
}

func buildCurrent() (string, error) {
	return buildOnce("current", func(dir string) error {
		return cluster.Build(context.Background(), "..", dir, RaceEnabled)
	})
}

// BuildStatic returns the directory of the programs that run in pods, where there is no C library.
func BuildStatic() (string, error) {
	return buildOnce("static", func(dir string) error {
		// go build keeps these copies if they are static already, which saves linking them again.
		if err := errors.Join(os.CopyFS(dir, os.DirFS(Bin)), goBuild(dir, []string{"CGO_ENABLED=0"},
			"./cmd/countersign", "./cmd/countersign-agent", "./integration/workload", "./integration/pod",
			"./integration/node/hold")); err != nil {
			return err
		}
		pod, err := os.ReadFile(filepath.Join(dir, "pod"))
		if err != nil {
			return err
		}
		return os.WriteFile(filepath.Join(dir, "other"), pod, 0o755) // for callers that execute another file
	})
}

// BuildWithFaults returns the path of a member whose clock and snapshots the environment controls.
func BuildWithFaults() (string, error) {
	dir, err := buildOnce("faults", func(dir string) error {
		tags, err := cluster.BuildTags("..", "faults")
		if err != nil {
			return err
		}
		return goBuild(dir, nil, fmt.Sprint("-race=", RaceEnabled), "-tags="+tags, "./cmd/countersign")
	})
	return filepath.Join(dir, "countersign"), err
}

// BuildRelease builds a commit from the repository's history, and returns the directory of its programs.
func BuildRelease(t *testing.T, commit string) string {
	t.Helper()
	if commit != LastCommit { // an older release has other dependencies, which take minutes to compile
		Slow(t)
	}
	if err := exec.Command("git", "cat-file", "-e", commit+"^{commit}").Run(); err != nil {
		t.Skipf("commit %s is not in this clone (a shallow one, or no git): %v", commit, err)
	}
	dir, err := buildOnce(commit, func(dir string) error {
		const unpack = `git -C .. archive "$0" | tar -x -C "$1"`
		src := t.TempDir()
		if out, err := exec.Command("sh", "-ec", unpack, commit, src).CombinedOutput(); err != nil {
			return fmt.Errorf("unpacking %s: %w: %s", commit, err, out)
		}
		return cluster.Build(t.Context(), src, dir, RaceEnabled)
	})
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

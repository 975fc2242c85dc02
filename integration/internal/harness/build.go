package harness

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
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

// FourthCommit is release 0.4.0. Its level is 5.
const FourthCommit = "1db91e07"

// LastCommit is the newest release, 0.5.0, and LastLevel is its level. The working tree may have the same level.
const (
	LastCommit = "6bdd17a5"
	LastLevel  = 6
)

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
	// An older release has other dependencies, which take minutes to compile.
	if commit != LastCommit && commit != FourthCommit {
		Slow(t)
	}
	if err := exec.Command("git", "cat-file", "-e", commit+"^{commit}").Run(); err != nil {
		t.Skipf("commit %s is not in this clone (a shallow one, or no git): %v", commit, err)
	}
	dir, err := buildOnce(commit, func(dir string) error {
		return cluster.Build(t.Context(), SourceOf(t, commit), dir, RaceEnabled)
	})
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

// SourceOf returns a directory with the source of a commit. That of "" is the working tree.
func SourceOf(t *testing.T, commit string) string {
	t.Helper()
	if commit == "" {
		return ".."
	}
	const unpack = `git -C .. archive "$0" | tar -x -C "$1"`
	src := t.TempDir()
	if out, err := exec.Command("sh", "-ec", unpack, commit, src).CombinedOutput(); err != nil {
		t.Fatalf("unpacking %s: %v: %s", commit, err, out)
	}
	return src
}

// BuildDeb returns a directory with the .deb of a commit, or of the working tree for "". The commit's own packer makes
// it. Its man pages and completions are empty, because making them takes longer than all the rest.
func BuildDeb(t *testing.T, commit string) string {
	t.Helper()
	const pack = `mkdir -p "$STAGE"/{man,completions/{bash,zsh,fish}}
		touch "$STAGE"/{man/countersign.1.gz,completions/{bash,zsh,fish}/countersign}
		ln -s "$PROGRAMS" "$STAGE/$ARCH"
		go run -C deploy/packages . -stage "$STAGE" -out "$OUT" -arch "$ARCH" -format deb -time "$EPOCHSECONDS" \
		  -version "$(<internal/version/VERSION)"`
	programs := Bin
	if commit != "" {
		programs = BuildRelease(t, commit)
	}
	dir, err := buildOnce("deb-"+cmp.Or(commit, "current"), func(dir string) error {
		cmd := exec.CommandContext(t.Context(), "bash", "-ec", pack)
		cmd.Dir = SourceOf(t, commit)
		cmd.Env = append(os.Environ(), "STAGE="+t.TempDir(), "PROGRAMS="+programs, "ARCH="+runtime.GOARCH, "OUT="+dir)
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("packing: %w\n%s", err, out)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

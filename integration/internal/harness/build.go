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

// LastCommit is the newest release, 0.11.0, and LastLevel is its level. The working tree may have the same level.
// No earlier release is supported beside the working tree, so no test builds one.
const (
	LastCommit = "da52ae66"
	LastLevel  = 10
)

var errNotInClone = errors.New("the commit is not in this clone (a shallow one, or no git)")

// A Build makes programs, packages or images with BuildOnce, and returns their path.
type Build func() (string, error)

// Built returns the result of a build. Call it before the test's time limit begins, because -prepare may not have run.
func Built(t *testing.T, build Build) string {
	t.Helper()
	path, err := build()
	if errors.Is(err, errNotInClone) {
		t.Skip(err)
	}
	if err != nil {
		t.Fatal(err)
	}
	return path
}

// BuildOnce returns the directory of a variant of the programs, and builds it unless a suite of this run already has.
func BuildOnce(variant string, build func(dir string) error) (string, error) {
	if RaceEnabled {
		variant += "-race"
	}
	return fillOnce(filepath.Join(buildDir, variant), build)
}

// fillOnce runs a build, unless some process has completed it in this directory.
func fillOnce(dir string, build func(dir string) error) (string, error) {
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
	return RunBuild(cmd)
}

// RunBuild runs a command of a build. If the command fails, the error includes its output.
func RunBuild(cmd *exec.Cmd) error {
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("running %s: %w\n%s", cmd, err, out)
	}
	return nil
}

func buildCurrent() (string, error) {
	return BuildOnce("current", func(dir string) error {
		return cluster.Build(context.Background(), "..", dir, RaceEnabled)
	})
}

// BuildStatic returns the directory of the programs that run in pods, where there is no C library.
func BuildStatic() (string, error) {
	return BuildOnce("static", func(dir string) error {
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
	dir, err := BuildOnce("faults", func(dir string) error {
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
	return Built(t, release(commit))
}

// BuildLastRelease is the build of LastCommit's programs, for a suite that uses them to pass to MainWith.
func BuildLastRelease() (string, error) {
	return release(LastCommit)()
}

func release(commit string) Build {
	return func() (string, error) {
		if commit == "" {
			return Bin, nil
		}
		return BuildOnce(commit, func(dir string) error {
			cached, err := cachedRelease(commit)
			if err != nil {
				return err
			}
			// Tests run the programs as other users, who may be unable to enter the cache.
			return RunBuild(exec.Command("cp", "-R", cached+"/.", dir))
		})
	}
}

// SourceOf returns a directory with the source of a commit, which tests share. That of "" is the working tree.
func SourceOf(t *testing.T, commit string) string {
	t.Helper()
	source, err := sourceOf(commit)
	if err != nil {
		t.Fatal(err)
	}
	return source
}

func sourceOf(commit string) (string, error) {
	if commit == "" {
		return "..", nil
	}
	if err := exec.Command("git", "cat-file", "-e", commit+"^{commit}").Run(); err != nil {
		return "", fmt.Errorf("%s: %w: %w", commit, errNotInClone, err)
	}
	return BuildOnce("source-"+commit, func(dir string) error {
		return RunBuild(exec.Command("sh", "-ec", `git -C .. archive "$0" | tar -x -C "$1"`, commit, dir))
	})
}

// Deb builds a directory with the .deb of a commit, or of the working tree for "". The commit's own packer makes it.
// Its man pages and completions are empty, because making them takes longer than all the rest.
func Deb(commit string) Build {
	return func() (string, error) {
		return BuildOnce("deb-"+cmp.Or(commit, "current"), func(dir string) error {
			programs, err := release(commit)()
			if err != nil {
				return err
			}
			source, err := sourceOf(commit)
			if err != nil {
				return err
			}
			return packDeb(source, programs, runtime.GOARCH, dir)
		})
	}
}

// BuildArm64 returns a directory with both programs for linux/arm64, and their .deb, which is made as by Deb.
func BuildArm64() (string, error) {
	return BuildOnce("arm64", func(dir string) error {
		if err := crossBuild(dir, "linux", "arm64", "./cmd/countersign", "./cmd/countersign-agent"); err != nil {
			return err
		}
		return packDeb("..", dir, "arm64", dir)
	})
}

// BuildWindows returns a directory with countersign.exe, the admin program for windows/amd64.
func BuildWindows() (string, error) {
	return BuildOnce("windows", func(dir string) error {
		return crossBuild(dir, "windows", "amd64", "./cmd/countersign")
	})
}

// crossBuild leaves out the Kubernetes controller, because every library must be compiled again for another platform.
func crossBuild(dir, system, arch string, packages ...string) error {
	tags, err := cluster.BuildTags("..", "nocontroller")
	if err != nil {
		return err
	}
	env := []string{"GOOS=" + system, "GOARCH=" + arch, "CGO_ENABLED=0"}
	return goBuild(dir, env, append([]string{"-tags=" + tags}, packages...)...)
}

func packDeb(source, programs, arch, dir string) error {
	const pack = `STAGE=$(mktemp -d)
		trap 'rm -rf "$STAGE"' EXIT
		mkdir -p "$STAGE"/{"$ARCH",man,completions/{bash,zsh,fish}}
		touch "$STAGE"/{"$ARCH"/NOTICES.txt,man/countersign.1.gz,completions/{bash,zsh,fish}/countersign}
		cp "$PROGRAMS"/countersign{,-agent} "$STAGE/$ARCH"
		go run -C deploy/packages . -stage "$STAGE" -out "$OUT" -arch "$ARCH" -format deb -time "$EPOCHSECONDS" \
		  -version "$(<internal/version/VERSION)"`
	cmd := exec.Command("bash", "-ec", pack)
	cmd.Dir = source
	cmd.Env = append(os.Environ(), "PROGRAMS="+programs, "ARCH="+arch, "OUT="+dir)
	return RunBuild(cmd)
}

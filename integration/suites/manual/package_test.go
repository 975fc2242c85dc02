//go:build integration

package manual

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestPackage installs the .deb under a real systemd, sets a member and an agent up, upgrades and removes it. The steps
// are in testdata/packages/steps.
func TestPackage(t *testing.T) {
	harness.TypesManual(t)
	runPackageSteps(t, "deb", "migration", "deb")
}

// TestPackageOtherFormats goes on with the tarball, the .rpm, and a member that joins.
func TestPackageOtherFormats(t *testing.T) {
	harness.Slow(t, "apt:rpm")
	runPackageSteps(t, "deb rpm tar.gz", "deb", "others")
}

// TestPackageRunsAWSCLI has the real AWS CLI get a token inside the agent's sandbox. The machine has only loopback.
func TestPackageRunsAWSCLI(t *testing.T) {
	harness.Slow(t, "awscli")
	harness.NeedCondaProgram(t, cluster.Tool("awscli/bin/aws"))
	runPackageSteps(t, "deb", "aws_cli")
}

// TestPackageOfLastRelease upgrades the .deb that the last release's own Makefile builds.
func TestPackageOfLastRelease(t *testing.T) {
	harness.Slow(t)
	run, dir, source := packageRunner(t), t.TempDir(), t.TempDir()
	run("sh", "-ec", `git -C .. archive "$0" | tar -x -C "$1"`, harness.LastCommit, source)
	// In a clone without tags, that Makefile takes the commit for the version.
	run("make", "-s", "-C", source, "package", "ARCHS="+runtime.GOARCH, "FORMATS=deb", "PKGDIR="+dir+"/old",
		"VERSION="+harness.LastCommit)
	run("make", "-s", "-C", "..", "package", "ARCHS="+runtime.GOARCH, "FORMATS=deb", "PKGDIR="+dir+"/new")
	runOnMachine(t, run, dir, "last_release")
}

// packageRunner returns a function that runs a command, which must succeed.
func packageRunner(t *testing.T) func(argv ...string) {
	harness.NeedPrograms(t, "/lib/systemd/systemd", "dpkg", "ip", "nsenter", "setpriv", "script")
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Minute)
	t.Cleanup(cancel)
	return func(argv ...string) {
		t.Helper()
		out, err := exec.CommandContext(ctx, argv[0], argv[1:]...).CombinedOutput()
		if err != nil {
			t.Fatalf("%v: %v\n%s", argv, err, out)
		}
		t.Logf("%s", out)
		for line := range strings.Lines(string(out)) {
			if line, ok := strings.CutPrefix(line, "ran: "); ok {
				harness.NoteRun(t, line)
			}
		}
	}
}

func runPackageSteps(t *testing.T, formats string, parts ...string) {
	run, dir := packageRunner(t), t.TempDir()
	run("make", "-s", "-C", "..", "package", "ARCHS="+runtime.GOARCH, "FORMATS="+formats, "VERSION=v0.2.0",
		"PKGDIR="+dir+"/new")
	// The release before has the same programs.
	run("go", "run", "-C", "../deploy/packages", ".", "-stage", dir+"/new/stage", "-out", dir+"/old",
		"-arch", runtime.GOARCH, "-format", formats, "-version", "v0.1.0")
	run("cp", "testdata/packages/aws.py", "testdata/packages/service.py", "../docs/SECRETS.md", dir)
	run("ln", "-s", cluster.Tool("awscli"), dir+"/awscli")
	// The units and scripts of the last release that ran the agent as the member's user.
	run("git", "-C", "..", "archive", "-o", dir+"/shared-user.tar", "457e2a63:deploy/packages/files")
	runOnMachine(t, run, dir, parts...)
}

// runOnMachine runs parts of testdata/packages/steps on a new machine, which has dir as /packages.
func runOnMachine(t *testing.T, run func(argv ...string), dir string, parts ...string) {
	run("cp", "testdata/packages/steps", dir)
	pid := bootMachine(t, dir)
	for _, part := range parts {
		run("nsenter", "--all", "--target", strconv.Itoa(pid), "env", "-i", "/packages/steps", part)
	}
}

// bootMachine starts systemd in namespaces of its own, and returns its process ID. When that process ends, the kernel
// ends all others there and drops the overlay.
func bootMachine(t *testing.T, packages string) int {
	group := machineCgroup(t)
	cmd := exec.Command("testdata/packages/boot", t.TempDir(), packages)
	// Where the kernel has systemd's own hierarchy, the agent reads a caller's unit from it, so the machine needs one.
	if _, err := os.Stat("/sys/fs/cgroup/systemd/tasks"); err == nil {
		cmd.Args = append(cmd.Args, ownCgroup(t, "/sys/fs/cgroup/systemd"))
	}
	var out strings.Builder
	cmd.Stdout, cmd.Stderr = &out, &out
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags: unix.CLONE_NEWPID | unix.CLONE_NEWNET | unix.CLONE_NEWUTS | unix.CLONE_NEWIPC,
		// Go makes all mounts private only where it unshares.
		Unshareflags: unix.CLONE_NEWNS | unix.CLONE_NEWCGROUP,
		UseCgroupFD:  true, CgroupFD: int(group.Fd()), Setsid: true, Pdeathsig: syscall.SIGKILL,
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait(); close(ended) }()
	t.Cleanup(func() { _ = cmd.Process.Kill(); <-ended })
	for deadline := time.After(time.Minute); ; {
		if name, _ := os.ReadFile(fmt.Sprintf("/proc/%d/comm", cmd.Process.Pid)); string(name) == "systemd\n" {
			return cmd.Process.Pid
		}
		select {
		case err := <-ended:
			t.Fatalf("booting: %v\n%s", err, &out)
		case <-deadline:
			t.Fatal("systemd does not start")
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// machineCgroup makes the control group below which that systemd makes its own.
func machineCgroup(t *testing.T) *os.File {
	for _, root := range []string{"/sys/fs/cgroup", "/sys/fs/cgroup/unified"} {
		var fs unix.Statfs_t
		if unix.Statfs(root, &fs) != nil || fs.Type != unix.CGROUP2_SUPER_MAGIC {
			continue
		}
		f, err := os.Open(ownCgroup(t, root))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { f.Close() })
		return f
	}
	t.Skip("needs control groups of version 2")
	return nil
}

// ownCgroup makes a control group that goes with the test.
func ownCgroup(t *testing.T, root string) string {
	dir := filepath.Join(root, fmt.Sprintf("cs-it-%d-machine", os.Getpid()))
	if err := os.Mkdir(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		out, err := exec.Command("find", dir, "-depth", "-type", "d", "-exec", "rmdir", "{}", "+").CombinedOutput()
		if err != nil {
			t.Errorf("removing %s: %v: %s", dir, err, out)
		}
	})
	return dir
}

package harness

import (
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// Machine is a real systemd in namespaces of its own. Its root is an overlay of the real one, kept in memory.
type Machine struct {
	PID int // of systemd
	// PowerOff kills systemd. The kernel then ends all other processes there, and drops the overlay.
	PowerOff func()
}

// Shell gives a script to root's shell in /tmp, which has only a PATH and a HOME.
func (m *Machine) Shell(ctx context.Context, script string) *exec.Cmd {
	return exec.CommandContext(ctx, "nsenter", "--all", "--target", strconv.Itoa(m.PID), "env", "-i", "-C", "/tmp",
		"PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root", "bash", "-ec", script)
}

// BootMachine starts a machine that has the folder packages as /packages, and ends with the test. network is the path
// of its network namespace. Without one, it has only loopback.
func BootMachine(t *testing.T, packages, network string) *Machine {
	group := machineCgroup(t)
	cmd := exec.Command("testdata/packages/boot", t.TempDir(), packages)
	if network != "" {
		cmd = exec.Command("nsenter", append([]string{"--net=" + network}, cmd.Args...)...)
	}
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
	m := &Machine{PID: cmd.Process.Pid, PowerOff: func() { _ = cmd.Process.Kill(); <-ended }}
	t.Cleanup(m.PowerOff)
	for deadline := time.After(time.Minute); ; {
		if name, _ := os.ReadFile(fmt.Sprintf("/proc/%d/comm", cmd.Process.Pid)); string(name) == "systemd\n" {
			return m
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
	dir := filepath.Join(root, fmt.Sprintf("cs-it-%d-machine-%s", os.Getpid(), rand.Text()))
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

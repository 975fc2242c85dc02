//go:build integration

package platform

import (
	"math"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// emulatedPackages make system calls of their own. mesh/capture is missing, because qemu-user has no netlink sockets
// for nftables.
var emulatedPackages = []string{
	"audit", "internal/durable", "internal/network/nameservice", "mesh/proxy", "workloadapi/csi", "workloadapi/files",
	"workloadapi/internal/generations",
}

// notEmulated matches the tests that need the socket options TCP_INFO and IP_MINTTL, which qemu-user does not pass on.
const notEmulated = "^(TestLostPeerTimesOutAndSlowReaderDoesNot|TestPeerAckedIgnoresOnlyTheFIN)$"

// TestArm64SystemCalls runs unit tests for arm64 under qemu-user, which passes their system calls to this kernel.
func TestArm64SystemCalls(t *testing.T) {
	harness.Slow(t, "qemu-user")
	needHost(t)
	tags, err := cluster.BuildTags("..", "quick")
	must(t, err)

	for _, pkg := range emulatedPackages {
		t.Run(pkg, func(t *testing.T) {
			program := filepath.Join(t.TempDir(), "unit.test")
			compileTests(t, pkg, program, "GOARCH=arm64", "-tags="+tags, "-ldflags=-w")
			cmd := emulated(t, program, "-test.v", "-test.timeout=20m", "-test.skip="+notEmulated)
			cmd.Dir = "../" + pkg

			raw, err := cmd.CombinedOutput()
			out := string(raw)
			if err != nil || !strings.Contains(out, "--- PASS") || strings.Contains(out, "--- SKIP") {
				t.Fatalf("the tests ended with %v, want all to pass and none to skip:\n%s", err, out)
			}
			t.Logf("%d tests passed", strings.Count(out, "\n--- PASS"))
		})
	}
}

// emulated returns a command for a program for arm64. Some tests start their own program again, so the kernel must know
// the emulator. Since Linux 6.7, a user namespace has a list of its own for that, and the machine's is untouched.
func emulated(t *testing.T, argv ...string) *exec.Cmd {
	// An ELF file has its processor at offset 18.
	const script = `mount -t binfmt_misc none /proc/sys/fs/binfmt_misc
		printf %s ":arm64:M:18:\xb7\x00::$0:F" >/proc/sys/fs/binfmt_misc/register
		exec "$@"`
	cmd := exec.CommandContext(t.Context(), "sh", "-ec", script, cluster.Tool("qemu-user/qemu-aarch64"))
	cmd.Args = append(cmd.Args, argv...)

	everyone := []syscall.SysProcIDMap{{Size: math.MaxInt32}}
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags:  syscall.CLONE_NEWUSER | syscall.CLONE_NEWNS,
		UidMappings: everyone, GidMappings: everyone, GidMappingsEnableSetgroups: true,
	}
	return cmd
}

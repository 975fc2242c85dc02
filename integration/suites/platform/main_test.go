//go:build integration

// Package platform runs the real package and images on a virtual machine with a current Linux. Its processor, amd64
// or arm64, is emulated, so all tests are slow, and none is part of CI. The package also runs the admin program under
// Wine.
package platform

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/vm"
)

func TestMain(m *testing.M) {
	// Each build takes minutes, so a shard prepares only its own. Outside a shard, each test builds what it needs.
	builds := map[string][]harness.Build{
		"platform": {release}, "arm64": {harness.BuildArm64}, "windows": {harness.BuildWindows},
	}
	harness.MainWith(m, builds[os.Getenv("SHARD")])
}

// release builds the .deb and the images as the manual says. The builds start programs that have the clouds' libraries,
// so they get no network.
func release() (string, error) {
	return harness.BuildOnce("platform", func(dir string) error {
		return harness.RunBuild(exec.Command("./isolate", "sh", "-ec",
			`make -s -C .. package ARCHS=amd64 FORMATS=deb PKGDIR="$0/package"
			make -s -C .. image ARCHS=amd64 VERSION=local IMAGEDIR="$0/image"
			rm -r "$0/package/stage"`, dir))
	})
}

// machine is a virtual machine, and a shell on it.
type machine struct {
	*harness.Terminal
	vm *vm.Machine
}

// newFiles returns a directory for the machine's second disk. It has the package, the images and the examples.
func newFiles(t *testing.T) string {
	needHost(t)
	files := t.TempDir()
	copyInto(t, files, harness.Built(t, release)+"/.", "../examples", "testdata/platform")
	must(t, os.Chmod(files, 0o755))
	return files
}

func needHost(t *testing.T) {
	harness.NeedRoot(t)
	if runtime.GOARCH != "amd64" {
		t.Skip("the emulators are set up only on amd64")
	}
}

func copyInto(t *testing.T, dir string, sources ...string) {
	t.Helper()
	must(t, harness.RunBuild(exec.Command("cp", append([]string{"-RL", "-t", dir}, sources...)...)))
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// boot completes the configuration, and starts a machine for the rest of the test.
func boot(t *testing.T, conf vm.Config) machine {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Hour)
	t.Cleanup(cancel)
	dir, err := os.MkdirTemp("", "cs-vm-")
	must(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })

	conf.Dir, conf.SSH = dir, harness.FreeAddress(t)
	started, err := vm.Start(ctx, conf)
	must(t, err)
	m := machine{vm: started, Terminal: &harness.Terminal{
		T: t, Ctx: ctx, Enter: func(f func() error) error { return f() }, Launcher: started.Launcher("/root"),
	}}
	t.Cleanup(func() {
		if t.Failed() {
			m.Run("journalctl --boot --no-pager --lines 100")
		}
		started.CutPower()
	})

	m.OK("test $(stat -f -c %T /sys/fs/cgroup) = cgroup2fs && aa-enabled")
	return m
}

// in returns a shell in another directory of the machine.
func (m machine) in(dir string) machine {
	shell := *m.Terminal
	shell.Launcher = m.vm.Launcher(dir)
	return machine{&shell, m.vm}
}

// soon repeats a line until it succeeds, and returns its output.
func (m machine) soon(line string) string {
	m.T.Helper()
	for end := time.Now().Add(5 * time.Minute); ; time.Sleep(3 * time.Second) {
		out, _, err := m.Run(line)
		if err == nil {
			return out
		}
		if time.Now().After(end) {
			m.T.Fatalf("%s still fails with %v, want it to succeed", line, err)
		}
	}
}

// write appends text to a file on the machine, and creates its directory.
func (m machine) write(path, text string) {
	m.T.Helper()
	m.OK("mkdir -p " + filepath.Dir(path) + " && cat >>" + path + " <<'END'\n" + text + "\nEND")
}

func (m machine) reboot() {
	m.T.Helper()
	must(m.T, m.vm.Reboot(m.Ctx))
}

// installMember installs the package, and sets up the first member of a cluster.
func (m machine) installMember(flags string) {
	m.T.Helper()
	m.in(vm.Files + "/package").OK("dpkg -i countersign*.deb")
	m.OK("countersign init first --trust-domain example.org --advertise vm --start --wait 5m " + flags)
}

// joinAgent sets up an agent beside the member, with further settings.
func (m machine) joinAgent(settings string) {
	m.T.Helper()
	m.OK("countersign token create --agent --name vm --label role=web | countersign init agent --token-file -")
	m.write("/etc/countersign/agent.yaml", settings)
	m.OK("systemctl enable --now countersign-agent")
}

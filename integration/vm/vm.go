// Package vm boots a virtual machine for tests: Debian 13 with systemd, cgroups version 2, AppArmor and Docker's
// engine. QEMU emulates the processor, so no support by the hardware is needed. The machine has no route to any
// network. The tools vm and vm-arm64 of integration/tools/install build its disk.
package vm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/internal/task/retry"
)

// Files is where the machine has the content of Config.Files, read-only.
const Files = "/mnt/files"

// Config describes a machine.
type Config struct {
	Dir    string // empty, with a short path, because a socket lives in it
	Files  string // a directory that is copied to a second disk
	SSH    string // a free address on loopback, which is forwarded to the machine's sshd
	Docker bool   // whether Docker's engine starts
	Arm64  bool   // whether the processor is arm64 instead of amd64. That machine has no Docker.
	// Tap is a tap device for a second interface, whose hardware address is TapMAC. It may be nil.
	Tap *os.File
}

// TapMAC is the hardware address of the interface for Config.Tap.
const TapMAC = "52:54:00:00:00:02"

// Machine is a virtual machine with a disk of its own.
type Machine struct {
	conf  Config
	image string        // the directory with the disk, the kernel and the key for ssh
	qemu  *exec.Cmd     // nil while the power is off
	ended chan struct{} // closed when qemu has ended
}

// Start creates a machine, and waits until it has booted. The machine ends with CutPower, or with this process.
func Start(ctx context.Context, conf Config) (*Machine, error) {
	m := &Machine{conf: conf, image: cluster.Tool("vm")}
	if conf.Arm64 {
		m.image = cluster.Tool("vm-arm64")
	}
	for _, argv := range [][]string{
		{"qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b", m.image + "/disk", m.path("disk")},
		{"mke2fs", "-q", "-t", "ext4", "-O", "^has_journal", "-d", conf.Files, m.path("files"), "2G"},
	} {
		if out, err := exec.CommandContext(ctx, argv[0], argv[1:]...).CombinedOutput(); err != nil {
			return nil, fmt.Errorf("creating a disk with %s: %w: %s", argv[0], err, out)
		}
	}
	if err := m.PowerOn(ctx); err != nil {
		m.CutPower()
		return nil, err
	}
	return m, nil
}

func (m *Machine) path(name string) string { return filepath.Join(m.conf.Dir, name) }

// PowerOn starts a machine that is off, and waits until it has booted.
func (m *Machine) PowerOn(ctx context.Context) error {
	kernelFlags := "root=/dev/vda rw quiet systemd.default_device_timeout_sec=600"
	if !m.conf.Docker {
		kernelFlags += " systemd.mask=docker.service systemd.mask=docker.socket systemd.mask=containerd.service"
	}
	qemu := exec.Command("qemu-system-x86_64", "-cpu", "Nehalem", "-append", kernelFlags+" console=ttyS0")
	if m.conf.Arm64 {
		// Debian's package of this emulator lacks the network card's boot program, which is not needed.
		qemu = exec.Command("qemu-system-aarch64", "-machine", "virt", "-cpu", "neoverse-n1",
			"-global", "virtio-net-pci.romfile=", "-append", kernelFlags+" console=ttyAMA0")
	}
	// The flag restrict stops the machine's own connections.
	qemu.Args = append(qemu.Args, "-accel", "tcg", "-m", "3G", "-display", "none",
		"-kernel", m.image+"/kernel", "-initrd", m.image+"/initrd",
		"-serial", "file:"+m.path("console.log"), "-device", "virtio-rng-pci",
		"-drive", "file="+m.path("disk")+",format=qcow2,if=virtio",
		"-drive", "file="+m.path("files")+",format=raw,if=virtio,readonly=on",
		"-nic", "user,model=virtio-net-pci,mac=52:54:00:00:00:01,restrict=on,hostfwd=tcp:"+m.conf.SSH+"-:22")
	if m.conf.Tap != nil {
		qemu.ExtraFiles = []*os.File{m.conf.Tap}
		qemu.Args = append(qemu.Args, "-nic", "tap,fd=3,model=virtio-net-pci,mac="+TapMAC)
	}
	qemu.Stderr = os.Stderr
	qemu.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}

	// The kernel sends that signal when the thread that started QEMU ends, and code that enters a namespace ends its
	// thread. So QEMU gets a thread of its own.
	started, ended := make(chan error), make(chan struct{})
	go func() {
		runtime.LockOSThread()
		defer close(ended)
		started <- qemu.Start()
		_ = qemu.Wait() // it is always killed
	}()
	if err := <-started; err != nil {
		return fmt.Errorf("starting the virtual machine: %w", err)
	}
	m.qemu, m.ended = qemu, ended
	return m.awaitBoot(ctx, "")
}

// CutPower stops the machine at once. What its kernel has not yet written to the disk is lost.
func (m *Machine) CutPower() {
	if m.qemu == nil {
		return
	}
	_ = m.qemu.Process.Kill() // it may have ended already
	<-m.ended
	m.qemu = nil
}

// Reboot lets systemd shut the machine down, and waits until it has booted again.
func (m *Machine) Reboot(ctx context.Context) error {
	before, err := m.run(ctx, "cat /proc/sys/kernel/random/boot_id")
	if err != nil {
		return err
	}
	_, _ = m.run(ctx, "systemctl reboot") // the connection may end before the answer
	return m.awaitBoot(ctx, before)
}

// awaitBoot waits until a boot other than the given one has finished.
func (m *Machine) awaitBoot(ctx context.Context, earlier string) error {
	for {
		id, err := m.run(ctx, "cat /proc/sys/kernel/random/boot_id")
		if err == nil && id != earlier {
			break
		}
		if !retry.Sleep(ctx, 2*time.Second) {
			console, _ := os.ReadFile(m.path("console.log"))
			return fmt.Errorf("the virtual machine did not boot: %w\n%s", errors.Join(ctx.Err(), err), console)
		}
	}
	// A unit that has failed is for the test to find.
	_, err := m.run(ctx, "systemctl is-system-running --wait | grep -E 'running|degraded'")
	return err
}

// Launcher returns a command that runs its arguments in a directory of the machine, as root.
func (m *Machine) Launcher(dir string) []string {
	host, port, _ := strings.Cut(m.conf.SSH, ":")
	return []string{
		"bash", "-c", `exec ssh -F none -i "$0/key" -o UserKnownHostsFile="$0/known_hosts" -o HostKeyAlias=vm ` +
			`-o BatchMode=yes -o ConnectTimeout=20 -o ControlMaster=auto -o ControlPersist=10m -o ControlPath="$1" ` +
			`-p "$2" "root@$3" "cd ${4@Q} && exec$(printf ' %q' "${@:5}")"`,
		m.image, m.path("ssh"), port, host, dir,
	}
}

// Command returns a command that runs a line of Bash on the machine.
func (m *Machine) Command(ctx context.Context, line string) *exec.Cmd {
	argv := append(m.Launcher("/root"), "bash", "-c", line)
	return exec.CommandContext(ctx, argv[0], argv[1:]...)
}

func (m *Machine) run(ctx context.Context, line string) (string, error) {
	out, err := m.Command(ctx, line).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("running %q on the virtual machine: %w: %s", line, err, out)
	}
	return string(out), nil
}

package attestor

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
)

// ErrPeerChanged says that the process at the other end of the connection has exited, or has executed
// another program, since it connected. No later call on that connection can succeed: close it. A caller
// that is still there connects again.
var ErrPeerChanged = fmt.Errorf("%w: the calling process has exited or changed since it connected. Connect again",
	identity.ErrDenied)

// Peer is the process that connected, pinned so that its PID cannot come to mean another process. It keeps two file
// descriptors open until Close. All methods may be called concurrently, also with Close.
//
// A process may pass its connection to processes that it trusts. They then act with its identity, as if it relayed
// their requests.
type Peer struct {
	pid      int
	uid, gid uint32
	exe      fileID
	program  atomic.Pointer[program]      // nil until it is attested
	names    atomic.Pointer[processNames] // nil until the name service is asked about it

	mu    sync.RWMutex // shared while a descriptor is in use, exclusive in Close
	pidfd int          // -1 once closed
	// dir is /proc/PID, opened while pidfd proved that the PID was still the caller's. The kernel ties it to
	// that process: once it is gone, reads through dir fail and never reach a later owner of the PID.
	dir int
}

// fileID tells files apart. An inode number is not reused while a process runs from it, so a process whose
// executable has another fileID than before has executed something else.
type fileID struct {
	major, minor uint32
	inode        uint64
}

// PeerFromConn pins the process that connected: with SO_PEERPIDFD, which no reuse of the PID can fool, or
// on a kernel before 6.5 with pidfd_open, where only a PID reused between connect and this call by a process
// of the same user could pass for the caller. It never waits on a file system that the caller controls.
//
// Errors wrap ErrPeerChanged when the caller has exited already, else identity.ErrUnavailable.
func PeerFromConn(conn *net.UnixConn) (*Peer, error) {
	return pin(conn, peerPIDFD)
}

// peerPIDFD asks the socket for a pidfd of its peer.
func peerPIDFD(fd int) (int, error) {
	return unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_PEERPIDFD)
}

func pin(conn *net.UnixConn, pidfdOf func(fd int) (int, error)) (*Peer, error) {
	raw, err := conn.SyscallConn()
	if err != nil {
		return nil, fmt.Errorf("%w: reading the caller's socket: %v", identity.ErrUnavailable, err)
	}
	var cred *unix.Ucred
	pidfd, pidfdErr := -1, error(nil)
	ctlErr := raw.Control(func(fd uintptr) {
		if cred, err = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED); err == nil {
			pidfd, pidfdErr = pidfdOf(int(fd))
		}
	})
	if err = errors.Join(ctlErr, err); err != nil {
		return nil, fmt.Errorf("%w: reading the caller's credentials: %v", identity.ErrUnavailable, err)
	}
	p := &Peer{pid: int(cred.Pid), uid: cred.Uid, gid: cred.Gid, pidfd: -1, dir: -1}
	switch {
	case pidfdErr == nil: // the kernel sets close-on-exec on every pidfd
		p.pidfd = pidfd
	case errors.Is(pidfdErr, unix.ENOPROTOOPT): // before 6.5
	default: // ESRCH or EINVAL: there is no such process any more
		return nil, fmt.Errorf("cannot identify process %d (%v): %w", p.pid, pidfdErr, ErrPeerChanged)
	}
	if err := p.open(); err != nil {
		p.Close()
		return nil, err
	}
	return p, nil
}

// open opens /proc/PID and records the executable, which must not change.
func (p *Peer) open() error {
	if p.pid <= 0 {
		return fmt.Errorf(
			"%w: the agent cannot see the caller's PID. Run the agent in the host's PID namespace (hostPID: true), "+
				"or let its container share a PID namespace with the caller's (pid: in Compose)",
			identity.ErrUnavailable)
	}
	// A /proc of another PID namespace would show another process under this PID.
	if self, err := os.Readlink("/proc/self"); err != nil || self != strconv.Itoa(os.Getpid()) {
		return fmt.Errorf("%w: /proc does not belong to the agent's PID namespace (/proc/self is %q). Mount a new "+
			"/proc in that namespace",
			identity.ErrUnavailable, self)
	}
	dir, err := unix.Open("/proc/"+strconv.Itoa(p.pid), unix.O_PATH|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return p.procError("opening its /proc directory", err)
	}
	p.dir = dir
	if p.pidfd < 0 {
		if err := p.openPIDFD(); err != nil {
			return err
		}
	}
	if err := p.alive(); err != nil { // from here on dir is surely the caller's
		return err
	}
	if p.exe, err = p.exeID(); err != nil {
		return err
	}
	return nil
}

// openPIDFD is for kernels without SO_PEERPIDFD. The PID may have been reused since connect: a process of
// another user is refused here, and dir and pidfd are shown to be the same process.
func (p *Peer) openPIDFD() error {
	before, err := p.startTime()
	if err != nil {
		return err
	}
	if p.pidfd, err = unix.PidfdOpen(p.pid, 0); err != nil {
		return p.procError("opening a pidfd (needs Linux 5.3)", err)
	}
	after, err := p.startTime() // fails when the process behind dir has ended
	if err != nil {
		return err
	}
	status, err := p.readFile("status")
	if err != nil {
		return err
	}
	if uid, err := parseStatusUID(status); err != nil || uid != p.uid || before != after {
		return fmt.Errorf("PID %d no longer belongs to the process that connected: %w", p.pid, ErrPeerChanged)
	}
	return nil
}

// PID is the caller's process ID, for logs: to act on it, use the other methods.
func (p *Peer) PID() int { return p.pid }

// Alive reports an error wrapping ErrPeerChanged once the caller has exited, reaped or not. It costs one
// system call.
func (p *Peer) Alive() error {
	p.mu.RLock()
	defer p.mu.RUnlock()
	return p.alive()
}

// Unchanged is Alive, and further that the caller still runs the executable it ran when it was pinned: the
// cheap check to make before each use of what was attested. It costs two system calls, about 3 microseconds,
// opens no file that the caller controls, and never blocks. Executing the very same file again is no change.
// The start time is not compared: no other process can come behind the descriptors, and reading it would
// cost more with each thread that the caller makes.
func (p *Peer) Unchanged() error {
	p.mu.RLock()
	defer p.mu.RUnlock()
	if err := p.alive(); err != nil {
		return err
	}
	exe, err := p.exeID()
	if err != nil {
		return err
	}
	if exe != p.exe {
		return fmt.Errorf("process %d has executed another program: %w", p.pid, ErrPeerChanged)
	}
	return nil
}

// PodUID returns the pod that the caller's cgroups name, or "" if they name none. A process in a pod cannot choose the
// result, but one on the host may.
func (p *Peer) PodUID() (string, error) {
	cgroups, err := p.cgroups()
	if err != nil {
		return "", err
	}
	place, err := parseCgroups(cgroups)
	return place.PodUID, err
}

// NetworkNamespace identifies the network namespace of the caller's main thread, as stat(2) does. The kernel reuses the
// numbers, so compare them only with those of a namespace that is held open.
func (p *Peer) NetworkNamespace() (device, inode uint64, err error) {
	fd, err := p.handle("ns/net", 0)
	if err != nil {
		return 0, 0, err
	}
	defer unix.Close(fd)
	id, err := statID(fd, "", unix.AT_EMPTY_PATH)
	if err != nil {
		return 0, 0, p.procError("looking at its network namespace", err)
	}
	return unix.Mkdev(id.major, id.minor), id.inode, nil
}

// Close releases the descriptors. Later calls fail with ErrPeerChanged.
func (p *Peer) Close() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	var errs []error
	for _, fd := range []*int{&p.dir, &p.pidfd} {
		if *fd >= 0 {
			errs = append(errs, unix.Close(*fd))
			*fd = -1
		}
	}
	return errors.Join(errs...)
}

// alive polls the pidfd: it becomes readable when the last thread exits. A signal 0 would still reach a
// process that nobody has reaped.
func (p *Peer) alive() error {
	if p.pidfd < 0 {
		return fmt.Errorf("cannot attest the workload, because its connection or request has ended: %w", ErrPeerChanged)
	}
	fds := []unix.PollFd{{Fd: int32(p.pidfd), Events: unix.POLLIN}}
	ready, err := unix.Poll(fds, 0)
	for errors.Is(err, unix.EINTR) {
		ready, err = unix.Poll(fds, 0)
	}
	switch {
	case err != nil:
		return fmt.Errorf("%w: cannot check whether the calling process %d is still running (%v). Try again",
			identity.ErrUnavailable, p.pid, err)
	case ready > 0:
		return fmt.Errorf("process %d has exited: %w", p.pid, ErrPeerChanged)
	}
	return nil
}

func (p *Peer) startTime() (uint64, error) {
	stat, err := p.readFile("stat")
	if err != nil {
		return 0, err
	}
	start, err := parseStartTime(stat)
	if err != nil {
		return 0, fmt.Errorf("%w: process %d: %v", identity.ErrUnavailable, p.pid, err)
	}
	return start, nil
}

func (p *Peer) exeID() (fileID, error) {
	id, err := statID(p.dir, "exe", 0)
	if err != nil {
		return fileID{}, p.procError("looking at its executable", err)
	}
	return id, nil
}

// statID never asks a file server (AT_STATX_DONT_SYNC): on a FUSE or network file system the caller could
// make that last for ever.
func statID(dir int, name string, flags int) (fileID, error) {
	var st unix.Statx_t
	if err := unix.Statx(dir, name, flags|unix.AT_STATX_DONT_SYNC, unix.STATX_INO, &st); err != nil {
		return fileID{}, err
	}
	return fileID{st.Dev_major, st.Dev_minor, st.Ino}, nil
}

// handle opens a file of the process's /proc folder without opening what it stands for (O_PATH), to be
// closed by the caller.
func (p *Peer) handle(name string, flags int) (int, error) {
	p.mu.RLock()
	defer p.mu.RUnlock()
	if p.dir < 0 {
		return -1, fmt.Errorf("cannot attest the workload, because its connection or request has ended: %w",
			ErrPeerChanged)
	}
	fd, err := unix.Openat(p.dir, name, unix.O_PATH|unix.O_CLOEXEC|flags, 0)
	if err != nil {
		return -1, p.procError("opening its "+name, err)
	}
	return fd, nil
}

// exePath is the path of the executable as the process's own mount namespace names it.
func (p *Peer) exePath() (string, error) {
	p.mu.RLock()
	defer p.mu.RUnlock()
	if p.dir < 0 {
		return "", fmt.Errorf("cannot attest the workload, because its connection or request has ended: %w",
			ErrPeerChanged)
	}
	// The buffer starts small, because one for the longest path would double the stack of the call's goroutine.
	for size := 256; ; size *= 4 {
		buf := make([]byte, size)
		n, err := unix.Readlinkat(p.dir, "exe", buf)
		if err != nil {
			return "", p.procError("reading the path of its executable", err)
		}
		if n < size { // otherwise the path may be cut off
			return string(buf[:n]), nil
		}
	}
}

// cgroups is the content of the process's cgroup file.
func (p *Peer) cgroups() ([]byte, error) {
	p.mu.RLock()
	defer p.mu.RUnlock()
	return p.readFile("cgroup")
}

// confirmCpusetRoot fails if cgroups shows the process at the root of the version 1 hierarchy cpuset, although it is
// not there. The error is temporary, because the process may simply have been moved between the two reads.
func (p *Peer) confirmCpusetRoot(cgroups []byte) error {
	if !atCpusetRoot.Match(cgroups) {
		return nil
	}

	p.mu.RLock()
	defer p.mu.RUnlock()
	cpuset, err := p.readFile("cpuset")
	switch {
	case errors.Is(err, ErrPeerChanged): // the kernel lacks this file, or the process is gone, which Unchanged finds
		return nil
	case err == nil && string(cpuset) != "/\n":
		return fmt.Errorf("%w: the cgroups of process %d changed while the agent was reading them. Try again",
			identity.ErrUnavailable, p.pid)
	}
	return err
}

// thread is what the stat file of a process's main thread shows.
type thread struct {
	process process
	parent  int // its PID
	exiting bool
}

// mainThread reads the thread's own stat file, whose cost does not grow with the number of threads.
func (p *Peer) mainThread() (thread, error) {
	p.mu.RLock()
	defer p.mu.RUnlock()
	stat, err := p.readFile("task/" + strconv.Itoa(p.pid) + "/stat")
	if err != nil {
		return thread{}, err
	}

	parent, parentErr := statField(stat, 4)
	gone, goneErr := exiting(stat)
	started, startedErr := parseStartTime(stat)
	if err := cmp.Or(parentErr, goneErr, startedErr); err != nil {
		return thread{}, fmt.Errorf("%w: process %d: %v", identity.ErrUnavailable, p.pid, err)
	}
	return thread{process: process{p.pid, started}, parent: int(parent), exiting: gone}, nil
}

// readFile reads a small file in /proc/PID. The caller holds mu.
func (p *Peer) readFile(name string) ([]byte, error) {
	if p.dir < 0 {
		return nil, fmt.Errorf("cannot attest the workload, because its connection or request has ended: %w",
			ErrPeerChanged)
	}
	data, err := readProcFile(p.dir, name)
	if errors.Is(err, errTooLarge) {
		return nil, fmt.Errorf("%w: /proc/%d/%s is larger than %d bytes",
			identity.ErrUnauthenticated, p.pid, name, maxProcFile)
	}
	if err != nil {
		return nil, p.procError("reading its "+name, err)
	}
	return data, nil
}

// appArmorAdvice returns further sentences for a denied inspection if AppArmor confines the agent. The default profiles
// of container engines let a container inspect only processes with the same profile, whatever its capabilities.
func appArmorAdvice() string {
	label, _ := os.ReadFile("/proc/self/attr/apparmor/current") // missing without AppArmor
	profile, enforced := strings.CutSuffix(strings.TrimSpace(string(label)), " (enforce)")
	if !enforced {
		return ""
	}
	return fmt.Sprintf(". AppArmor also confines the agent, with the profile %q. To serve privileged containers or "+
		"processes of the host, give the agent's container the security option apparmor=unconfined", profile)
}

// procError says why /proc refused: the process has ended, or the agent may not look.
func (p *Peer) procError(doing string, err error) error {
	switch {
	case errors.Is(err, unix.ENOENT), errors.Is(err, unix.ESRCH):
		return fmt.Errorf("process %d: %s: %v: %w", p.pid, doing, err, ErrPeerChanged)
	case errors.Is(err, unix.EACCES), errors.Is(err, unix.EPERM):
		return fmt.Errorf("%w: cannot inspect process %d of user %d (%s: %v). The agent must run as root with "+
			"CAP_SYS_PTRACE, or as the same user if the process allows ptrace%s",
			identity.ErrUnavailable, p.pid, p.uid, doing, err, appArmorAdvice())
	}
	return fmt.Errorf("%w: process %d: %s: %v", identity.ErrUnavailable, p.pid, doing, err)
}

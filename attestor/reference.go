package attestor

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
)

// PeerFromPID pins the process that has this PID now, for a broker. Its user and group are those that it has now; see
// SameUser. The error wraps ErrPeerChanged if there is no such process.
func PeerFromPID(pid int) (*Peer, error) {
	p := &Peer{pid: pid, pidfd: -1, dir: -1}
	fd, err := unix.PidfdOpen(pid, 0)
	if errors.Is(err, unix.EINVAL) { // a thread that is not the first
		err = unix.ESRCH
	}
	if err != nil {
		return nil, p.procError("opening a pidfd (needs Linux 5.3)", err)
	}
	p.pidfd = fd
	if err = p.open(); err == nil {
		p.uid, p.gid, err = p.user()
	}
	if err != nil {
		p.Close()
		return nil, err
	}
	return p, nil
}

// SameUser returns an error that wraps ErrPeerChanged if the process has changed its user or group since it was pinned.
func (p *Peer) SameUser() error {
	uid, gid, err := p.user()
	if errors.Is(err, identity.ErrDenied) || err == nil && (uid != p.uid || gid != p.gid) {
		return fmt.Errorf("process %d is no longer running as its original user and group: %w", p.pid, ErrPeerChanged)
	}
	return err
}

func (p *Peer) user() (uid, gid uint32, err error) {
	p.mu.RLock()
	defer p.mu.RUnlock()
	status, err := p.readFile("status")
	if err != nil {
		return 0, 0, err
	}
	if uid, err = soleID(status, "Uid:"); err == nil {
		gid, err = soleID(status, "Gid:")
	}
	return uid, gid, err
}

// soleID reads a user or group from a status file. It refuses a process whose real and effective IDs differ. Anyone can
// start a setuid program, which would never call for itself, and a broker would then give him its owner's identity.
func soleID(status []byte, name string) (uint32, error) {
	for line := range bytes.Lines(status) {
		if f := bytes.Fields(line); len(f) == 5 && string(f[0]) == name {
			n, err := strconv.ParseUint(string(f[2]), 10, 32)
			if err != nil {
				break
			}
			if !bytes.Equal(f[1], f[2]) {
				return 0, fmt.Errorf("%w: the process runs a setuid or setgid program, so it cannot be attested",
					identity.ErrDenied)
			}
			return uint32(n), nil
		}
	}
	return 0, fmt.Errorf("%w: /proc/PID/status has no valid %q line", identity.ErrUnavailable, name)
}

// Wait returns an error that wraps ErrPeerChanged as soon as the process exits, or ctx's error. It holds one more
// descriptor and no thread.
func (p *Peer) Wait(ctx context.Context) error {
	p.mu.RLock()
	fd, err := unix.FcntlInt(uintptr(p.pidfd), unix.F_DUPFD_CLOEXEC, 0)
	p.mu.RUnlock()
	if err != nil {
		return p.procError("copying its pidfd", err)
	}
	err = unix.SetNonblock(fd, true) // so that Go's poller takes it
	f := os.NewFile(uintptr(fd), "pidfd")
	defer f.Close()
	raw, rawErr := f.SyscallConn()
	if err := errors.Join(err, rawErr); err != nil {
		return p.procError("watching its pidfd", err)
	}
	defer context.AfterFunc(ctx, func() { f.Close() })()
	var gone error
	err = raw.Read(func(uintptr) bool { gone = p.Alive(); return gone != nil })
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case err != nil:
		return p.procError("watching its pidfd", err)
	}
	return gone
}

// SharesPIDs reports whether a PID means the same process to the peer and to this process.
func (p *Peer) SharesPIDs() bool {
	fd, err := p.handle("ns/pid", 0)
	if err != nil {
		return false
	}
	defer unix.Close(fd)
	its, err := statID(fd, "", unix.AT_EMPTY_PATH)
	ours, ourErr := statID(unix.AT_FDCWD, "/proc/self/ns/pid", 0)
	return err == nil && ourErr == nil && its == ours
}

package capture

import (
	"errors"
	"fmt"
	"os"
	"runtime"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/attestor"
)

// ownPath names the thread and not the process, whose main thread may be in a pod's namespace for a moment.
const ownPath = "/proc/thread-self/ns/net"

// fileID tells namespaces apart for as long as both exist.
type fileID struct {
	device, inode uint64
}

// identify never asks a file server, which the caller may control.
func identify(dir int, path string) (fileID, error) {
	var st unix.Statx_t
	err := unix.Statx(dir, path, unix.AT_EMPTY_PATH|unix.AT_STATX_DONT_SYNC, unix.STATX_INO, &st)
	return fileID{unix.Mkdev(st.Dev_major, st.Dev_minor), st.Ino}, err
}

// checkNamespace returns nil if fd is the peer's network namespace, and neither the host's nor the agent's.
// writeRules refuses one that another pod has had captured.
func (s *Server) checkNamespace(fd int, peer *attestor.Peer) error {
	own, err := identify(unix.AT_FDCWD, ownPath)
	if err != nil {
		return fmt.Errorf("inspecting the agent's network namespace: %w", err)
	}
	host, err := identify(unix.AT_FDCWD, s.hostPath)
	if err != nil {
		return fmt.Errorf("cannot inspect the host's network namespace (%w). The agent must be privileged, with "+
			"hostPID: true", err)
	}
	// The device comes first: on any other file, the ioctl would go to a driver or server of the caller's choice.
	got, err := identify(fd, "")
	if err != nil || got.device != own.device {
		return errors.New("cannot redirect the pod's connections to the mesh proxy, because the file descriptor that " +
			"the proxy sent is not a namespace. This is probably a bug in the proxy")
	}
	if kind, err := unix.IoctlRetInt(fd, unix.NS_GET_NSTYPE); err != nil || kind != unix.CLONE_NEWNET {
		return errors.New("cannot redirect the pod's connections to the mesh proxy, because the file descriptor that " +
			"the proxy sent is not a network namespace. This is probably a bug in the proxy")
	}
	switch got {
	case host:
		return errors.New("the pod uses the host's network namespace. A pod with hostNetwork: true cannot be in the " +
			"mesh")
	case own:
		return errors.New("cannot redirect connections to the proxy, because the proxy runs in the agent's own " +
			"network namespace instead of a separate pod's")
	}
	device, inode, err := peer.NetworkNamespace()
	if err != nil {
		return err
	}
	if got != (fileID{device, inode}) {
		return errors.New("the mesh proxy does not run in the network namespace that it sent. A proxy may only " +
			"redirect its own pod's connections")
	}
	return nil
}

// inNamespace runs do on a thread in the network namespace fd. Goroutines that do starts run outside of it.
func inNamespace(fd int, do func() error) error {
	return onOwnThread(func() error { return unix.Setns(fd, unix.CLONE_NEWNET) }, do)
}

// inNewNamespace is inNamespace for an empty namespace that ends afterwards.
func inNewNamespace(do func() error) error {
	return onOwnThread(func() error { return unix.Unshare(unix.CLONE_NEWNET) }, do)
}

func onOwnThread(enter, do func() error) error {
	result := make(chan error)
	go func() {
		// While the thread is locked, the runtime runs nothing else on it and clones no thread from it. If it cannot
		// return, it stays locked, and so ends with this goroutine.
		runtime.LockOSThread()
		returned, err := visit(enter, do)
		if returned {
			runtime.UnlockOSThread()
		}
		result <- err
	}()
	return <-result
}

func visit(enter, do func() error) (returned bool, err error) {
	own, err := unix.Open(ownPath, unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return true, fmt.Errorf("opening the agent's network namespace: %w", err)
	}
	defer unix.Close(own)
	if err := enter(); err != nil {
		return true, fmt.Errorf("cannot enter the pod's network namespace (%w). The agent must be privileged", err)
	}
	err = do()
	return unix.Setns(own, unix.CLONE_NEWNET) == nil, err
}

// tuneTracking sets up connection tracking and TCP in the thread's namespace.
//
// The program and the proxy dial the same destinations from the same range of ports. The kernel lets a new connection
// take over the entry of one that closed in order. After a reset or an unanswered SYN it keeps the entry instead, with
// the old decision whether to redirect. The guards refuse a connection that inherits the wrong decision, and short
// timeouts keep that from happening.
//
// The proxy picks the source ports of its calls to the program. If each rested for a minute in TIME-WAIT, the program
// could take fewer than 500 connections a second from one address.
func tuneTracking() error {
	const tracking = "netfilter/nf_conntrack_tcp_"
	var errs []error
	for name, value := range map[string]string{
		tracking + "timeout_close":    "0",
		tracking + "timeout_syn_sent": "5",
		tracking + "be_liberal":       "1", // a packet that seems outside the window is still translated, not dropped
		"ipv4/tcp_tw_reuse":           "1", // also for IPv6
	} {
		errs = append(errs, os.WriteFile("/proc/sys/net/"+name, []byte(value), 0))
	}
	return errors.Join(errs...)
}

package node

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

// Machine is the place in a cluster for a node that runs elsewhere, such as in a virtual machine. The caller starts
// that node's container runtime, kubelet and kube-proxy.
type Machine struct {
	Name              string
	Address           string // in the /16 of the first node's Address
	FirstPod, LastPod string
	// Tap is connected to the first node's bridge. The caller closes it.
	Tap *os.File
}

// ReserveMachine writes the files of a further node into dir, where that node will see them as seenAt. They are
// pki/ca.crt, pki/kubelet.crt with its key, pki/kubelet.kubeconfig, and kube-proxy.kubeconfig.
func (n *Node) ReserveMachine(ctx context.Context, dir, seenAt string) (Machine, error) {
	const index = 50 // after all workers
	w := &Node{conf: Config{Dir: dir}, first: n, index: index}
	m := Machine{Name: w.Name(), Address: w.address()}
	m.FirstPod, m.LastPod = w.podRange()

	if err := w.writeCredentials(); err != nil {
		return Machine{}, fmt.Errorf("making the credentials of %s: %w", m.Name, err)
	}
	kubeconfig, err := os.ReadFile(w.path("pki/kubelet.kubeconfig"))
	if err != nil {
		return Machine{}, err
	}
	flat, err := n.Run(ctx, "", component("kubectl"), "--kubeconfig", n.Kubeconfig(), "config", "view", "--flatten")
	if err != nil {
		return Machine{}, err
	}
	if err := errors.Join(writeFile(w.path("kube-proxy.kubeconfig"), flat, 0o600),
		writeFile(w.path("pki/kubelet.kubeconfig"), strings.ReplaceAll(string(kubeconfig), dir, seenAt), 0o600),
	); err != nil {
		return Machine{}, err
	}

	if err := n.Enter(func() (err error) {
		m.Tap, err = openTap("machine")
		return err
	}); err != nil {
		return Machine{}, fmt.Errorf("creating a tap device: %w", err)
	}
	_, err = n.Run(ctx, "", "ip", "link", "set", "machine", "master", Bridge, "up")
	return m, err
}

// openTap creates a tap device in the calling thread's network namespace.
func openTap(name string) (*os.File, error) {
	request, err := unix.NewIfreq(name)
	if err != nil {
		return nil, err
	}
	request.SetUint16(unix.IFF_TAP | unix.IFF_NO_PI)

	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	if err := unix.IoctlIfreq(fd, unix.TUNSETIFF, request); err != nil {
		return nil, errors.Join(err, unix.Close(fd))
	}
	return os.NewFile(uintptr(fd), name), nil
}

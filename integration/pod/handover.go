package main

import (
	"fmt"
	"io"
	"net"
	"os"

	"golang.org/x/sys/unix"
)

// handOver asks the agent at a volume's socket to capture the namespace in a file, and prints the answer.
func handOver(socket, namespace string) error {
	f, err := os.Open(namespace)
	if err != nil {
		return err
	}
	defer f.Close()
	c, err := net.DialUnix("unix", nil, &net.UnixAddr{Name: socket})
	if err != nil {
		return err
	}
	defer c.Close()
	request := fmt.Appendf(nil, `{"version":1,"uid":%d,"outbound":4810,"inbound":4811,"probe":4812}`, os.Geteuid())
	if _, _, err := c.WriteMsgUnix(request, unix.UnixRights(int(f.Fd())), nil); err != nil {
		return err
	}
	if err := c.CloseWrite(); err != nil {
		return err
	}
	_, err = io.Copy(os.Stdout, c)
	return err
}

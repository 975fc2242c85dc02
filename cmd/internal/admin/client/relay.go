package client

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"os/exec"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"countersign.io/countersign/identity"
)

// Relay copies between a member's admin socket and the standard streams, until the member closes the connection. It
// gives nothing to whoever runs it that the socket does not give them.
func Relay(ctx context.Context, socket string, in io.Reader, out io.Writer) error {
	path, err := AdminSocket(socket)
	if err != nil {
		return err
	}
	conn, err := new(net.Dialer).DialContext(ctx, "unix", path)
	if err != nil {
		return fmt.Errorf("%w: %v", identity.ErrUnavailable, err)
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	go func() {
		_, _ = io.Copy(conn, in) // the caller notices by its calls
		conn.Close()
	}()
	_, _ = io.Copy(out, conn)
	return nil
}

// dialRelay connects through a command that runs Relay beside a member.
func dialRelay(command []string) (*Link, error) {
	l := &Link{where: strings.Join(command, " "), relayed: true}
	var err error
	l.Conn, err = l.failed.dial("passthrough:///member", insecure.NewCredentials(),
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return l.startRelay(command) }))
	return l, err
}

// startRelay runs the command until the connection is closed. If the command fails, the Link has its message before
// the connection ends.
func (l *Link) startRelay(command []string) (net.Conn, error) {
	near, far := net.Pipe()
	ctx, stop := context.WithCancel(context.Background())
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	var faults bytes.Buffer
	cmd.Stdout, cmd.Stderr, cmd.WaitDelay = far, &faults, time.Second
	stdin, err := cmd.StdinPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		stop()
		return nil, err
	}
	go func() {
		if _, err := io.Copy(stdin, far); err == nil { // the connection was closed
			stdin.Close()
			stop()
		}
	}()
	go func() {
		defer stop()
		if err := cmd.Wait(); err != nil {
			said := fmt.Sprintf("%v: %.1000s", err, strings.TrimSpace(faults.String()))
			l.relayFault.Store(&said)
		}
		far.Close()
	}()
	return near, nil
}

package agent

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
)

// StartSidecar runs a sidecar within this process, for a command that has no agent. Its socket is in a new folder that
// only this user can enter. It runs until stop is called, even if ctx ends, because exec outlasts a signal.
func StartSidecar(ctx context.Context, c Sidecar) (endpoint string, stop func(), err error) {
	dir, err := os.MkdirTemp("", "countersign-")
	if err != nil {
		return "", nil, fmt.Errorf("cannot create a directory for the Workload API socket (%w). Set $TMPDIR to a "+
			"writable directory", err)
	}
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	ready, ended := make(chan struct{}), make(chan struct{})
	c.Socket, c.NoHealth, c.Ready = filepath.Join(dir, "agent.sock"), true, func() { close(ready) }
	c.isEmbedded = true
	var runErr error
	go func() {
		defer close(ended)
		runErr = RunSidecar(ctx, c)
	}()
	stop = func() {
		cancel()
		<-ended
		_ = os.RemoveAll(dir) // it holds nothing but the socket
	}
	select {
	case <-ready:
		return "unix://" + c.Socket, stop, nil
	case <-ended:
		stop()
		return "", nil, runErr
	}
}

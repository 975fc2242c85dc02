package kms

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/internal/network/peercred"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/workloadapi"
)

// checkEvery is how often the socket's file is looked for. inotify would miss a folder that was moved or unmounted.
const checkEvery = 3 * time.Second

func listen(path string) (net.Listener, error) {
	l, err := workloadapi.Listen(path, 0o600)
	if err != nil {
		return nil, listenError{err}
	}
	return ownerOnly{l, uint32(os.Geteuid())}, nil
}

// serve accepts connections until ctx ends. If the socket is removed, as with the runtime folder of a stopped agent,
// it binds it again and keeps the open connections. A restart would forget the key ID, which an outage needs.
func serve(ctx context.Context, server *grpc.Server, l net.Listener, c Config) error {
	watching, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	var serving sync.WaitGroup
	defer serving.Wait()
	defer server.Stop()
	start := func(l net.Listener) {
		serving.Go(func() {
			if err := server.Serve(l); !errors.Is(err, net.ErrClosed) { // a closed listener has been replaced
				fail(err)
			}
		})
	}
	start(l)
	task.Task{
		Name: "recreate the KMS socket", Backoff: retry.Backoff{Min: checkEvery, Max: checkEvery}, Log: c.Log,
		Level: slog.LevelError, Message: "the KMS socket was removed, so no API server can connect: trying again",
	}.Every(watching, checkEvery, func(context.Context) error {
		if _, err := os.Lstat(c.Socket); !errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		next, err := listen(c.Socket)
		if err != nil {
			return err
		}
		l.Close()
		l = next
		start(l)
		c.Log.Warn("the KMS socket was removed: it has been created again", "socket", c.Socket)
		return nil
	})
	if ctx.Err() != nil {
		return nil
	}
	return fmt.Errorf("serving %s: %w", c.Socket, context.Cause(watching))
}

// listenError calls the socket by its name here.
type listenError struct{ error }

func (e listenError) Error() string {
	return strings.ReplaceAll(e.error.Error(), "Workload API", "KMS")
}
func (e listenError) Unwrap() error { return e.error }

// ownerOnly accepts only root and one user. The API has no credentials, so whoever connects can decrypt, and the
// socket gets its mode only after it was bound.
type ownerOnly struct {
	net.Listener
	uid uint32
}

func (l ownerOnly) Accept() (net.Conn, error) {
	for {
		c, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if peer, err := peercred.Of(c); err == nil && (peer.Uid == 0 || peer.Uid == l.uid) {
			return c, nil
		}
		c.Close()
	}
}

package workloadapi

import (
	"context"
	"errors"
	"net"
	"os"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

// ListenWhenFree is Listen for a path that another program, such as SPIRE, may still be using. It never takes the path
// from a live process, but waits until it can bind or ctx ends. It passes each new reason for waiting to blocked.
func (s *Server) ListenWhenFree(ctx context.Context, path string, mode os.FileMode,
	blocked func(error)) (net.Listener, error) {
	l, err := s.listenWhenFree(ctx, path, mode, blocked)
	if err != nil {
		return nil, err // and not a nil *socket
	}
	return l, nil
}

func (s *Server) listenWhenFree(ctx context.Context, path string, mode os.FileMode,
	blocked func(error)) (*socket, error) {
	for last := ""; ; {
		l, err := s.listen(path, mode)
		if err == nil {
			return l, nil
		}
		if err.Error() != last {
			last = err.Error()
			blocked(err)
		}
		if !retry.Sleep(ctx, s.checkEvery) {
			return nil, ctx.Err()
		}
	}
}

// ServeAlso serves the callers of a further socket exactly as those of Config.Path, once no other process listens
// there. It begins when Run does, and returns when the Server stops.
func (s *Server) ServeAlso(path string) {
	select {
	case <-s.started:
	case <-s.stopping.Done():
		return
	}
	log := s.log.With("socket", path)
	task.Task{
		Name: "serve a further Workload API socket", Subject: path,
		Log: log, Message: "cannot serve an additional Workload API socket: trying again",
		Backoff: retry.Backoff{Min: s.checkEvery, Max: s.checkEvery},
	}.Run(s.background, func(ctx context.Context, healthy func()) error {
		ctx, fail := context.WithCancelCause(ctx)
		defer fail(nil)
		socket, err := s.listenWhenFree(ctx, path, 0o777, func(err error) {
			if !errors.Is(err, identity.ErrExists) {
				fail(err)
				return
			}
			healthy() // during a migration, the other program is expected to hold the path for a long time
			log.Warn("an additional Workload API socket cannot be opened yet: waiting", "error", err)
		})
		if err != nil {
			return context.Cause(ctx)
		}
		healthy()
		log.Info("serving the Workload API on an additional socket")
		err = s.grpc.Serve(&listener{socket: socket, server: s, private: s.listener.private}) // which closes the socket
		if s.stopping.Err() != nil {
			return task.ErrFinished
		}
		return err
	})
}

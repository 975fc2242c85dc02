// Package idle provides idle timeouts for transfers of unbounded size. With a fixed deadline, such a transfer fails at
// every attempt once it is large enough or the link is slow enough.
package idle

import (
	"context"
	"io"
	"time"
)

type progressKey struct{}

// WithTimeout returns a context that is cancelled with the cause once the timeout passes without a call of Progress.
func WithTimeout(ctx context.Context, timeout time.Duration, cause error) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(timeout, func() { cancel(cause) })
	progress := func() { timer.Reset(timeout) }
	return context.WithValue(ctx, progressKey{}, progress), func() {
		timer.Stop()
		cancel(nil)
	}
}

// Progress restarts the innermost idle timeout of ctx, if it has one.
func Progress(ctx context.Context) {
	if progress, ok := ctx.Value(progressKey{}).(func()); ok {
		progress()
	}
}

// Writer returns a writer that calls Progress after each write to w.
func Writer(ctx context.Context, w io.Writer) io.Writer { return writer{ctx, w} }

type writer struct {
	ctx context.Context
	to  io.Writer
}

func (w writer) Write(p []byte) (int, error) {
	defer Progress(w.ctx)
	return w.to.Write(p)
}

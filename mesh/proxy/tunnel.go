package proxy

import (
	"io"
	"sync/atomic"
	"time"
)

// stream is one side of a tunnel.
type stream interface {
	io.Writer
	// next waits for data. It may return a buffer together with an error, and the caller MUST release that buffer. The
	// error MUST be io.EOF only if the other side has ended its direction on purpose.
	next() (*buffer, error)
	CloseWrite() error
	SetWriteDeadline(time.Time) error
	awaitSent()
	flush()
}

// tunnel copies bytes in both directions, each until its own end.
type tunnel struct {
	conn *conn
	// peerEnded, if set, is called when nothing more will be read from the peer, with the error of the last read.
	peerEnded func(error)

	moved, failed, oneEnded atomic.Bool
}

func (t *tunnel) start(peer, program stream) {
	go t.run(program, peer, t.peerEnded)
	go t.run(peer, program, nil)
}

func (t *tunnel) run(to, from stream, ended func(error)) {
	var readErr, writeErr error
	for readErr == nil && writeErr == nil {
		var b *buffer
		if b, readErr = from.next(); b != nil {
			if len(b.data) > 0 {
				_, writeErr = to.Write(b.data)
				t.moved.Store(true)
			}
			b.release()
		}
	}
	if ended != nil {
		ended(readErr)
	}
	t.end(to, from, readErr, writeErr)
}

// end passes on how one direction has ended. The second call finishes the connection.
func (t *tunnel) end(to, from stream, readErr, writeErr error) {
	switch {
	case writeErr != nil:
		// That side may have answered before it went away. The other direction passes the answer on and then ends.
		t.failed.Store(true)
		_ = from.SetWriteDeadline(time.Now().Add(lastWords))
	case readErr == io.EOF:
		_ = to.CloseWrite() // if that side is gone, the other direction learns how it went
	default:
		// The sender may have closed in good faith, only without close_notify. So the reader can take its time, as in
		// plain TCP. If it writes instead, the other direction fails and sets a deadline.
		t.conn.halfClosed(&t.moved)
		to.flush()
		t.conn.abort()
	}
	if !t.oneEnded.Swap(true) {
		t.conn.halfClosed(&t.moved)
		return
	}
	if t.failed.Load() {
		to.awaitSent()
		from.awaitSent()
	}
	t.conn.finish(!t.failed.Load())
}

package proxy

import (
	"bufio"
	"cmp"
	"errors"
	"io"
	"math"
	"time"
)

const (
	// httpIdleTimeout ends a silent connection that the program has not taken over, and so cannot end by itself.
	httpIdleTimeout = 10 * time.Minute
	maxResponseHead = 1 << 20
	unlimited       = math.MaxInt64
)

var errHeadTooLarge = errors.New("the header is too large")

// writeError marks a failure of the receiving side of one direction.
type writeError struct{ error }

// endRelay ends one direction of an HTTP relay in the same way as that of a plain tunnel.
func (t *tunnel) endRelay(to, from stream, err error) {
	if _, ok := errors.AsType[writeError](err); ok {
		t.end(to, from, nil, err)
	} else {
		t.end(to, from, err, nil)
	}
}

// input reads one direction of an HTTP relay. It belongs to one goroutine, and holds no buffer while it waits.
type input struct {
	tunnel *tunnel
	from   stream
	socket *socket // below from
	// flush is called before each wait. So nothing is held back, and what arrived in one read leaves in one write.
	flush func() error

	buf     *buffer
	pos     int   // of the next byte in buf
	pending error // arrived together with buf
	err     error // the first that was returned; it is final

	timeout time.Duration // see limitTime
	armed   bool

	// During parse.
	allowance int64
	copyTo    io.Writer
	copied    int // position in buf
}

func newInput(t *tunnel, from stream, s *socket, flush func() error) *input {
	return &input{tunnel: t, from: from, socket: s, flush: flush, allowance: unlimited}
}

// buffered returns what can be read without waiting.
func (in *input) buffered() []byte {
	if in.buf == nil {
		return nil
	}
	return in.buf.data[in.pos:]
}

// fill waits until something is buffered.
func (in *input) fill() error {
	for in.err == nil && len(in.buffered()) == 0 {
		if in.buf != nil {
			in.copyConsumed()
			in.buf.release()
			in.buf, in.pos, in.copied = nil, 0, 0
		}
		if in.err = cmp.Or(in.err, in.flush(), in.pending); in.err != nil {
			break
		}
		if in.timeout > 0 && !in.armed {
			in.armed = true
			_ = in.socket.SetReadDeadline(time.Now().Add(in.timeout))
		}
		in.buf, in.pending = in.from.next()
		in.tunnel.moved.Store(true)
	}
	return in.err
}

// limitTime gives all following reads together d, from the first that has to wait. Zero removes the limit.
func (in *input) limitTime(d time.Duration) {
	if in.armed {
		_ = in.socket.SetReadDeadline(time.Time{})
	}
	in.timeout, in.armed = d, false
}

func (in *input) Read(p []byte) (int, error) {
	if in.allowance == 0 && in.err == nil {
		in.err = errHeadTooLarge
	}
	if err := in.fill(); err != nil {
		return 0, err
	}
	n := copy(p[:min(int64(len(p)), in.allowance)], in.buffered())
	in.pos += n
	in.allowance -= int64(n)
	return n, nil
}

// parse lends a bufio.Reader over at most limit bytes to a parser of the standard library, and afterwards takes back
// what that has read ahead. The bytes that the parser consumes also go to copyTo, unless it is nil. A failure of the
// connection takes precedence over the parser's error.
func (in *input) parse(limit int64, copyTo io.Writer, parser func(*bufio.Reader) error) error {
	pool := &in.socket.all.readers
	r, ok := pool.Get().(*bufio.Reader)
	if !ok {
		r = bufio.NewReader(nil)
	}
	r.Reset(in)
	in.allowance, in.copyTo, in.copied = limit, copyTo, in.pos
	err := parser(r)
	// A parser asks for more only when it needs all that it has, so what is left came from the current buffer.
	if err = cmp.Or(in.err, err); err == nil && r.Buffered() > in.pos-in.copied {
		err = errors.New("internal error: the HTTP parser read past the end of the message")
	} else if err == nil {
		in.pos -= r.Buffered()
		in.copyConsumed()
		err = in.err
	}
	in.allowance, in.copyTo = unlimited, nil
	r.Reset(nil)
	pool.Put(r)
	return err
}

func (in *input) copyConsumed() {
	if in.copyTo != nil && in.pos > in.copied {
		_, in.err = in.copyTo.Write(in.buf.data[in.copied:in.pos])
	}
}

// relay passes on n bytes unchanged.
func (in *input) relay(to *output, n int64) error {
	for n > 0 {
		if err := in.fill(); err != nil {
			return err
		}
		data := in.buffered()
		data = data[:min(int64(len(data)), n)]
		to.add(data)
		in.pos += len(data)
		n -= int64(len(data))
	}
	return nil
}

// output collects the writes to one side until flush. It holds no buffer in between.
type output struct {
	to      io.Writer
	buffers *buffers
	buf     *buffer
	err     error // a writeError; it is final
}

func (o *output) Write(p []byte) (int, error) {
	o.add(p)
	return len(p), o.err
}

// add leaves it to flush to report a failure.
func (o *output) add(p []byte) {
	if o.buf != nil && len(o.buf.data)+len(p) > maxRead {
		_ = o.flush()
	}
	switch old := o.buf; {
	case old == nil && len(p) > 2*recordPayload: // not worth a copy
		o.send(p)
		return
	case old == nil:
		o.buf = o.buffers.get(len(p))
	case len(old.data)+len(p) > len(old.room):
		o.buf = o.buffers.get(len(old.data) + len(p))
		o.buf.data = append(o.buf.data, old.data...)
		old.release()
	}
	o.buf.data = append(o.buf.data, p...)
}

func (o *output) flush() error {
	if o.buf != nil {
		o.send(o.buf.data)
		o.buf.release()
		o.buf = nil
	}
	return o.err
}

func (o *output) send(p []byte) {
	if o.err != nil {
		return
	}
	if _, err := o.to.Write(p); err != nil {
		o.err = writeError{err}
	}
}

package proxy

import (
	"bufio"
	"io"
	"math"
	"net/http"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

// observer parses a copy of what a client sends, to count its requests for shadow rules. The bytes themselves pass
// untouched. The parser waits for nothing but the copy, so it cannot stall the connection.
type observer struct {
	stream
	copy *io.PipeWriter // nil once the parser has given up
	done chan struct{}
}

func (c *conn) observe(client stream) *observer {
	r, w := io.Pipe()
	o := &observer{stream: client, copy: w, done: make(chan struct{})}
	go func() {
		defer close(o.done)
		defer r.Close()
		readRequests(r, c.p.cfg.Limits.HeaderBytes, c.recordObserved)
	}()
	return o
}

func (o *observer) next() (*buffer, error) {
	b, err := o.stream.next()
	if b != nil && len(b.data) > 0 && o.copy != nil {
		if _, err := o.copy.Write(b.data); err != nil {
			o.copy = nil
		}
	}
	return b, err
}

func (o *observer) stop(error) {
	if o.copy != nil {
		o.copy.Close()
	}
	<-o.done
}

// recordObserved counts a request that has passed. Nil stands for a connection that does not carry HTTP, which a shadow
// HTTP rule would deny.
func (c *conn) recordObserved(r *http.Request) {
	s, now := c.p.state.Load(), c.p.cfg.Now()
	d := c.decide(s, nil, now)
	if d.Verdict != intention.Allowed {
		return // the connection is being cut
	}
	if r == nil {
		c.record(identity.TrafficRequest, nil, d, c.shadow(s, &intention.Request{}, now))
		return
	}
	request := intention.Normalize(r, "")
	decided := &request
	if request.Refusal() != "" {
		decided = &intention.Request{} // so that the denial names a shadow rule
	}
	c.record(identity.TrafficRequest, &request, d, c.shadow(s, decided, now))
}

// readRequests calls seen for the head of each request in a client's stream, or once with nil if the stream does not
// start with one. It returns at the first thing that it does not understand.
func readRequests(from io.Reader, headerBytes int, seen func(*http.Request)) {
	limit := &io.LimitedReader{R: from}
	in := bufio.NewReader(limit)
	for first := true; ; first = false {
		limit.N = int64(headerBytes + in.Size())
		start, err := in.Peek(1)
		if err != nil {
			return
		}
		var r *http.Request
		if 'A' <= start[0] && start[0] <= 'z' { // a binary protocol may never send the end of a line
			r, _ = http.ReadRequest(in)
		}
		if r == nil {
			if first {
				seen(nil)
			}
			return
		}
		limit.N = math.MaxInt64
		if r.Method == "PRI" {
			_, _ = in.Discard(len(prefaceRest))
			readStreams(in, headerBytes, seen)
			return
		}
		seen(r)
		if _, err := io.Copy(io.Discard, r.Body); err != nil {
			return
		}
	}
}

// readStreams reads the frames after the preface of HTTP/2.
func readStreams(in io.Reader, headerBytes int, seen func(*http.Request)) {
	frames := http2.NewFramer(io.Discard, in)
	frames.SetMaxReadFrameSize(1 << 20)
	frames.MaxHeaderListSize = uint32(headerBytes)
	frames.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	frames.ReadMetaHeaders.SetAllowedMaxDynamicTableSize(64 << 10) // the program's settings are not seen here
	for {
		frame, err := frames.ReadFrame()
		if err != nil {
			return
		}
		f, ok := frame.(*http2.MetaHeadersFrame)
		if !ok || f.PseudoValue("method") == "" {
			continue
		}
		r, _ := http2Request(f)
		seen(r)
	}
}

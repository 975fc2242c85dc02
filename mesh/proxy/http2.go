package proxy

import (
	"cmp"
	"context"
	"errors"
	"io"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/time/rate"
)

const (
	// The client's preface starts like an HTTP/1 request.
	prefaceHead, prefaceRest = "PRI * HTTP/2.0\r\n\r\n", "SM\r\n\r\n"

	errProtocol = http2.ConnectionError(http2.ErrCodeProtocol)
)

// http2Relay joins a client's connection to one connection to the program, frame by frame, with a goroutine for each
// direction. Streams keep their IDs. Settings, flow control, pings, resets and GOAWAY are between the two ends, so the
// relay queues no data. Header blocks are decoded and encoded again, so the program receives exactly the fields that
// were decided. It never learns of a denied stream.
type http2Relay struct {
	*tunnel
	client, program *http2Side
	gate            *prefaceGate
	xfcc            string
	clientUsesTLS   bool        // the client made the TLS connection itself, without an outbound proxy
	unused          *time.Timer // runs until the first allowed request
	closing         atomic.Bool

	goAwayID uint32 // guarded by client.mu: the lowest that the client was told

	mu       sync.Mutex // never held while writing; taken after a side's mu and before the conn's
	streams  map[uint32]*http2Stream
	memory   int64  // of streams
	lastID   uint32 // the highest that the client has used
	lastOwn  uint32 // the highest that the proxy has refused or ended
	resets   resetBudget
	draining bool
	drainDue bool // the drain begins with the first stream
}

// serveHTTP2 takes over a connection from which prefaceHead has been read.
func serveHTTP2(t *tunnel, client *secure, in *input) {
	c, limits := t.conn, &t.conn.p.cfg.Limits
	if !c.p.memory.charge(c, http2Memory) {
		c.cut(refusal(reasonLimit))
		c.finish(false)
		return
	}
	h := &http2Relay{
		tunnel: t, client: newHTTP2Side(in, limits.HeaderBytes, limits.HeaderTimeout), xfcc: c.xfcc(),
		clientUsesTLS: client.tls.ConnectionState().NegotiatedProtocol == http2.NextProtoTLS,
		resets:        resetBudget{limiter: rate.NewLimiter(resetsPerSecond, resetBurst)},
		goAwayID:      math.MaxInt32, streams: map[uint32]*http2Stream{},
	}
	if settings, err := h.readClientPreface(); err != nil {
		c.recordNotHTTP()
		c.finish(false)
	} else if err := h.connect(settings); err != nil {
		c.programFailed(err)
		c.finish(false)
	} else {
		h.unused = time.AfterFunc(httpIdleTimeout, h.retire)
		defer h.unused.Stop()
		go h.relayProgram()
		h.relayClient()
	}
}

func (h *http2Relay) readClientPreface() ([]http2.Setting, error) {
	h.client.in.limitTime(h.client.headerTimeout)
	defer h.client.in.limitTime(0)
	var rest [len(prefaceRest)]byte
	if _, err := io.ReadFull(h.client.in, rest[:]); err != nil || string(rest[:]) != prefaceRest {
		return nil, errProtocol
	}
	return h.client.readPreface()
}

// connect sends the preface to the program. All that follows it goes through the gate.
func (h *http2Relay) connect(settings []http2.Setting) error {
	s, err := h.conn.dialProgram()
	if err != nil {
		return err
	}
	h.program = newHTTP2Side(newInput(h.tunnel, s, s, h.client.flush), maxResponseHead, 0)
	h.client.in.flush = h.program.flush
	h.program.out.add([]byte(http2.ClientPreface))
	_ = h.program.writer.WriteSettings(append(settings, http2.Setting{ID: http2.SettingEnablePush, Val: 0})...)
	if err := h.program.flush(); err != nil {
		return err
	}
	h.gate = &prefaceGate{to: s, limit: h.conn.p.cfg.Limits.HeaderBytes + maxFrameSize, decided: make(chan struct{})}
	h.program.out.to, h.client.awaitsPreface = h.gate, true
	return nil
}

func (h *http2Relay) relayClient() {
	err := h.gate.await()
	if err == nil {
		err = h.relay(h.program, h.client)
	}
	if code, ok := errors.AsType[http2.ConnectionError](err); ok {
		h.conn.recordNotHTTP()
		h.mu.Lock()
		h.injectGoAway(http2.ErrCode(code))
		h.mu.Unlock()
		h.close()
		_, _ = io.Copy(io.Discard, h.client.in) // a reset could overtake the GOAWAY
	}
	if h.closing.Load() || errors.Is(err, errTruncated) { // HTTP/2 itself shows which requests are complete
		err = io.EOF
	}
	h.endRelay(h.program.in.from, h.client.in.from, err)
}

// countUnanswered counts the requests that the end of the program's connection leaves without a response.
func (h *http2Relay) countUnanswered() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, s := range h.streams {
		if !s.answered {
			s.countNoResponse()
		}
	}
}

func (h *http2Relay) relayProgram() {
	defer context.AfterFunc(h.conn.p.draining, h.drain)()
	client := h.client.in.from
	err := h.readProgramPreface()
	if err == nil {
		err = h.relay(h.client, h.program)
	}
	if _, ok := errors.AsType[http2.ConnectionError](err); ok {
		h.conn.programFailed(err)
	}
	if !h.oneEnded.Load() { // otherwise the client went first
		h.countUnanswered()
	}
	if h.closing.Load() {
		err = io.EOF
		client.flush()
		_ = h.conn.client.SetReadDeadline(time.Now().Add(lastWords))
	}
	h.endRelay(client, h.program.in.from, err)
}

// close makes relayProgram end its direction. The client then has lastWords to end the other.
func (h *http2Relay) close() {
	h.closing.Store(true)
	h.conn.halfClosed(&h.moved)
	_ = h.program.in.socket.SetReadDeadline(time.Unix(1, 0))
}

// drain lets a new connection have its first stream, because a client may not repeat a request that failed on one.
func (h *http2Relay) drain() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.drainDue = h.lastID == 0; !h.drainDue {
		h.goAway()
	}
}

// retire ends a connection that has had no allowed request.
func (h *http2Relay) retire() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.goAway()
}

// goAway sends the client elsewhere for new streams, and needs h.mu. The connection closes with its last open stream.
func (h *http2Relay) goAway() {
	h.draining = true
	h.injectGoAway(http2.ErrCodeNo)
	if len(h.streams) == 0 {
		h.close()
	}
}

// injectGoAway needs h.mu.
func (h *http2Relay) injectGoAway(code http2.ErrCode) {
	id := h.lastID
	h.client.inject(func() { h.writeGoAway(h.client, id, code, nil) })
}

// writeGoAway needs to.mu. Both the program and the proxy may send one, and the ID must not rise (RFC 9113, 6.8).
func (h *http2Relay) writeGoAway(to *http2Side, id uint32, code http2.ErrCode, debug []byte) {
	if to == h.client {
		id = min(id, h.goAwayID)
		h.goAwayID = id
	}
	_ = to.writer.WriteGoAway(id, code, debug)
}

// relay runs one direction until it fails or ends.
func (h *http2Relay) relay(to, from *http2Side) error {
	for {
		from.backpressure()
		header, f, err := from.read()
		if err == nil {
			// The state of a stream is read and its frame written under one lock, so that a reset by the proxy comes
			// after all frames that were let through.
			to.mu.Lock()
			to.writeInjected()
			err = h.forward(to, from, f)
			to.mu.Unlock()
		}
		if e, ok := errors.AsType[http2.StreamError](err); ok {
			err = h.streamFailed(from, header, e.Code)
		}
		if err != nil {
			return cmp.Or(to.flush(), err)
		}
	}
}

// forward needs to.mu.
func (h *http2Relay) forward(to, from *http2Side, frame http2.Frame) error {
	id := frame.Header().StreamID
	switch f := frame.(type) {
	case *http2.MetaHeadersFrame:
		if from == h.client && (len(f.PseudoFields()) > 0 || h.isIdle(id)) {
			return h.openStream(f)
		}
		if pass, err := h.track(from, f); !pass {
			return err
		}
		if from == h.client {
			// Request trailers come after the decision, and some servers merge them into the header.
			return to.writer.WriteData(id, true, nil)
		}
		to.writeHeaders(http2.HeadersFrameParam{StreamID: id, EndStream: f.StreamEnded()}, f.Fields)
	case *http2.DataFrame:
		if pass, err := h.track(from, f); !pass {
			if size := f.Length; size > 0 { // the other side will not return this part of the connection's window
				from.inject(func() { _ = from.writer.WriteWindowUpdate(0, size) })
			}
			return err
		}
		var padding []byte // it counts in flow control
		if f.Flags.Has(http2.FlagDataPadded) {
			padding = make([]byte, int(f.Length)-len(f.Data())-1)
		}
		return to.writer.WriteDataPadded(id, f.StreamEnded(), f.Data(), padding)
	case *http2.RSTStreamFrame:
		if pass, err := h.track(from, f); !pass {
			return err
		}
		return to.writer.WriteRSTStream(id, f.ErrCode)
	case *http2.WindowUpdateFrame:
		if pass, err := h.track(from, f); !pass {
			return err
		}
		return to.writer.WriteWindowUpdate(id, f.Increment)
	case *http2.SettingsFrame:
		if f.IsAck() && from.ownSettings.Swap(false) {
			return nil
		}
		if f.IsAck() {
			return to.writer.WriteSettingsAck()
		}
		settings, err := from.takeSettings(f)
		if err != nil {
			return err
		}
		return to.writer.WriteSettings(settings...)
	case *http2.PingFrame:
		return to.writer.WritePing(f.IsAck(), f.Data)
	case *http2.GoAwayFrame:
		h.writeGoAway(to, f.LastStreamID, f.ErrCode, f.DebugData())
	case *http2.PriorityFrame:
		return to.writer.WritePriority(id, f.PriorityParam)
	case *http2.PriorityUpdateFrame:
		return to.writer.WritePriorityUpdate(f.PrioritizedStreamID, f.Priority)
	case *http2.UnknownFrame:
		// An extension could carry requests or responses that the rules do not see. ALTSVC and ORIGIN do not.
		const altSvc, origin = 0xa, 0xc
		if from == h.program && (f.Type == altSvc || f.Type == origin) {
			return to.writer.WriteRawFrame(f.Type, f.Flags, id, f.Payload())
		}
	default: // PUSH_PROMISE
		return errProtocol
	}
	return nil
}

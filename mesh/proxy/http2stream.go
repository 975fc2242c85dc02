package proxy

import (
	"cmp"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"countersign.io/countersign/mesh/intention"
)

// The relay keeps the header of each open stream, to decide it again when the rules change. The program limits the
// number of streams, and the relay only their memory.
const (
	maxStreamMemory = 32 << 20 // of one connection
	streamOverhead  = 1 << 10
)

// http2Stream is an allowed stream that is open in at least one direction.
type http2Stream struct {
	exchange
	id     uint32
	memory int64
	grpc   bool

	// Guarded by the relay's mu.
	remaining                             int64 // of the request's Content-Length; -1: it has none
	answered, requestEnded, responseEnded bool
}

// http2Request converts a header block, and reports whether it is a well-formed request (RFC 9113, section 8).
func http2Request(f *http2.MetaHeadersFrame) (_ *http.Request, ok bool) {
	fields := f.RegularFields()
	r := &http.Request{
		ProtoMajor: 2, Method: f.PseudoValue("method"), RequestURI: f.PseudoValue("path"), ContentLength: -1,
		Header: make(http.Header, len(fields)),
	}
	for _, field := range fields {
		r.Header.Add(field.Name, field.Value)
	}
	hosts, lengths := r.Header["Host"], r.Header["Content-Length"]
	r.Host = cmp.Or(f.PseudoValue("authority"), r.Header.Get("Host"))
	if len(hosts) > 1 || len(hosts) == 1 && !strings.EqualFold(hosts[0], r.Host) || len(lengths) > 1 ||
		r.Header["Connection"] != nil || r.Header["Transfer-Encoding"] != nil || r.Header["Upgrade"] != nil {
		return r, false
	}
	if len(lengths) == 1 {
		n, err := strconv.ParseUint(lengths[0], 10, 63)
		if r.ContentLength = int64(n); err != nil || n > 0 && f.StreamEnded() {
			return r, false
		}
	}
	if r.Method == http.MethodConnect {
		return r, true // it has other pseudo-headers, and the decision refuses it
	}
	scheme := f.PseudoValue("scheme")
	return r, r.Method != "" && (scheme == "http" || scheme == "https") &&
		(strings.HasPrefix(r.RequestURI, "/") || r.RequestURI == "*") &&
		!slices.ContainsFunc(f.PseudoFields(), func(p hpack.HeaderField) bool {
			return p.Name == ":protocol" || p.Value == "" && r.Host != "" // an empty :authority beside Host
		})
}

func isGRPC(r *http.Request) bool {
	return strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc")
}

// escapeSocketPath escapes the slashes of a gRPC call's authority, for the rules and for the program. Some clients of a
// Unix socket send its path there, and others escape it. With slashes it could change the path of a URL made from it.
func escapeSocketPath(f *http2.MetaHeadersFrame, r *http.Request) {
	if !strings.Contains(r.Host, "/") || !isGRPC(r) {
		return
	}
	r.Host = strings.ReplaceAll(r.Host, "/", "%2F")
	for i, field := range f.Fields {
		if field.Name == ":authority" || field.Name == "host" {
			f.Fields[i].Value = r.Host
		}
	}
	if r.Header["Host"] != nil {
		r.Header.Set("Host", r.Host)
	}
}

// openStream decides a request. It is the only place that writes a header block to the program, and needs program.mu.
func (h *http2Relay) openStream(f *http2.MetaHeadersFrame) error {
	r, wellFormed := http2Request(f)
	escapeSocketPath(f, r)
	s := &http2Stream{
		exchange: exchange{conn: h.conn, request: intention.Normalize(r, h.xfcc)},
		id:       f.StreamID, memory: streamOverhead, remaining: r.ContentLength, requestEnded: f.StreamEnded(),
		grpc: isGRPC(r),
	}
	s.cancel = func() { h.cutStream(s) }
	for _, field := range f.Fields {
		s.memory += headerMemory(len(field.Name)+len(field.Value), 1)
	}
	if entered, err := h.enter(s); !entered {
		return err
	}
	if f.Truncated {
		h.conn.recordNotHTTP()
		h.endStream(s, func() { h.respond(s, http.StatusRequestHeaderFieldsTooLarge, reasonMalformed) })
		return nil
	} else if !wellFormed {
		h.conn.recordNotHTTP()
		h.endStream(s, func() { h.client.injectReset(s.id, http2.ErrCodeProtocol) })
		return nil
	} else if d := s.admit(); d.Verdict != intention.Allowed {
		h.conn.logDenial("refused a request", d)
		h.endStream(s, func() { h.respond(s, statusOf(d), d.Reason) })
		return nil
	}
	h.unused.Stop()
	fields := f.Fields[:0]
	for _, field := range f.Fields {
		if field.Name == ":scheme" && h.clientUsesTLS {
			field.Value = "http" // some servers refuse https on a plaintext connection
		}
		if key := http.CanonicalHeaderKey(field.Name); field.IsPseudo() || key != headerXFCC && r.Header[key] != nil {
			fields = append(fields, field)
		}
	}
	if h.xfcc != "" {
		fields = append(fields, hpack.HeaderField{Name: "x-forwarded-client-cert", Value: h.xfcc})
	}
	h.program.writeHeaders(
		http2.HeadersFrameParam{StreamID: s.id, EndStream: f.StreamEnded(), Priority: f.Priority}, fields)
	return h.gate.prompt(&h.program.out)
}

// enter adds a new stream to the table, or refuses it in a way that lets the client send it again.
func (h *http2Relay) enter(s *http2Stream) (bool, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	switch open := h.streams[s.id]; {
	case open != nil && !open.requestEnded, s.id%2 == 0, open == nil && s.id < h.lastID:
		return false, errProtocol
	case s.id <= h.lastID:
		return false, http2.ConnectionError(http2.ErrCodeStreamClosed)
	}
	h.lastID = s.id
	if h.draining || h.resets.refuses(h.conn.p.cfg.Now) || h.memory+s.memory > maxStreamMemory ||
		!h.conn.p.memory.charge(h.conn, s.memory) {
		if !h.draining {
			h.conn.row.add(func(s *ServiceStats) { s.Limited++ })
		}
		h.lastOwn = s.id
		h.client.injectReset(s.id, http2.ErrCodeRefusedStream)
		if h.resets.refusals > maxRefusals && len(h.streams) == 0 {
			h.conn.cut(refusal(reasonResets))
		}
		return false, nil
	}
	h.streams[s.id] = s
	h.memory += s.memory
	if h.drainDue {
		h.goAway()
	}
	return true, nil
}

// isIdle reports whether the client has not yet used this stream or a later one.
func (h *http2Relay) isIdle(id uint32) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return id > h.lastID
}

// remove needs h.mu.
func (h *http2Relay) remove(s *http2Stream) {
	s.end()
	delete(h.streams, s.id)
	h.conn.p.memory.charge(h.conn, -s.memory)
	if h.memory -= s.memory; h.draining && len(h.streams) == 0 {
		h.close()
	}
}

// track follows a stream's state through one of its frames, and reports whether the frame is forwarded.
func (h *http2Relay) track(from *http2Side, frame http2.Frame) (pass bool, _ error) {
	id := frame.Header().StreamID
	h.mu.Lock()
	defer h.mu.Unlock()
	s := h.streams[id]
	if s == nil {
		_, reset := frame.(*http2.RSTStreamFrame)
		if id > h.lastID && (from == h.client || !reset) { // a program may reset an idle stream for its PRIORITY
			return false, errProtocol
		}
		// Late frames of a stream that the ends have closed are their business. Those of a stream that the proxy has
		// ended must not pass, and dropping the late frames of all older streams saves it from keeping a list.
		return id == 0 || id > h.lastOwn, nil
	}
	malformed := http2.StreamError{StreamID: id, Code: http2.ErrCodeProtocol}
	size, ends := int64(0), false
	switch f := frame.(type) {
	case *http2.RSTStreamFrame:
		h.countReset(from, s, f.ErrCode)
		if from == h.program && !s.answered {
			s.countNoResponse()
		}
		h.remove(s)
		return true, nil
	case *http2.DataFrame:
		size, ends = int64(len(f.Data())), f.StreamEnded()
	case *http2.MetaHeadersFrame:
		if ends = f.StreamEnded(); f.Truncated || from == h.client && !ends {
			return false, malformed
		}
		if from == h.program && !s.answered {
			status, _ := strconv.Atoi(f.PseudoValue("status"))
			if s.answered = status >= 200; s.answered {
				s.countResponse(status)
				h.resets.refusals = 0
			}
		}
	}
	if from == h.program {
		s.responseEnded = s.responseEnded || ends
	} else if s.requestEnded = s.requestEnded || ends; s.remaining >= 0 {
		// A program that passes the request on as HTTP/1 would take the excess for another request. A client may stop
		// short once it has a response, as curl does.
		if size > s.remaining || ends && size < s.remaining && !s.answered {
			return false, malformed
		}
		s.remaining -= size
	}
	if s.requestEnded && s.responseEnded {
		h.remove(s)
	}
	return true, nil
}

// endStream ends a stream on the proxy's own account, unless it has ended already. No frame of it passes afterwards.
// It calls notify, with h.mu held, to tell the sides that know the stream.
func (h *http2Relay) endStream(s *http2Stream, notify func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.lastOwn = max(h.lastOwn, s.id); h.streams[s.id] == s {
		notify()
		h.remove(s)
	}
}

// cutStream ends a stream that the rules no longer allow. The other streams go on.
func (h *http2Relay) cutStream(s *http2Stream) {
	h.endStream(s, func() {
		h.program.injectReset(s.id, http2.ErrCodeCancel)
		if s.answered {
			h.client.injectReset(s.id, http2.ErrCodeInternal)
		} else {
			h.respond(s, http.StatusForbidden, "the intentions have changed")
		}
	})
}

// streamFailed resets the stream of a malformed frame.
func (h *http2Relay) streamFailed(from *http2Side, frame http2.FrameHeader, code http2.ErrCode) error {
	id := frame.StreamID
	h.mu.Lock()
	s, idle := h.streams[id], id > h.lastID
	opens := idle && from == h.client && frame.Type == http2.FrameHeaders && id%2 == 1
	if opens {
		h.lastID, h.lastOwn = id, id
	}
	h.mu.Unlock()
	switch {
	case opens:
		h.conn.recordNotHTTP()
		h.client.injectReset(id, code)
	case idle:
		return errProtocol
	case s != nil:
		h.endStream(s, func() {
			h.countReset(from, s, code)
			h.program.injectReset(id, code)
			h.client.injectReset(id, code)
		})
	}
	return nil
}

// respond refuses a request in the program's place, and needs h.mu. The response has no body, because the client's
// flow-control window belongs to the program. The reason is in Proxy-Status (RFC 9209), or in gRPC's status.
func (h *http2Relay) respond(s *http2Stream, status int, reason string) {
	h.conn.countOwnResponse(status)
	fields := []hpack.HeaderField{
		{Name: ":status", Value: strconv.Itoa(status)},
		{Name: "proxy-status", Value: "countersign; error=http_request_denied; details=" + strconv.Quote(reason)},
	}
	if s.grpc {
		const permissionDenied, resourceExhausted = "7", "8"
		code := permissionDenied
		if status == http.StatusRequestHeaderFieldsTooLarge {
			code = resourceExhausted
		}
		fields = []hpack.HeaderField{
			{Name: ":status", Value: "200"}, {Name: "content-type", Value: "application/grpc"},
			{Name: "grpc-status", Value: code}, {Name: "grpc-message", Value: deniedPrefix + reason},
		}
	}
	frame := http2.HeadersFrameParam{StreamID: s.id, EndStream: true}
	h.client.inject(func() { h.client.writeHeaders(frame, fields) })
	if !s.requestEnded {
		h.client.injectReset(s.id, http2.ErrCodeNo)
	}
}

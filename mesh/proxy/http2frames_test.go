package proxy

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"golang.org/x/time/rate"
)

// frameEnd is a client or a program whose frames the test writes and reads one by one.
type frameEnd struct {
	*http2.Framer
	t       *testing.T
	conn    net.Conn
	block   bytes.Buffer
	encoder *hpack.Encoder
}

func newFrameEnd(t *testing.T, c net.Conn) *frameEnd {
	e := &frameEnd{Framer: http2.NewFramer(c, c), t: t, conn: c}
	e.ReadMetaHeaders, e.encoder = hpack.NewDecoder(4096, nil), hpack.NewEncoder(&e.block)
	return e
}

func (w *world) frameEnds() (client, program *frameEnd) {
	c, _ := w.dialFrames()
	client, program = newFrameEnd(w.t, c), newFrameEnd(w.t, w.accepted())
	wantText(w.t, program.conn, http2.ClientPreface)
	program.want("SETTINGS 0 [ENABLE_PUSH = 0]")
	program.WriteSettings()
	client.want("SETTINGS 0")
	return client, program
}

// buffer makes many frames cheap. They are sent when the result is flushed.
func (e *frameEnd) buffer() *bufio.Writer {
	batch, decoder := bufio.NewWriter(e.conn), e.ReadMetaHeaders
	e.Framer = http2.NewFramer(batch, bufio.NewReader(e.conn))
	e.ReadMetaHeaders = decoder
	return batch
}

// stopClock makes the budget of resets end after the same number at any speed.
func stopClock(c *Config) {
	now := time.Now()
	c.Now = func() time.Time { return now }
}

func (e *frameEnd) headers(id uint32, end bool, pairs ...string) {
	for pair := range slices.Chunk(pairs, 2) {
		e.encoder.WriteField(hpack.HeaderField{Name: pair[0], Value: pair[1]})
	}
	part := e.block.Next(5000)
	e.WriteHeaders(http2.HeadersFrameParam{
		StreamID: id, EndStream: end, BlockFragment: part, EndHeaders: e.block.Len() == 0,
	})
	for e.block.Len() > 0 {
		part = e.block.Next(5000)
		e.WriteContinuation(id, e.block.Len() == 0, part)
	}
}

func postTo(path string, more ...string) []string {
	return append([]string{":method", "POST", ":scheme", "http", ":authority", "db", ":path", path}, more...)
}

// next describes the next frame.
func (e *frameEnd) next() string {
	e.t.Helper()
	frame, err := e.ReadFrame()
	if err != nil {
		e.t.Fatal(err)
	}
	parts := []any{frame.Header().Type, frame.Header().StreamID}
	if frame.Header().Flags&1 != 0 {
		parts = append(parts, "end") // or an acknowledgement
	}
	switch f := frame.(type) {
	case *http2.MetaHeadersFrame:
		for _, field := range f.Fields {
			parts = append(parts, field.Name+"="+field.Value)
		}
	case *http2.DataFrame:
		parts = append(parts, f.Length, string(f.Data()))
	case *http2.SettingsFrame:
		f.ForeachSetting(func(s http2.Setting) error { parts = append(parts, s); return nil })
	case *http2.RSTStreamFrame:
		parts = append(parts, f.ErrCode)
	case *http2.WindowUpdateFrame:
		parts = append(parts, f.Increment)
	case *http2.PingFrame:
		parts = append(parts, f.Data)
	case *http2.PriorityFrame:
		parts = append(parts, f.PriorityParam)
	case *http2.GoAwayFrame:
		parts = append(parts, f.LastStreamID, f.ErrCode, string(f.DebugData()))
	}
	return fmt.Sprintln(parts...)
}

func (e *frameEnd) want(prefixes ...string) {
	e.t.Helper()
	for _, prefix := range prefixes {
		if got := e.next(); !strings.HasPrefix(got, prefix) {
			e.t.Fatalf("got %.200q, want %q", got, prefix)
		}
	}
}

// wantData reads data of a stream that stays open, in any number of frames.
func (e *frameEnd) wantData(id uint32, data string) {
	e.t.Helper()
	for data != "" {
		frame, err := e.ReadFrame()
		f, ok := frame.(*http2.DataFrame)
		if !ok || f.StreamID != id || f.Flags != 0 || !strings.HasPrefix(data, string(f.Data())) {
			e.t.Fatalf("got %v, %v; want the data %.200q", frame, err, data)
		}
		data = data[len(f.Data()):]
	}
}

// wantNothingFrom shows that none of the frames that the other end has sent is still to come.
func (e *frameEnd) wantNothingFrom(other *frameEnd) {
	e.t.Helper()
	other.WritePing(false, [8]byte{})
	e.want("PING")
}

func TestHTTP2RefusedStreamsNeverReachTheProgram(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "/a", "CONNECT"))
	client, program := w.frameEnds()
	large := strings.Repeat("a", 2000)
	id := uint32(1)
	for _, c := range []struct {
		status string // empty: a reset
		fields []string
	}{
		{"403 proxy-status=countersign", postTo("/b", "x-seen", "only in a denied request")},
		{"403", postTo("/a", "x-original-url", "/b")},
		{"403", []string{":method", "CONNECT", ":authority", "db:80"}},
		{"400", postTo("/a?b HTTP/1.1")},
		{"431", postTo("/a", slices.Repeat([]string{"x", large}, 40)...)},
		{"431", postTo("/a", "x", strings.Repeat("~", 70_000))},
		{"431", postTo("/a", "x", strings.Repeat("~", 2<<20), "x-seen", "only in a denied request")},
		{"431", []string{":path", "/a?" + strings.Repeat("~", 70_000)}},
		{"200 content-type=application/grpc grpc-status=8",
			postTo("/a", "x", strings.Repeat("~", 70_000), "content-type", "application/grpc")},
		{"", postTo("/a", "Upper", "a", "x", strings.Repeat("~", 20_000))},
		{"", postTo("/a", ":status", "200")},
		{"", postTo("/a", ":other", "a")},
		{"", []string{":method", "POST", ":scheme", "http", "x", "a", ":path", "/a"}},
		{"", []string{"x", "a"}},
		{"", postTo("http://admin/a")},
		{"", []string{":method", "POST", ":scheme", "http", ":authority", "", ":path", "/a", "host", "db"}},
		{"", postTo("/a", ":path", "/b")},
		{"", postTo("/a", ":protocol", "websocket")},
		{"", postTo("/a", "host", "admin")},
		{"", postTo("/a", "x", "a\r\nb: c")},
		{"", postTo("/a", "transfer-encoding", "chunked")},
		{"", postTo("/a", "content-length", "1", "content-length", "2")},
		{"", []string{":method", "POST", ":scheme", "http://db/b?", ":path", "/a"}},
	} {
		client.headers(id, false, c.fields...)
		client.WriteData(id, false, []byte("body"))
		client.WriteWindowUpdate(id, 1)
		client.headers(id, true, "x-trailer", "a")
		client.WriteRSTStream(id, http2.ErrCodeCancel)
		if c.status != "" {
			client.want(fmt.Sprint("HEADERS ", id, " end :status=", c.status))
		}
		client.want(fmt.Sprint("RST_STREAM ", id), "WINDOW_UPDATE 0 4")
		program.wantNothingFrom(client)
		id += 2
	}
	client.WriteRawFrame(0x4d, 0, id, []byte("an extension"))
	client.headers(id, false, postTo("/a", "x-seen", "only in a denied request", "x-forwarded-client-cert", "a")...)
	client.headers(id, true, "x-trailer", "a")
	program.want(
		fmt.Sprintln("HEADERS", id, ":method=POST :scheme=http :authority=db :path=/a x-seen=only in a denied request"),
		fmt.Sprint("DATA ", id, " end 0"))

	client.headers(1, true, postTo("/b")...) // an ID cannot be used twice
	client.want(fmt.Sprint("GOAWAY 0 ", id, " PROTOCOL_ERROR"))
	wantEOF(t, client.conn)
	client.conn.Close()
	wantEOF(t, program.conn)
}

func TestHTTP2BodyMustMatchItsLength(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "/a"))
	for body, want := range map[string]string{"a": "RST_STREAM 1", "ab": "DATA 1 end 2", "abc": "RST_STREAM 1"} {
		client, program := w.frameEnds()
		client.headers(1, false, postTo("/a", "content-length", "2")...)
		client.WriteData(1, true, []byte(body))
		program.want("HEADERS 1", want)
	}
}

func TestHTTP2PartsOfFramesAreNotHeldBack(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "/a"))
	client, program := w.frameEnds()
	client.headers(1, false, postTo("/a")...)
	program.want("HEADERS 1")
	var frame bytes.Buffer
	http2.NewFramer(&frame, nil).WriteData(1, true, []byte("onetwo"))
	for from, to := range map[*frameEnd]*frameEnd{client: program, program: client} {
		from.conn.Write(frame.Bytes()[:frameHeaderLen+3])
		to.want("DATA 1 3 one")
		from.conn.Write(frame.Bytes()[frameHeaderLen+3:])
		to.want("DATA 1 end 3 two")
	}
}

func TestHTTP2LargeResponseHeaderEndsOnlyItsStream(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "/a"))
	client, program := w.frameEnds()
	client.headers(1, true, postTo("/a")...)
	client.headers(3, true, postTo("/a")...)
	program.want("HEADERS 1", "HEADERS 3")
	program.headers(1, true, ":status", "200", "x", strings.Repeat("~", maxResponseHead))
	program.headers(3, true, ":status", "200")
	client.want("RST_STREAM 1", "HEADERS 3 end :status=200")
}

func TestHTTP2LargeHeaderNeedsMemory(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Limits.Memory = 1 << 20 })
	w.setRules(allow(web, "/a"))
	client, _ := w.frameEnds()
	client.headers(1, true, postTo("/a", "x", strings.Repeat("~", 70_000))...)
	client.want("HEADERS 1 end :status=431")
	client.headers(3, true, postTo("/a", "x", strings.Repeat("~", 1<<20))...)
	client.want("GOAWAY 0 1 ENHANCE_YOUR_CALM")
}

func TestHTTP2CancellationsSpareOtherStreams(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "/a"))
	client, program := w.frameEnds()
	client.headers(1, false, postTo("/a")...)
	program.want("HEADERS 1")
	go io.Copy(io.Discard, program.conn)
	batch := client.buffer()
	for id := uint32(3); id < 2*resetBurst; id += 2 {
		client.headers(id, false, postTo("/a")...)
		client.WriteRSTStream(id, http2.ErrCodeCancel)
	}
	client.headers(2*resetBurst+1, true, postTo("/b")...)
	batch.Flush()
	client.want(fmt.Sprint("HEADERS ", 2*resetBurst+1, " end :status=403")) // so none was refused
	program.headers(1, true, ":status", "200")
	client.want("HEADERS 1 end :status=200")
}

// An invalid frame makes a program reset the stream, which serves a flood as well as the client's own reset.
func TestHTTP2ProvokedResetsStopOnlyNewStreams(t *testing.T) {
	w := newWorld(t, stopClock)
	w.setRules(allow(web, "/a"))
	client, program := w.frameEnds()
	client.headers(1, false, postTo("/a")...)
	program.want("HEADERS 1")
	requests, responses := client.buffer(), program.buffer()
	const perRound = 500
	id := uint32(3)
	for ; id/2 <= resetBurst+1; id += 2 * perRound {
		for i := range uint32(perRound) {
			client.headers(id+2*i, false, postTo("/a")...)
		}
		requests.Flush()
		program.want(slices.Repeat([]string{"HEADERS"}, perRound)...)
		for i := range uint32(perRound) {
			program.WriteRSTStream(id+2*i, http2.ErrCodeFlowControl)
		}
		responses.Flush()
		client.want(slices.Repeat([]string{"RST_STREAM"}, perRound)...)
	}
	client.headers(id, false, postTo("/a")...)
	client.WriteData(1, false, []byte("up"))
	requests.Flush()
	client.want(fmt.Sprint("RST_STREAM ", id, " REFUSED_STREAM"))
	program.want("DATA 1")
}

func TestResetBudget(t *testing.T) {
	b, at := resetBudget{limiter: rate.NewLimiter(resetsPerSecond, resetBurst)}, time.Now()
	now := func() time.Time { return at }
	for range resetBurst {
		b.spend(at)
	}
	if b.refuses(now) {
		t.Error("refused within the budget")
	}
	for range resetsPerSecond {
		b.spend(at)
	}
	if at = at.Add(999 * time.Millisecond); !b.refuses(now) {
		t.Error("not refused beyond the budget")
	}
	if at = at.Add(2 * time.Millisecond); b.refuses(now) {
		t.Error("refused after the debt was paid")
	}
}

func TestHTTP2CutStream(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "/a", "/b"))
	client, program := w.frameEnds()
	client.headers(1, false, postTo("/a")...)
	client.headers(3, false, postTo("/b")...)
	program.want("HEADERS 1", "HEADERS 3")
	w.setRules(allow(web, "/a"))
	client.WriteData(3, false, []byte("up"))
	program.headers(3, false, ":status", "200")
	program.WriteData(3, false, []byte("down"))
	client.want("HEADERS 3 end :status=403", "RST_STREAM 3 NO_ERROR", "WINDOW_UPDATE 0 2")
	program.want("RST_STREAM 3 CANCEL", "WINDOW_UPDATE 0 4")
	client.WriteData(1, false, []byte("up"))
	program.want("DATA 1")
	client.wantNothingFrom(program)
	w.setRules()
	wantBroken(t, client.conn, program.conn)
}

func TestHTTP2Settings(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "/a"))
	client, program := w.frameEnds()
	program.WriteSettings(
		http2.Setting{ID: http2.SettingMaxFrameSize, Val: 1 << 20}, http2.Setting{ID: 0xfe03, Val: 1},
		http2.Setting{ID: http2.SettingEnableConnectProtocol, Val: 1}, http2.Setting{ID: http2.SettingHeaderTableSize})
	client.want("SETTINGS 0 [MAX_FRAME_SIZE = 16384] [HEADER_TABLE_SIZE = 0]\n")
	program.ReadMetaHeaders = hpack.NewDecoder(0, nil)
	client.headers(1, true, postTo("/a")...)
	client.headers(3, true, postTo("/a")...)
	program.want("HEADERS 1", "HEADERS 3")
	program.WritePushPromise(http2.PushPromiseParam{StreamID: 1, PromiseID: 2, EndHeaders: true})
	wantBroken(t, client.conn)
}

func TestHTTP2StreamMemoryIsBounded(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "/a"))
	client, program := w.frameEnds()
	go io.Copy(io.Discard, program.conn)
	fields := postTo("/a", slices.Repeat([]string{"x", strings.Repeat("a", 3000)}, 20)...)
	for i := range uint32(maxStreamMemory / 180000) {
		client.headers(2*i+1, true, fields...)
	}
	if got := client.next(); !strings.Contains(got, "REFUSED_STREAM") || w.statsOf(web).Limited == 0 {
		t.Error(got)
	}
}

func TestHTTP2BodyNeverReachesAnHTTP1Program(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "/a"))
	c, _ := w.dialFrames()
	client, program := newFrameEnd(t, c), newFrameEnd(t, w.accepted())
	client.headers(1, false, postTo("/a")...)
	client.WriteData(1, true, []byte("\r\n"+request("GET /admin")))
	wantText(t, program.conn, http2.ClientPreface)
	program.want("SETTINGS", "HEADERS 1") // as it is slow to answer
	fmt.Fprint(program.conn, okAnswer)
	wantBroken(t, c, program.conn)
}

func TestHTTP2SlowHeaders(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Limits.HeaderTimeout = 50 * time.Millisecond })
	w.setRules(allow(web, "/a"))
	w.serveHTTP(describe)
	text := bytes.NewBufferString(http2.ClientPreface)
	f := http2.NewFramer(text, nil)
	f.WriteSettings()
	f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1})
	c := w.dialTLS(w.as(web))
	c.Write(text.Bytes())
	if _, err := io.ReadAll(c); err == nil || strings.Contains(err.Error(), "timeout") {
		t.Errorf("got %v, want a reset", err)
	}
}

func TestHTTP2DrainAnswersTheFirstRequest(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Limits.Drain = time.Hour })
	w.setRules(allow(web, "/a"))
	client, program := w.frameEnds()
	used := w.dialTLS(w.as(web))
	fmt.Fprint(used, request("GET /b"))
	textOf(readHead(t, used))
	w.stop()
	wantEOF(t, used)
	client.headers(1, true, postTo("/a")...)
	program.want("HEADERS 1")
	client.want("GOAWAY 0 1 NO_ERROR")
	program.headers(1, true, ":status", "200")
	client.want("HEADERS 1 end")
	wantEOF(t, client.conn)
}

func TestHTTP2Drain(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Limits.Drain = time.Hour })
	w.setRules(allow(web, "/a"))
	client, program := w.frameEnds()
	client.headers(1, true, postTo("/a")...)
	program.want("HEADERS 1")
	w.stop()
	client.want("GOAWAY 0 1 NO_ERROR")
	client.headers(3, true, postTo("/a")...)
	client.want("RST_STREAM 3 REFUSED_STREAM")
	program.WriteGoAway(99, http2.ErrCodeNo, nil)
	program.headers(1, true, ":status", "200")
	client.want("GOAWAY 0 1", "HEADERS 1 end")
	wantEOF(t, client.conn)
	client.conn.Close()
	wantEOF(t, program.conn)
	receive(t, w.done)
}

// Java's gRPC sends the path of a Unix socket as it is.
func TestHTTP2SocketPathAsAuthority(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "POST /Echo/*"))
	client, program := w.frameEnds()
	call := func(id uint32, path string, more ...string) {
		head := []string{":method", "POST", ":scheme", "http", ":authority", "/run/a.sock", ":path", path}
		client.headers(id, true, append(head, more...)...)
	}
	call(1, "/Echo/A", "content-type", "text/plain")
	client.want("HEADERS 1 end :status=403")
	call(3, "/Admin/A", "content-type", "application/grpc")
	client.want("HEADERS 3 end :status=200 content-type=application/grpc grpc-status=7")
	call(5, "/Echo/A", "host", "/run/a.sock", "content-type", "application/grpc")
	const escaped = "%2Frun%2Fa.sock"
	program.want("HEADERS 5 end :method=POST :scheme=http :authority=" + escaped + " :path=/Echo/A host=" + escaped)
}

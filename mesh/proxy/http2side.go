package proxy

import (
	"bytes"
	"cmp"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

const (
	// These two are the protocol's defaults. The relay lets neither side raise them, which bounds its memory.
	maxFrameSize    = 16 << 10
	headerTableSize = 4 << 10

	maxInjected = 1024 // see http2Side.backpressure
)

// http2Side is the client's or the program's connection of an HTTP/2 relay.
type http2Side struct {
	// These belong to the goroutine that reads this side.
	in            *input
	reader        *http2.Framer
	headers       *headerReader
	headerTimeout time.Duration
	rest          http2.FrameHeader // of a DATA frame whose start has been read

	tableSize   atomic.Uint32 // the smallest SETTINGS_HEADER_TABLE_SIZE of this side
	ownSettings atomic.Bool   // its next acknowledgement is of SETTINGS that the proxy has made up

	// mu is held while writing, which can block. The errors of writer can be ignored, because flush reports them.
	mu      sync.Mutex
	out     output
	writer  *http2.Framer
	encoder *hpack.Encoder
	block   bytes.Buffer

	awaitsPreface bool // guarded by mu: it was not sent any SETTINGS yet

	queueMu sync.Mutex
	queue   []func() // see inject
}

func newHTTP2Side(in *input, headerBytes int, headerTimeout time.Duration) *http2Side {
	s := &http2Side{in: in, headerTimeout: headerTimeout, out: output{to: in.from, buffers: &in.socket.all.buffers}}
	s.reader, s.writer, s.encoder = http2.NewFramer(nil, in), http2.NewFramer(&s.out, nil), hpack.NewEncoder(&s.block)
	s.reader.SetMaxReadFrameSize(maxFrameSize)
	s.reader.SetReuseFrames()
	s.headers = newHeaderReader(in.tunnel.conn, headerBytes)
	s.tableSize.Store(headerTableSize)
	return s
}

// read returns a frame, or else an http2.StreamError, an http2.ConnectionError or the failure of the connection.
func (s *http2Side) read() (header http2.FrameHeader, f http2.Frame, err error) {
	if header, err = s.nextHeader(); err == nil {
		if header.Type == http2.FrameHeaders {
			s.in.limitTime(s.headerTimeout)
			defer s.in.limitTime(0)
		}
		f, err = s.reader.ReadFrameForHeader(header)
		if first, ok := f.(*http2.HeadersFrame); ok && err == nil {
			f, err = s.headers.read(s.reader, first)
		}
	}
	if e, ok := errors.AsType[http2.StreamError](err); ok {
		if header.Type == http2.FrameHeaders && e.Cause == nil { // the block was not decoded, so the table is lost
			err = errProtocol
		}
	} else if _, ok := errors.AsType[http2.ConnectionError](err); err != nil && !ok {
		err = cmp.Or(s.in.err, error(http2.ConnectionError(http2.ErrCodeFrameSize)))
	}
	return header, f, err
}

// nextHeader splits a DATA frame that has arrived in part, because a direct peer could read that part already.
func (s *http2Side) nextHeader() (header http2.FrameHeader, err error) {
	if header, s.rest = s.rest, (http2.FrameHeader{}); header.Length == 0 {
		header, err = s.reader.ReadFrameHeader()
	}
	if err != nil || header.Type != http2.FrameData || header.Length == 0 || header.Flags.Has(http2.FlagDataPadded) {
		return header, err
	}
	if err := s.in.fill(); err != nil {
		return header, err
	}
	if arrived := uint32(len(s.in.buffered())); arrived < header.Length {
		s.rest = header
		s.rest.Length -= arrived
		header.Length, header.Flags = arrived, 0
	}
	return header, nil
}

// readPreface reads the SETTINGS frame with which each side must begin.
func (s *http2Side) readPreface() ([]http2.Setting, error) {
	_, f, err := s.read()
	if settings, ok := f.(*http2.SettingsFrame); err == nil && ok && !settings.IsAck() {
		return s.takeSettings(settings)
	}
	return nil, cmp.Or(err, errors.New("the first HTTP/2 frame is not SETTINGS"))
}

// takeSettings returns those of this side's settings that the other side gets. Extensions are left out, because they
// can change the meaning of frames. Push stays off, because no rule would have decided the pushed request.
func (s *http2Side) takeSettings(f *http2.SettingsFrame) (settings []http2.Setting, err error) {
	err = f.ForeachSetting(func(setting http2.Setting) error {
		if err := setting.Valid(); err != nil {
			return err
		}
		switch setting.ID {
		case http2.SettingHeaderTableSize:
			setting.Val = min(setting.Val, s.tableSize.Load())
			s.tableSize.Store(setting.Val)
		case http2.SettingMaxFrameSize:
			setting.Val = maxFrameSize
		case http2.SettingMaxConcurrentStreams, http2.SettingInitialWindowSize, http2.SettingMaxHeaderListSize,
			http2.SettingNoRFC7540Priorities:
		default:
			return nil
		}
		settings = append(settings, setting)
		return nil
	})
	return settings, err
}

// writeHeaders needs s.mu.
func (s *http2Side) writeHeaders(p http2.HeadersFrameParam, fields []hpack.HeaderField) {
	const prioritySize = 5
	s.encoder.SetMaxDynamicTableSizeLimit(s.tableSize.Load())
	for _, field := range fields {
		_ = s.encoder.WriteField(field)
	}
	p.BlockFragment = s.block.Next(maxFrameSize - prioritySize)
	p.EndHeaders = s.block.Len() == 0
	_ = s.writer.WriteHeaders(p)
	for s.block.Len() > 0 {
		fragment := s.block.Next(maxFrameSize)
		_ = s.writer.WriteContinuation(p.StreamID, s.block.Len() == 0, fragment)
	}
	if s.block.Reset(); !p.EndHeaders {
		s.block = bytes.Buffer{} // too large to keep
	}
}

// inject has write called soon, with s.mu held, to send frames of the proxy's own. It never blocks: a side that does
// not read must delay neither a change of rules nor the opposite direction.
func (s *http2Side) inject(write func()) {
	s.queueMu.Lock()
	defer s.queueMu.Unlock()
	if s.queue = append(s.queue, write); len(s.queue) == 1 {
		go func() { _ = s.flush() }()
	}
}

func (s *http2Side) injectReset(id uint32, code http2.ErrCode) {
	s.inject(func() { _ = s.writer.WriteRSTStream(id, code) })
}

// backpressure bounds the queue of a side that provokes the proxy's own frames and does not read them.
func (s *http2Side) backpressure() {
	s.queueMu.Lock()
	full := len(s.queue) >= maxInjected
	s.queueMu.Unlock()
	if full {
		_ = s.flush()
	}
}

// writeInjected needs s.mu.
func (s *http2Side) writeInjected() {
	s.queueMu.Lock()
	queue := s.queue
	s.queue = nil
	s.queueMu.Unlock()
	if len(queue) > 0 && s.awaitsPreface { // no other frame may come first
		s.awaitsPreface = false
		s.ownSettings.Store(true)
		_ = s.writer.WriteSettings()
	}
	for _, write := range queue {
		write()
	}
}

func (s *http2Side) flush() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.writeInjected()
	return s.out.flush()
}

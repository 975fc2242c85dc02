package audit

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"
	"time"
)

// SyslogConfig is a collector that speaks syslog over TLS.
type SyslogConfig struct {
	Address string      // host:port
	TLS     *tls.Config // RootCAs, and a client certificate if the collector wants one; the host name is verified
	Member  string      // HOSTNAME of the messages
	// Timeout is for connecting, and for each write; 0: 5 s.
	Timeout time.Duration

	answer time.Duration // default answerTime; tests have less
}

const (
	// facility 13 is "log audit"; see RFC 5424 section 6.2.1.
	facility = 13
	// quietTime is how long, in addition to the time it took to connect, a new connection is watched before use. A
	// collector that rejects the client sends its alert only after the client's handshake has finished (RFC 8446
	// section 4.4.2.4), or just disconnects.
	quietTime = 50 * time.Millisecond
	// answerTime is how long a collector may take to read what it was sent.
	answerTime = 30 * time.Second
)

// Syslog is a Sink that sends each record as the message of an RFC 5424 line, framed by counting (RFC 5425 section
// 4.3).
//
// The protocol has no acknowledgements, so Confirm uses the end of the connection: it closes the sending half, and the
// collector closes its own half once it has read everything. That does not prove that the collector stores the records.
func Syslog(c SyslogConfig) (Sink, error) {
	host, _, err := net.SplitHostPort(c.Address)
	if err != nil || c.TLS == nil || c.Member == "" {
		return nil, fmt.Errorf("the configuration for sending audit records to syslog at %q is incomplete. A "+
			"HOST:PORT address, TLS settings and a member name are required", c.Address)
	}
	c.TLS = c.TLS.Clone()
	c.TLS.MinVersion = max(c.TLS.MinVersion, tls.VersionTLS12)
	c.TLS.ServerName = cmp.Or(c.TLS.ServerName, host)
	c.Timeout = cmp.Or(c.Timeout, 5*time.Second)
	c.answer = cmp.Or(c.answer, answerTime)
	return &syslog{c: c}, nil
}

// syslog is used by one goroutine.
type syslog struct {
	c    SyslogConfig
	conn *tls.Conn
	end  *end // of conn
	buf  []byte
	// answers is set once the collector has closed a connection in response to our close. mute is set if it never has,
	// but kept the connection open.
	answers, mute bool
}

// end describes how the collector closed the connection.
type end struct {
	gone chan struct{} // closed when the connection ends
	why  error         // io.EOF, or an alert or a reset
}

// Write connects if need be.
func (s *syslog) Write(ctx context.Context, lines []Line) error {
	if s.conn == nil {
		if err := s.connect(ctx); err != nil {
			return err
		}
	}
	select {
	case <-s.end.gone: // a write would not fail at once
		s.Close()
		return fmt.Errorf("syslog server %s closed the connection: %w", s.c.Address, s.end.why)
	default:
	}
	if len(lines) == 0 {
		return nil
	}
	s.buf = s.buf[:0]
	for i := range lines {
		s.buf = s.frame(s.buf, &lines[i])
	}
	conn := s.conn
	stop := context.AfterFunc(ctx, func() { conn.SetDeadline(time.Unix(1, 0)) })
	defer stop()
	if err := conn.SetWriteDeadline(time.Now().Add(s.c.Timeout)); err != nil {
		s.Close()
		return err
	}
	if _, err := conn.Write(s.buf); err != nil {
		s.Close()
		return fmt.Errorf("sending to %s: %w", s.c.Address, err)
	}
	return nil
}

func (s *syslog) connect(ctx context.Context) error {
	began := time.Now()
	dial, cancel := context.WithTimeout(ctx, s.c.Timeout)
	defer cancel()
	d := tls.Dialer{Config: s.c.TLS}
	conn, err := d.DialContext(dial, "tcp", s.c.Address)
	if err != nil {
		return fmt.Errorf("connecting to %s: %w", s.c.Address, err)
	}
	s.conn, s.end = conn.(*tls.Conn), &end{gone: make(chan struct{})}
	limitUnacked(s.conn.NetConn().(*net.TCPConn), s.c.answer)
	// Collectors send no data (RFC 5425 section 4.4), so a read returns only on a close or a rejection.
	go func(c net.Conn, e *end) {
		if _, e.why = io.Copy(io.Discard, c); e.why == nil {
			e.why = io.EOF
		}
		close(e.gone)
	}(s.conn, s.end)
	quiet := time.NewTimer(quietTime + time.Since(began))
	defer quiet.Stop()
	select {
	case <-quiet.C:
		return nil
	case <-s.end.gone:
		s.Close()
		return fmt.Errorf("connecting to %s: %w", s.c.Address, s.hungUp())
	case <-ctx.Done():
		s.Close()
		return ctx.Err()
	}
}

// hungUp returns the error for a closed connection, with advice if the collector has never accepted a record.
func (s *syslog) hungUp() error {
	if s.answers {
		return fmt.Errorf("the syslog server closed the connection: %w", s.end.why)
	}
	return fmt.Errorf(
		"the syslog server closed the connection (%w). Check that it accepts this member's address and, if it "+
			"requires one, the client certificate", s.end.why)
}

// Lost is closed once the collector has hung up.
func (s *syslog) Lost() <-chan struct{} {
	if s.conn == nil {
		return nil
	}
	return s.end.gone
}

// Confirm ends the connection, and waits until the collector has read all of it.
func (s *syslog) Confirm(ctx context.Context) error {
	if s.conn == nil {
		return nil
	}
	defer s.Close()
	unsure := func(why error) error {
		return fmt.Errorf("syslog server %s may not have received all audit records: %w", s.c.Address, why)
	}
	select {
	case <-s.end.gone:
		return unsure(s.hungUp())
	default:
	}
	tcp := s.conn.NetConn().(*net.TCPConn)
	if err := errors.Join(s.conn.CloseWrite(), tcp.CloseWrite()); err != nil {
		return unsure(err)
	}
	t := time.NewTimer(s.c.answer)
	defer t.Stop()
	var look <-chan time.Time
	if s.mute { // the collector will not close, so wait only until its kernel has acknowledged all data
		tick := time.NewTicker(quietTime)
		defer tick.Stop()
		look = tick.C
	}
	for waits := true; waits; {
		select {
		case <-ctx.Done():
			return unsure(ctx.Err())
		case <-look:
			if peerAcked(tcp) {
				return nil
			}
		case <-t.C:
			if s.answers || !peerAcked(tcp) {
				return unsure(fmt.Errorf("no confirmation within %v. Check whether that server is overloaded. If its "+
					"software was replaced, restart this member", s.c.answer))
			}
			s.mute = true // the collector kept the connection open until the timeout
			return nil
		case <-s.end.gone:
			waits = false
		}
	}
	if !errors.Is(s.end.why, io.EOF) || !peerAcked(tcp) {
		return unsure(s.hungUp())
	}
	s.answers, s.mute = true, false
	return nil
}

// frame appends one message: its length, a space, and the message.
func (s *syslog) frame(b []byte, l *Line) []byte {
	severity := 6 // informational
	switch l.Outcome {
	case Refused:
		severity = 5 // notice
	case Failed:
		severity = 4 // warning
	}
	var head [512]byte
	h := append(head[:0], '<')
	h = strconv.AppendInt(h, int64(facility*8+severity), 10)
	h = append(h, ">1 "...)
	h = appendTime(h, l.Time, timeFormat)
	h = append(h, ' ')
	h = appendToken(h, s.c.Member, 255)
	h = append(h, " countersign - "...)
	h = appendToken(h, string(l.Action), 32)
	h = append(h, " - "...)
	b = strconv.AppendInt(b, int64(len(h)+len(l.Text)), 10)
	b = append(b, ' ')
	b = append(b, h...)
	return append(b, l.Text...)
}

// appendToken writes a field of the header: printable ASCII without a space.
func appendToken(b []byte, s string, limit int) []byte {
	if s == "" {
		return append(b, '-')
	}
	for i := range min(len(s), limit) {
		if c := s[i]; c > ' ' && c < 0x7f {
			b = append(b, c)
		} else {
			b = append(b, '_')
		}
	}
	return b
}

// Close ends the connection.
func (s *syslog) Close() error {
	if s.conn == nil {
		return nil
	}
	err := s.conn.Close()
	s.conn = nil
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}

package proxy

import (
	"errors"
	"fmt"
	"net"
	"os"
	"sync"
	"syscall"
	"time"
)

const (
	readsPerTurn = 8
	// lastWords is how long the data that came before a failure may take to be passed on.
	lastWords = 5 * time.Second
)

// sockets holds what all sockets of a proxy share.
type sockets struct {
	buffers
	readers sync.Pool // of *bufio.Reader
	turns   *os.File  // an eventfd
	rawTurn syscall.RawConn
}

func outOfFiles(err error) bool {
	return errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE)
}

type streamConn interface {
	net.Conn
	syscall.Conn
	CloseWrite() error
}

// socket is a connection that waits for data without holding a buffer. It takes one reader and one writer at a time.
type socket struct {
	streamConn
	all       *sockets
	raw       syscall.RawConn
	keepAlive *keepAlive

	// The reader's. onReadable and onWritable are method values that are kept so that no call allocates.
	onReadable func(uintptr) bool
	in         *buffer // read and not yet consumed; nil or not empty
	readErr    error
	class      int // index of readSizes
	streak     int // reads since the last wait

	// The writer's.
	onWritable func(uintptr) bool
	out        []byte

	sending  sync.Mutex // held during a send, which never waits
	writeErr error
}

// wrap takes over c, also when it fails.
func (all *sockets) wrap(c net.Conn) (*socket, error) {
	stream, ok := c.(streamConn)
	if !ok {
		c.Close()
		return nil, fmt.Errorf("unsupported connection type %T, expected TCP or a Unix stream", c)
	}
	raw, err := stream.SyscallConn()
	if err != nil {
		c.Close()
		return nil, err
	}
	s := &socket{streamConn: stream, all: all, raw: raw, keepAlive: newKeepAlive(c, peerTimeout)}
	s.onReadable, s.onWritable = s.receive, s.send
	s.setLinger(0) // if the process is killed, the kernel resets the connection
	return s, nil
}

func (s *socket) setLinger(seconds int) {
	if tcp, ok := s.streamConn.(*net.TCPConn); ok {
		_ = tcp.SetLinger(seconds)
	}
}

// fill waits until s.in has data.
func (s *socket) fill() error {
	if s.in == nil && s.readErr == nil {
		if s.streak++; s.streak%readsPerTurn == 0 {
			s.all.yield()
		}
		if err := s.raw.Read(s.onReadable); err != nil {
			return err
		}
	}
	return s.readErr
}

// quiet reports, without waiting, whether the socket is open and has nothing to read.
func (s *socket) quiet() bool {
	if s.in != nil || s.readErr != nil {
		return false
	}
	return s.raw.Control(func(fd uintptr) { s.receive(fd) }) == nil && s.in == nil && s.readErr == nil
}

// speaksWithin waits at most d for data, an end or a failure.
func (s *socket) speaksWithin(d time.Duration) bool {
	if d > 0 {
		_ = s.SetReadDeadline(time.Now().Add(d))
		_ = s.fill()
		_ = s.SetReadDeadline(time.Time{})
	}
	return !s.quiet()
}

// unread puts the first bytes of the stream back.
func (s *socket) unread(p []byte) {
	if len(p) == 0 {
		return
	}
	var rest []byte
	if s.in != nil {
		rest = s.in.data
		defer s.in.release()
	}
	s.in = s.all.get(len(p) + len(rest))
	s.in.data = append(append(s.in.data, p...), rest...)
}

func (s *socket) next() (*buffer, error) {
	err := s.fill()
	b := s.in
	s.in = nil
	return b, err
}

func (s *socket) Read(p []byte) (int, error) {
	if err := s.fill(); err != nil {
		return 0, err
	}
	n := copy(p, s.in.data)
	if s.in.data = s.in.data[n:]; len(s.in.data) == 0 {
		s.in.release()
		s.in = nil
	}
	return n, nil
}

func (s *socket) Write(p []byte) (int, error) {
	s.out = p
	s.keepAlive.setWriting(true)
	err := s.raw.Write(s.onWritable)
	s.keepAlive.setWriting(false)
	n := len(p) - len(s.out)
	s.out = nil
	if err == nil && s.writeErr != nil {
		err = &net.OpError{Op: "write", Err: s.writeErr}
	}
	return n, err
}

// awaitSent is flush for at most lastWords.
func (s *socket) awaitSent() {
	_ = s.SetWriteDeadline(time.Now().Add(lastWords))
	s.flush()
}

// Close ends the connection cleanly.
func (s *socket) Close() error {
	s.setLinger(-1)
	s.keepAlive.stop()
	return s.streamConn.Close()
}

// reset ends the connection so that the other side gets an error.
func (s *socket) reset() { s.streamConn.Close() }

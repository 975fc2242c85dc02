package proxy

import (
	"crypto/tls"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"sync"
	"syscall"
	"time"
)

const (
	recordHeader      = 5
	recordPayload     = 16 << 10
	recordOverhead    = recordHeader + 1 + 16
	maxHandshakeBytes = 64 << 10 // bounds the memory that a stranger can occupy
)

var (
	errTruncated      = errors.New("the peer closed the connection without a TLS close_notify")
	errLargeHandshake = errors.New("the TLS handshake is larger than 64 KiB")
)

// records lies between package tls and a socket, so that one system call carries many records.
type records struct {
	*socket

	// The reader's.
	noWait      bool // return EAGAIN when the socket's buffer is empty; package tls can go on after that error
	header      [recordHeader]byte
	given       int // bytes of the current record that package tls has
	handshaking bool
	received    int // during the handshake

	// Package tls also writes while it reads, to answer a key update.
	mu    sync.Mutex
	batch *buffer // if set, writes collect here
}

// Read never goes beyond the end of a record. So the buffer that package tls keeps for the life of a connection stays
// at one record, and no complete record waits in it unseen.
func (r *records) Read(p []byte) (n int, err error) {
	if r.noWait && r.in == nil {
		return 0, syscall.EAGAIN
	}
	size := func() int { return recordHeader + int(binary.BigEndian.Uint16(r.header[3:])) }
	if r.given < recordHeader {
		n, err = r.socket.Read(p[:min(len(p), recordHeader-r.given)])
		copy(r.header[r.given:], p[:n])
	} else {
		n, err = r.socket.Read(p[:min(len(p), size()-r.given)])
	}
	if r.given += n; r.given == size() {
		r.given = 0
	}
	if r.handshaking {
		if r.received += n; r.received > maxHandshakeBytes {
			return 0, errLargeHandshake
		}
	}
	return n, truncated(err)
}

// truncated turns the end of the TCP stream into an error. Anybody on the path can forge that end, and package tls
// would accept it between two records.
func truncated(err error) error {
	if err == io.EOF {
		return errTruncated
	}
	return err
}

func (r *records) Write(p []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.batch == nil {
		return r.socket.Write(p)
	}
	r.batch.data = append(r.batch.data, p...)
	return len(p), nil
}

// SetWriteDeadline ignores the five seconds that package tls allows for its close_notify: a reader may be slower.
func (r *records) SetWriteDeadline(time.Time) error { return nil }

// secure is the TLS side of a connection. It takes one reader and one writer at a time.
type secure struct {
	*socket
	records records
	tls     *tls.Conn
	row     *row // counts the bytes
	heard   bool // the reader's: the peer has sent data
}

// handshake runs TLS on a socket; side is tls.Client or tls.Server. The result is never nil.
func handshake(s *socket, side func(net.Conn, *tls.Config) *tls.Conn, cfg *tls.Config,
	timeout time.Duration) (*secure, error) {
	c := &secure{socket: s, records: records{socket: s, handshaking: true}}
	c.tls = side(&c.records, cfg)
	_ = s.SetDeadline(time.Now().Add(timeout))
	err := c.tls.Handshake()
	_ = s.SetDeadline(time.Time{})
	c.records.handshaking = false
	return c, err
}

// next waits for the socket and decrypts all complete records that one read brings.
func (c *secure) next() (*buffer, error) {
	if err := c.fill(); err != nil {
		return nil, truncated(err)
	}
	b := c.all.get(len(c.in.data) + c.records.given) // plain text is shorter, so the buffer never gets full
	c.records.noWait = true
	for {
		n, err := c.Read(b.room[len(b.data):])
		b.data = b.room[:len(b.data)+n]
		if err == syscall.EAGAIN {
			return b, nil
		} else if err != nil || c.in == nil {
			return b, err
		}
	}
}

func (c *secure) Read(p []byte) (int, error) {
	n, err := c.tls.Read(p)
	if n > 0 {
		c.heard = true
		c.row.received.Add(uint64(n))
	}
	return n, err
}

func (c *secure) Write(p []byte) (int, error) {
	c.row.sent.Add(uint64(len(p)))
	if len(p) <= recordPayload {
		return c.tls.Write(p)
	}
	r, b := &c.records, c.all.get(len(p)+(len(p)/recordPayload+1)*recordOverhead)
	defer b.release()
	r.mu.Lock()
	r.batch = b
	r.mu.Unlock()
	_, err := c.tls.Write(p)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.batch = nil
	if err == nil {
		_, err = c.socket.Write(b.data)
	}
	if err != nil {
		return 0, err
	}
	return len(p), nil
}

// CloseWrite sends close_notify, which in TLS 1.3 ends one direction.
func (c *secure) CloseWrite() error { return c.tls.CloseWrite() }

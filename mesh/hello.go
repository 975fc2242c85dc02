package mesh

import (
	"errors"
	"io"
	"slices"
)

// Captured is what the proxy answers to a captured connection to port CapturedPort of a loopback address. The answer
// shows that the redirect is in place.
const (
	Captured     = "countersign: captured\n"
	CapturedPort = 1
)

// MaxHello bounds the bytes that ReadHello reads. A ClientHello with a post-quantum key and a ticket for the longest
// chain is smaller.
const MaxHello = 32 << 10

// ErrNotHello means that a client's first bytes are not a TLS ClientHello of at most MaxHello bytes.
var ErrNotHello = errors.New("the client did not start with a TLS ClientHello")

// ReadHello reads a client's first bytes until they show a ClientHello's server name, that it has none, or that they
// are no ClientHello (RFC 8446, sections 4.1.2 and 5.1; RFC 6066, section 3). It returns all that it has read, also
// with an error, which is ErrNotHello or the reader's. The name is the client's text: check it before you log it.
func ReadHello(r io.Reader) (serverName string, read []byte, err error) {
	h := helloReader{r: r}
	serverName = h.serverName()
	return serverName, h.read, h.err
}

// helloReader takes one byte at a time, so that it never waits for more than it needs. After an error it yields zeros.
type helloReader struct {
	r        io.Reader
	read     []byte
	at       int // in read
	inRecord int // what remains of the current record
	left     int // what remains of the innermost length that was announced
	err      error
}

func (h *helloReader) require(ok bool) {
	if !ok && h.err == nil {
		h.err = ErrNotHello
	}
}

func (h *helloReader) rawByte() int {
	h.require(h.at < MaxHello)
	for h.err == nil && h.at == len(h.read) {
		if h.at == cap(h.read) {
			h.read = slices.Grow(h.read, max(512, h.at))
		}
		n, err := h.r.Read(h.read[h.at:min(cap(h.read), MaxHello)])
		if h.read = h.read[:h.at+n]; n == 0 {
			h.err = err
		}
	}
	if h.err != nil {
		return 0
	}
	h.at++
	return int(h.read[h.at-1])
}

// number reads size bytes of the handshake message, which may span records.
func (h *helloReader) number(size int) (n int) {
	const handshakeRecord, maxRecord = 22, 16 << 10
	h.require(size <= h.left)
	for h.left -= size; size > 0 && h.err == nil; size-- {
		if h.inRecord == 0 {
			h.require(h.rawByte() == handshakeRecord)
			h.require(h.rawByte() == 3)
			h.require(h.rawByte() <= 4)
			h.inRecord = h.rawByte()<<8 | h.rawByte()
			h.require(0 < h.inRecord && h.inRecord <= maxRecord)
		}
		h.inRecord--
		n = n<<8 | h.rawByte()
	}
	return n
}

// enter reads a length of size bytes, beyond which nothing is read afterwards.
func (h *helloReader) enter(size int) {
	n := h.number(size)
	h.require(n <= h.left)
	h.left = n
}

func (h *helloReader) serverName() string {
	const clientHello, random, serverNameExtension, hostName, maxName = 1, 32, 0, 0, 255
	h.left = MaxHello
	h.require(h.number(1) == clientHello)
	h.enter(3)
	h.require(h.number(1) == 3)
	h.number(1 + random)
	h.number(h.number(1)) // the session ID
	h.number(h.number(2)) // the cipher suites
	h.number(h.number(1)) // the compression methods
	if h.left > 0 {
		h.enter(2)
	}
	for h.err == nil && h.left > 0 {
		if h.number(2) != serverNameExtension {
			h.number(h.number(2))
			continue
		}
		h.enter(2)
		h.enter(2)
		h.require(h.number(1) == hostName)
		h.enter(2)
		h.require(h.left <= maxName)
		name := make([]byte, 0, maxName)
		for h.err == nil && h.left > 0 {
			name = append(name, byte(h.number(1)))
		}
		if h.err == nil {
			return string(name)
		}
	}
	return ""
}

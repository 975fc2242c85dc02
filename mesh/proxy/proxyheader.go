package proxy

import (
	"encoding/binary"
	"errors"
	"net"
	"strings"
)

// TLVSPIFFEID is the type of the TLV in the PROXY v2 header whose value is the caller's SPIFFE ID. It is the first of
// the types that the PROXY protocol leaves to applications.
const TLVSPIFFEID = 0xE0

const (
	proxyV1    = "PROXY "
	proxyV1Max = 107
	proxyV2    = "\r\n\r\n\x00\r\nQUIT\n"
	proxyV2Len = 16 // of the fixed part, which ends with the length of the rest
)

// proxyHeader returns a PROXY v2 header.
func proxyHeader(from, to net.Addr, id string) []byte {
	const command, tcp4, tcp6 = 0x21, 0x11, 0x21
	h := append([]byte(proxyV2), command, 0, 0, 0)
	src, _ := from.(*net.TCPAddr)
	dst, _ := to.(*net.TCPAddr)
	if src != nil && dst != nil {
		if a, b := src.IP.To4(), dst.IP.To4(); a != nil && b != nil {
			h[13] = tcp4
			h = append(append(h, a...), b...)
		} else {
			h[13] = tcp6
			h = append(append(h, src.IP.To16()...), dst.IP.To16()...)
		}
		h = binary.BigEndian.AppendUint16(h, uint16(src.Port))
		h = binary.BigEndian.AppendUint16(h, uint16(dst.Port))
	}
	h = append(binary.BigEndian.AppendUint16(append(h, TLVSPIFFEID), uint16(len(id))), id...)
	binary.BigEndian.PutUint16(h[14:], uint16(len(h)-proxyV2Len))
	return h
}

// withoutProxyHeader removes the PROXY headers at the start of a client's stream.
type withoutProxyHeader struct {
	stream
	conn   *conn
	filter proxyFilter
}

func (w *withoutProxyHeader) next() (*buffer, error) {
	b, err := w.stream.next()
	if b != nil {
		var ok bool
		if b.data, ok = w.filter.pass(b.data); !ok {
			w.conn.cut(refusal(reasonProxyHeader))
			err = errors.New(reasonProxyHeader)
		}
	}
	return b, err
}

// proxyFilter never holds bytes back, because a client may send "P" or an empty line and wait for the answer. So it
// cannot remove a header whose signature comes in pieces. It refuses the piece that would complete the signature.
type proxyFilter struct {
	done   bool
	passed string // all that was passed on, while that is the start of a signature
	header []byte // of the header that is being removed, until its length is known
	skip   int    // what remains of that header
}

// pass returns the part of data that the program may get.
func (f *proxyFilter) pass(data []byte) (_ []byte, ok bool) {
	for !f.done && len(data) > 0 {
		if f.skip > 0 {
			n := min(f.skip, len(data))
			f.skip, data = f.skip-n, data[n:]
			continue
		}
		if len(f.header) == 0 {
			start := f.passed + string(data[:min(len(data), len(proxyV2))])
			if !strings.HasPrefix(start, proxyV1) && !strings.HasPrefix(start, proxyV2) {
				f.passed, f.done = start, !strings.HasPrefix(proxyV1, start) && !strings.HasPrefix(proxyV2, start)
				break
			} else if f.passed != "" {
				return nil, false
			}
		}
		f.header, data = append(f.header, data[0]), data[1:]
		switch h := f.header; {
		case h[0] == proxyV2[0] && len(h) == proxyV2Len:
			f.header, f.skip = nil, int(binary.BigEndian.Uint16(h[14:]))
		case h[0] == proxyV1[0] && h[len(h)-1] == '\n':
			f.header = nil
		case len(h) >= proxyV1Max:
			return nil, false
		}
	}
	return data, true
}

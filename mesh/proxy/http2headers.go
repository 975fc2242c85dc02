package proxy

import (
	"errors"
	"slices"
	"strings"

	"golang.org/x/net/http/httpguts"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

const (
	// maxHeaderBlock is how much of a header block that is too large is decoded and dropped. More is a flood.
	maxHeaderBlock = 4 << 20
	frameHeaderLen = 9

	errFlood = http2.ConnectionError(http2.ErrCodeEnhanceYourCalm)
)

var errMalformedField = errors.New("a header field is malformed")

// headerReader decodes the header blocks of one side. The framer can do that too, but it ends the connection for a
// block that is too large, or is malformed and has several frames. This decodes such a block to its end, which keeps
// the compression table usable for the other streams (RFC 9113, section 10.5.1).
type headerReader struct {
	conn    *conn
	decoder *hpack.Decoder
	limit   int // of the fields that are kept
	paid    int // the size of block for which the decoder's buffer is in the memory budget

	// Of the current block.
	block     *http2.MetaHeadersFrame
	room      int
	malformed bool
}

func newHeaderReader(c *conn, limit int) *headerReader {
	r := &headerReader{conn: c, limit: limit, paid: limit}
	r.decoder = hpack.NewDecoder(headerTableSize, r.add)
	r.decoder.SetMaxStringLength(limit + maxHeaderBlock)
	return r
}

// read completes the block that first begins. If it is Truncated, it has only the fields that fit.
func (r *headerReader) read(frames *http2.Framer, first *http2.HeadersFrame) (http2.Frame, error) {
	const usualFields = 12
	block := &http2.MetaHeadersFrame{HeadersFrame: first, Fields: make([]hpack.HeaderField, 0, usualFields)}
	r.block, r.room, r.malformed = block, r.limit, false
	defer func() { r.block = nil }()
	fragment, last := first.HeaderBlockFragment(), first.HeadersEnded()
	for size := len(fragment); ; size += frameHeaderLen + len(fragment) {
		if size > r.paid && !r.payFor(size) {
			return nil, errFlood
		}
		if _, err := r.decoder.Write(fragment); err != nil || last && r.decoder.Close() != nil {
			return nil, http2.ConnectionError(http2.ErrCodeCompression)
		}
		if last {
			break
		}
		frame, err := frames.ReadFrame()
		if err != nil {
			return nil, err
		}
		next, ok := frame.(*http2.ContinuationFrame)
		if !ok {
			return nil, errProtocol
		}
		fragment, last = next.HeaderBlockFragment(), next.HeadersEnded()
	}
	if r.malformed {
		return nil, http2.StreamError{StreamID: first.StreamID, Code: http2.ErrCodeProtocol, Cause: errMalformedField}
	}
	return block, nil
}

// payFor charges the connection for a block beyond the limit. The decoder buffers a whole field, and keeps that buffer.
func (r *headerReader) payFor(size int) bool {
	if size > r.limit+maxHeaderBlock || !r.conn.p.memory.charge(r.conn, headerMemory(size-r.paid, 0)) {
		r.conn.row.add(func(s *ServiceStats) { s.Limited++ })
		return false
	}
	r.paid = size
	return true
}

func (r *headerReader) add(f hpack.HeaderField) {
	size := int(f.Size())
	if size > r.room {
		r.block.Truncated = true
		return
	}
	r.room -= size
	r.malformed = r.malformed || !mayFollow(r.block.Fields, f)
	r.block.Fields = append(r.block.Fields, f)
}

// mayFollow reports whether a field is valid after the valid ones before it (RFC 9113, sections 8.2.1 and 8.3).
func mayFollow(before []hpack.HeaderField, f hpack.HeaderField) bool {
	if !httpguts.ValidHeaderFieldValue(f.Value) {
		return false
	}
	switch f.Name {
	case ":status":
		return len(before) == 0
	case ":method", ":scheme", ":authority", ":path", ":protocol":
		return !slices.ContainsFunc(before, func(b hpack.HeaderField) bool {
			return !b.IsPseudo() || b.Name == f.Name || b.Name == ":status"
		})
	}
	return httpguts.ValidHeaderFieldName(f.Name) &&
		!strings.ContainsFunc(f.Name, func(c rune) bool { return 'A' <= c && c <= 'Z' })
}

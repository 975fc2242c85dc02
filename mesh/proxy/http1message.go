package proxy

import (
	"bufio"
	"bytes"
	"cmp"
	"errors"
	"io"
	"iter"
	"net/http"
	"net/http/httputil"
	"net/textproto"
	"strconv"
	"strings"

	"golang.org/x/net/http/httpguts"

	"countersign.io/countersign/identity"
)

// Package http parses all HTTP/1 messages, but it forgets the order and spelling of their header lines. So the relay
// keeps the text that the parser has consumed, and forwards that.

var (
	errAmbiguous = errors.New("the HTTP request is ambiguous. Check the client's HTTP version, header names, " +
		"Content-Length and Transfer-Encoding")
	errCoding = errors.New("the only supported transfer coding is chunked")
	errChunk  = errors.New("the HTTP body has a malformed chunk")
)

// headText is the start line and the header of a message, as they were sent.
type headText string

// fields yields the text before and after the colon of each header line.
func (t headText) fields() iter.Seq2[string, string] {
	return func(yield func(name, value string) bool) {
		_, header, _ := strings.Cut(string(t), "\n")
		for line := range strings.Lines(header) {
			line = strings.TrimSuffix(strings.TrimSuffix(line, "\n"), "\r")
			if name, value, _ := strings.Cut(line, ":"); line != "" && !yield(name, value) {
				return
			}
		}
	}
}

// skipBlankLines drops the line ends that some senders add after a body, and reports whether more is buffered.
func (in *input) skipBlankLines() bool {
	data := in.buffered()
	rest := bytes.TrimLeft(data, "\r\n")
	in.pos += len(data) - len(rest)
	return len(rest) > 0
}

// awaitMessage waits for the first byte of a message.
func (in *input) awaitMessage() error {
	for in.fill() == nil && !in.skipBlankLines() {
	}
	return in.err
}

// readRequest reads a request's head. It refuses the forms that package http repairs, because the program might repair
// them differently: folded lines, space before a colon, and more than one statement of the body's length.
func (in *input) readRequest(limit int, meter io.Writer) (r *http.Request, _ headText, err error) {
	var raw strings.Builder
	err = in.parse(int64(limit), io.MultiWriter(meter, &raw), func(b *bufio.Reader) (err error) {
		r, err = http.ReadRequest(b)
		return err
	})
	text := headText(raw.String())
	if err != nil {
		if strings.Contains(err.Error(), "transfer encoding") { // its type is not exported; it only selects the status
			err = errCoding
		}
		return nil, text, err
	}
	r.Body = nil // it refers to the reader that was lent
	lengths, cacheControl := 0, false
	for name := range text.fields() {
		switch coding := strings.EqualFold(name, "Transfer-Encoding"); {
		case !httpguts.ValidHeaderFieldName(name), coding && r.TransferEncoding == nil:
			return nil, text, errAmbiguous
		case coding, strings.EqualFold(name, "Content-Length"):
			lengths++
		case strings.EqualFold(name, "Cache-Control"):
			cacheControl = true
		}
	}
	if lengths > 1 || r.Proto != "HTTP/1.1" && r.Proto != "HTTP/1.0" {
		return nil, text, errAmbiguous
	}
	if !cacheControl {
		delete(r.Header, "Cache-Control") // package http derives one from Pragma
	}
	return r, text, nil
}

// forwardedHead returns the head that the program receives. The request has been through intention.Normalize, and path
// is the one that was decided. Lines keep their order and spelling, but those that say where the request goes and where
// it ends carry the values that the proxy has understood.
func forwardedHead(r *http.Request, text headText, path string, forceClose bool) []byte {
	head := make([]byte, 0, len(text))
	line := func(parts ...string) {
		for _, part := range parts {
			head = append(head, part...)
		}
		head = append(head, "\r\n"...)
	}
	line(r.Method, " ", forwardedTarget(r, path), " ", r.Proto)
	connection, hasHost := r.Header["Connection"], false
	if forceClose {
		connection = []string{"close"}
	}
	for name, value := range text.fields() {
		switch key := http.CanonicalHeaderKey(name); {
		case key == "Host":
			line(name, ": ", r.Host)
			hasHost = true
		case key == "Content-Length":
			line(name, ": ", strconv.FormatInt(r.ContentLength, 10))
		case key == "Transfer-Encoding":
			line(name, ": chunked")
		case key == "Connection":
			if len(connection) > 0 {
				line(name, ": ", connection[0])
				connection = connection[1:]
			}
		case key != headerXFCC && r.Header[key] != nil:
			line(name, ":", value)
		}
	}
	if !hasHost && r.Host != "" {
		line("Host: ", r.Host)
	}
	for _, value := range connection {
		line("Connection: ", value)
	}
	for _, value := range r.Header[headerXFCC] {
		line(headerXFCC, ": ", value)
	}
	line()
	return head
}

// forwardedTarget returns the target as it was sent, unless servers could find another host or path in it than those
// that were decided.
func forwardedTarget(r *http.Request, path string) string {
	target, _, _ := strings.Cut(r.RequestURI, "?")
	if target == path {
		return r.RequestURI
	}
	query := r.RequestURI[len(target):]
	_, rest, _ := strings.Cut(target, "://")
	switch plainHost := identity.HostName(r.Host) != ""; {
	case plainHost && rest == r.Host+path:
		return r.RequestURI
	case plainHost && rest == r.Host && query == "" && r.Method != http.MethodOptions: // OPTIONS would mean *
		return r.RequestURI
	case plainHost && rest == r.Host:
		return target + path + query
	}
	return path + query
}

// relayRequestBody writes the sizes of chunks anew, so that the program sees no framing of the client's making. It
// drops trailers: they come after the decision, and some servers merge them into the header.
func (in *input) relayRequestBody(to *output, r *http.Request, trailerLimit int, meter io.Writer) error {
	if r.TransferEncoding == nil {
		return in.relay(to, r.ContentLength)
	}
	// The chunked reader of package http will not do: it holds back a chunk's data until the rest has come.
	for {
		size, err := in.readChunkSize()
		if err != nil {
			return err
		} else if size == 0 {
			break
		}
		var line [20]byte
		to.add(append(strconv.AppendInt(line[:0], size, 16), "\r\n"...))
		if err := in.relay(to, size); err != nil {
			return err
		}
		var end [2]byte
		if _, err := io.ReadFull(in, end[:]); err != nil || string(end[:]) != "\r\n" {
			return cmp.Or(in.err, errChunk)
		}
		to.add(end[:])
	}
	err := in.parse(int64(trailerLimit), meter, skipTrailers)
	if err == nil {
		to.add([]byte("0\r\n\r\n"))
	}
	return err
}

// readChunkSize reads the line before a chunk's data, and ignores its extensions (RFC 9112, section 7.1).
func (in *input) readChunkSize() (size int64, _ error) {
	err := in.parse(unlimited, nil, func(b *bufio.Reader) error {
		line, err := b.ReadSlice('\n') // which fails for a line beyond the reader's 4 KiB
		if err != nil || len(line) < 2 || bytes.IndexByte(line, '\r') != len(line)-2 {
			return errChunk
		}
		digits, _, _ := bytes.Cut(line[:len(line)-2], []byte(";"))
		n, err := strconv.ParseUint(string(bytes.TrimRight(digits, " \t")), 16, 63)
		if err != nil {
			return errChunk
		}
		size = int64(n)
		return nil
	})
	return size, err
}

func skipTrailers(b *bufio.Reader) error {
	_, err := textproto.NewReader(b).ReadMIMEHeader()
	return err
}

// readResponse reads a response's head. Its Body must not be read.
func (in *input) readResponse(request *http.Request) (r *http.Response, _ headText, err error) {
	var raw strings.Builder
	err = in.parse(maxResponseHead, &raw, func(b *bufio.Reader) (err error) {
		r, err = http.ReadResponse(b, request)
		return err
	})
	return r, headText(raw.String()), err
}

// withClose returns a response's head that announces the end of the connection.
func (t headText) withClose() headText {
	var out strings.Builder
	for line := range strings.Lines(string(t)) {
		name, _, _ := strings.Cut(line, ":")
		if line == "\r\n" || line == "\n" {
			out.WriteString("Connection: close\r\n")
		}
		if !strings.EqualFold(name, "Connection") && !strings.EqualFold(name, "Keep-Alive") {
			out.WriteString(line)
		}
	}
	return headText(out.String())
}

// relayResponseBody passes the body on byte for byte. It parses chunks only to find their end.
func (in *input) relayResponseBody(to *output, r *http.Response) error {
	switch {
	case r.Body == http.NoBody:
		return nil
	case r.TransferEncoding != nil:
		if err := in.parse(unlimited, to, func(b *bufio.Reader) error {
			_, err := io.Copy(io.Discard, httputil.NewChunkedReader(b))
			return err
		}); err != nil {
			return err
		}
		return in.parse(maxResponseHead, to, skipTrailers)
	case r.ContentLength < 0:
		return in.relay(to, unlimited)
	}
	return in.relay(to, r.ContentLength)
}

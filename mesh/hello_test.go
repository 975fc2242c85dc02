package mesh

import (
	"bytes"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/iotest"
)

// helloConn reads from a client's bytes, and keeps the first write.
type helloConn struct {
	net.Conn
	from io.Reader
	sent []byte
}

func (c *helloConn) Read(p []byte) (int, error) { return c.from.Read(p) }

func (c *helloConn) Write(p []byte) (int, error) {
	if c.sent == nil {
		c.sent = bytes.Clone(p)
	}
	return 0, io.ErrClosedPipe
}

func clientHello(name string) []byte {
	var c helloConn
	_ = tls.Client(&c, &tls.Config{ServerName: name, InsecureSkipVerify: true}).Handshake()
	return c.sent
}

func inRecords(message []byte, size int) (out []byte) {
	for part := range slices.Chunk(message, size) {
		out = append(append(out, 22, 3, 1, byte(len(part)>>8), byte(len(part))), part...)
	}
	return out
}

func TestReadHello(t *testing.T) {
	hello := clientHello(ServerName)
	endless := slices.Concat([]byte{1, 0, 0x7f, 0, 3, 3}, make([]byte, 33), []byte{0x7e, 0}, make([]byte, MaxHello))
	for name, tt := range map[string]struct {
		in   []byte
		want string
		err  error // io.EOF: it would wait for more
	}{
		"the mesh":          {hello, ServerName, nil},
		"in small records":  {inRecords(hello[5:], 3), ServerName, nil},
		"without a name":    {clientHello(""), "", nil},
		"one other byte":    {[]byte("G"), "", ErrNotHello},
		"another version":   {[]byte{22, 0}, "", ErrNotHello},
		"an empty record":   {[]byte{22, 3, 1, 0, 0}, "", ErrNotHello},
		"a ServerHello":     {[]byte{22, 3, 1, 0, 9, 2}, "", ErrNotHello},
		"a large length":    {[]byte{22, 3, 1, 0, 9, 1, 1, 0, 0}, "", ErrNotHello},
		"a short length":    {inRecords(append([]byte{1, 0, 0, 40}, hello[9:]...), 999), "", ErrNotHello},
		"too many bytes":    {inRecords(endless, 1), "", ErrNotHello},
		"a long name":       {clientHello(strings.Repeat("a", 256)), "", ErrNotHello},
		"cut off in a name": {hello[:bytes.Index(hello, []byte(ServerName))+4], "", io.EOF},
		"nothing":           {nil, "", io.EOF},
	} {
		got, read, err := ReadHello(iotest.OneByteReader(bytes.NewReader(tt.in)))
		if got != tt.want || err != tt.err || !bytes.HasPrefix(tt.in, read) || len(read) > MaxHello {
			t.Errorf("%s: %q, %d bytes, %v", name, got, len(read), err)
		}
	}
}

// A gateway and a proxy must find the same name however the bytes arrive, and it must be the one that TLS finds.
func FuzzReadHello(f *testing.F) {
	for _, seed := range [][]byte{clientHello(ServerName), clientHello(""), inRecords(clientHello("a")[5:], 50), {22}} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, in []byte) {
		name, read, err := ReadHello(bytes.NewReader(in))
		again, _, errAgain := ReadHello(iotest.OneByteReader(bytes.NewReader(read)))
		if !bytes.HasPrefix(in, read) || len(read) > MaxHello || again != name || errAgain != err {
			t.Fatalf("%q, %v, and then %q, %v", name, err, again, errAgain)
		}
		compare := func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
			if err == nil && hello.ServerName != name {
				t.Errorf("%q, but package tls finds %q", name, hello.ServerName)
			}
			return nil, errors.New("enough")
		}
		_ = tls.Server(&helloConn{from: bytes.NewReader(in)}, &tls.Config{GetConfigForClient: compare}).Handshake()
	})
}

package audit

import (
	"crypto/tls"
	"crypto/x509"
	"io"
	"net"
	"strings"
	"testing"
	"time"
)

// TestCollectorThatStays: if a collector never closes a connection, its kernel's acknowledgement counts as
// confirmation, however long it takes.
func TestCollectorThatStays(t *testing.T) {
	col := newCollector(t, "logs.test")
	col.stop()
	tcp, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { tcp.Close() })
	reads := make(chan struct{}, 1) // has an element for a connection that may be read
	go func() {
		for {
			conn, err := tcp.Accept()
			if err != nil {
				return
			}
			conn.(*net.TCPConn).SetReadBuffer(64 << 10)
			t.Cleanup(func() { conn.Close() })
			server := tls.Server(conn, &tls.Config{Certificates: []tls.Certificate{col.cert}})
			if server.Handshake() != nil {
				continue
			}
			<-reads
			go io.Copy(io.Discard, conn)
		}
	}()
	pool := x509.NewCertPool()
	pool.AddCert(col.cert.Leaf)
	s, err := Syslog(SyslogConfig{
		Address: tcp.Addr().String(), TLS: &tls.Config{RootCAs: pool, ServerName: "logs.test"}, Member: "m1",
		answer: 2 * time.Second,
	})
	if err != nil {
		t.Fatal(err)
	}
	sink := s.(Confirmer)
	defer sink.Close()
	lines := []Line{{Text: []byte(strings.Repeat("x", 512<<10))}}
	for i := range 3 {
		if i == 0 {
			reads <- struct{}{}
		}
		if err := sink.Write(t.Context(), lines); err != nil {
			t.Fatal(err)
		}
		if i > 0 { // it is far away, or busy
			time.AfterFunc(4*quietTime, func() { reads <- struct{}{} })
		}
		if err := sink.Confirm(t.Context()); err != nil {
			t.Errorf("connection %d: %v", i+1, err)
		}
	}
}

package member

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"

	"countersign.io/countersign/config"
)

func TestSyslogFollowsItsCAFile(t *testing.T) {
	collector := httptest.NewTLSServer(http.NotFoundHandler()) // it is sent no line
	defer collector.Close()
	file := filepath.Join(t.TempDir(), "ca.pem")
	trust := func(der []byte) {
		t.Helper()
		text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
		if err := os.WriteFile(file, text, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	public, private, _ := ed25519.GenerateKey(nil)
	other, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, public, private)
	if err != nil {
		t.Fatal(err)
	}
	trust(other)
	sink, err := newSyslogSink(&config.AuditSyslog{Address: collector.Listener.Addr().String(), CAFile: file}, "ca-1")
	if err != nil {
		t.Fatal(err)
	}
	defer sink.Close()
	if sink.Write(t.Context(), nil) == nil {
		t.Fatal("it connected to a collector with another CA")
	}
	trust(collector.Certificate().Raw)
	_ = sink.Write(t.Context(), nil) // after this failure it reads the file
	if err := sink.Write(t.Context(), nil); err != nil {
		t.Fatal(err)
	}
}

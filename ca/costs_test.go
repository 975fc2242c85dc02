//go:build unix

package ca

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/identity"
)

// costRow is a row of the table of costs in docs/reference/algorithms.md.
type costRow struct{ authority, key identity.Algorithm }

func costRows() []costRow {
	return []costRow{
		{identity.P256, identity.P256}, {identity.P384, identity.P256}, {identity.P384, identity.P384},
		{identity.MLDSA65, identity.P256}, {identity.MLDSA65, identity.MLDSA65},
	}
}

// operations returns what the table measures, in the order of its columns. Each returns the bytes that it made or sent.
func (row costRow) operations(t testing.TB) (issue, shake func() int) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	r := newRig(t, func(c *Config) { c.Now = time.Now })
	authority, authorityKey, err := NewX509Authority(r.td, row.authority, 24*time.Hour, time.Now())
	must(err)
	r.keep(authority, authorityKey)
	must(r.set(authority, r.j))
	key, err := row.key.GenerateKey()
	must(err)

	wire := der(t, key.Public())
	var chain []byte
	issue = func() int {
		pub, err := ParseLargePublicKey(wire)
		must(err)
		svid, err := r.issue(identity.Issuance{ID: workload(), PublicKey: pub})
		must(err)
		chain = slices.Concat(svid.Chain...)
		return len(chain)
	}
	issue()

	certs, err := x509.ParseCertificates(chain)
	must(err)
	svid, roots := &x509svid.SVID{ID: workload(), Certificates: certs, PrivateKey: key}, r.bundle(t, authority)
	server := tlsconfig.MTLSServerConfig(svid, roots, tlsconfig.AuthorizeAny())
	server.SessionTicketsDisabled = true
	client := tlsconfig.MTLSClientConfig(svid, roots, tlsconfig.AuthorizeAny())
	return issue, func() int {
		var sent atomic.Int64
		a, b := net.Pipe()
		served := make(chan error)
		go func() {
			err := tls.Server(countedConn{a, &sent}, server).Handshake()
			served <- errors.Join(err, a.Close())
		}()
		must(errors.Join(tls.Client(countedConn{b, &sent}, client).Handshake(), b.Close(), <-served))
		return int(sent.Load())
	}
}

type countedConn struct {
	net.Conn
	sent *atomic.Int64
}

func (c countedConn) Write(p []byte) (int, error) {
	c.sent.Add(int64(len(p)))
	return c.Conn.Write(p)
}

// BenchmarkAlgorithms reports the CPU time of the process, which other work on the machine affects less than wall time.
func BenchmarkAlgorithms(b *testing.B) {
	measure := func(operation func() int) func(*testing.B) {
		return func(b *testing.B) {
			before, size := cpuTime(b), 0
			for b.Loop() {
				size = operation()
			}
			b.ReportMetric((cpuTime(b)-before).Seconds()*1000/float64(b.N), "cpu-ms/op")
			b.ReportMetric(float64(size), "bytes/op")
		}
	}
	for _, row := range costRows() {
		issue, shake := row.operations(b)
		b.Run(fmt.Sprintf("%s/%s/svid", row.authority, row.key), measure(issue))
		b.Run(fmt.Sprintf("%s/%s/handshake", row.authority, row.key), measure(shake))
	}
}

func cpuTime(b *testing.B) time.Duration {
	var usage syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
		b.Fatal(err)
	}
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// The lengths of ECDSA signatures and of serial numbers vary by a few bytes.
func TestDocumentedSizes(t *testing.T) {
	page, err := os.ReadFile("../docs/reference/algorithms.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, row := range costRows() {
		_, rest, found := strings.Cut(string(page), fmt.Sprintf("\n| `%s` | `%s` |", row.authority, row.key))
		if !found {
			t.Fatalf("the page has no row for %v", row)
		}
		cells := strings.Split(strings.NewReplacer(",", "", " ", "").Replace(rest), "|")
		issue, shake := row.operations(t)
		for column, got := range map[int]int{0: issue(), 2: shake()} {
			want, err := strconv.Atoi(cells[column])
			if err != nil || max(got-want, want-got) > 30 {
				t.Errorf("%v, column %d: got %d bytes, but the page says %s", row, column+3, got, cells[column])
			}
		}
	}
}

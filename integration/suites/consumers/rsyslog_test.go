//go:build integration

package consumers

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/integration/cluster"
)

const rsyslogConfig = `global(maxMessageSize="64k" workDirectory="%[1]s" defaultNetstreamDriver="gtls"
  defaultNetstreamDriverCAFile="%[1]s/ca.pem" defaultNetstreamDriverCertFile="%[1]s/cert.pem" defaultNetstreamDriverKeyFile="%[1]s/key.pem")
module(load="imtcp" streamDriver.name="gtls" streamDriver.mode="1" streamDriver.authMode="x509/certvalid")
input(type="imtcp" address="127.0.0.1" port="%[2]s")
template(name="record" type="string" string="%%msg%%\n")
if $programname == "countersign" then action(type="omfile" file="%[1]s/records" template="record")
`

// rsyslog is a real collector that asks members for a certificate.
type rsyslog struct {
	t         *testing.T
	dir, addr string
	ca        *x509.Certificate
	key       crypto.Signer
	cmd       *exec.Cmd
}

func newRsyslog(t *testing.T) *rsyslog {
	t.Helper()
	r := &rsyslog{t: t, dir: t.TempDir()}
	r.ca, r.key = rsyslogCA(t)
	cert := r.certificate(r.ca, r.key)
	der, err := x509.MarshalPKCS8PrivateKey(cert.PrivateKey)
	if err != nil {
		t.Fatal(err)
	}
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	r.addr = ln.Addr().String()
	ln.Close()
	_, port, _ := net.SplitHostPort(r.addr)
	for name, data := range map[string][]byte{
		"ca.pem":   pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: r.ca.Raw}),
		"cert.pem": pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert.Certificate[0]}),
		"key.pem":  pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}),
		"conf":     fmt.Appendf(nil, rsyslogConfig, r.dir, port),
	} {
		if err := os.WriteFile(filepath.Join(r.dir, name), data, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	t.Cleanup(r.kill)
	return r
}

func rsyslogCA(t *testing.T) (*x509.Certificate, crypto.Signer) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	tmpl := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "logs"}, NotBefore: time.Now().Add(-time.Hour),
		NotAfter:              time.Now().Add(time.Hour),
		IsCA:                  true,
		BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, tmpl, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	ca, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	return ca, key
}

func (r *rsyslog) certificate(ca *x509.Certificate, by crypto.Signer) tls.Certificate {
	r.t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		r.t.Fatal(err)
	}
	tmpl := &x509.Certificate{
		SerialNumber: big.NewInt(2), Subject: pkix.Name{CommonName: "one"}, DNSNames: []string{"logs.test"},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		KeyUsage:    x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, ca, key.Public(), by)
	if err != nil {
		r.t.Fatal(err)
	}
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
}

func (r *rsyslog) start(root string) {
	r.t.Helper()
	lib := filepath.Join(root, "usr/lib/x86_64-linux-gnu")
	r.cmd = exec.Command(filepath.Join(root, "usr/sbin/rsyslogd"), "-n", "-f", filepath.Join(r.dir, "conf"),
		"-i", filepath.Join(r.dir, "pid"), "-M", filepath.Join(lib, "rsyslog"))
	r.cmd.Env = append(os.Environ(), "LD_LIBRARY_PATH="+lib)
	r.cmd.Stderr = os.Stderr
	if err := r.cmd.Start(); err != nil {
		r.t.Fatal(err)
	}
}

// kill leaves it no time to read what it was sent.
func (r *rsyslog) kill() {
	if r.cmd != nil {
		r.cmd.Process.Kill()
		r.cmd.Wait()
		r.cmd = nil
	}
}

// log runs a member's audit log that sends to the collector, until stop.
func (r *rsyslog) log(dir string, required bool, cert tls.Certificate) (l *audit.Log, stop func()) {
	r.t.Helper()
	pool := x509.NewCertPool()
	pool.AddCert(r.ca)
	sink, err := audit.Syslog(audit.SyslogConfig{Address: r.addr, Member: "m1", TLS: &tls.Config{
		RootCAs: pool, ServerName: "logs.test",
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &cert, nil },
	}})
	if err != nil {
		r.t.Fatal(err)
	}
	l, err = audit.New(audit.Config{
		Member: "m1", Dir: dir,
		Outputs: []audit.Output{{Name: "syslog", Required: required, Sink: sink, Mark: "syslog"}},
	})
	if err != nil {
		r.t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(r.t.Context())
	done := make(chan error, 1)
	go func() { done <- l.Run(ctx) }()
	return l, func() {
		cancel()
		if err := <-done; err != nil {
			r.t.Error(err)
		}
	}
}

// report is what audit verify --collected says of the records, which end like the member's own.
func (r *rsyslog) report() audit.Report {
	r.t.Helper()
	raw, err := os.ReadFile(filepath.Join(r.dir, "records"))
	if err != nil && !os.IsNotExist(err) {
		r.t.Fatal(err)
	}
	v := audit.NewVerifier(audit.VerifyConfig{Collected: true})
	if err := v.Read("records", bytes.NewReader(raw)); err != nil {
		r.t.Fatal(err)
	}
	return v.Done()
}

func waitFor(t *testing.T, what string, ok func() bool) {
	t.Helper()
	for end := time.Now().Add(3 * time.Minute); !ok(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("never happened: %s", what)
		}
	}
}

// TestRsyslog: no decision is made while a real collector refuses the member's certificate. A collector that accepts it
// ends up with every record, although it is killed three times, and once while the member restarts.
func TestRsyslog(t *testing.T) {
	root := cluster.Tool("rsyslog")
	r := newRsyslog(t)
	r.start(root)
	event := audit.Event{Action: audit.IssueX509, Outcome: audit.OK, Subjects: []string{"spiffe://example.org/a"}}

	l, stop := r.log("", true, r.certificate(rsyslogCA(t)))
	waitFor(t, "the member says that it is refused", func() bool {
		err := l.Ready()
		return err != nil && strings.Contains(err.Error(), "certificate")
	})
	for range 3 {
		if err := l.Record(t.Context(), event); err == nil {
			t.Error("it is recorded, says the member, at a collector that refuses it")
		}
	}
	stop()
	if rep := r.report(); rep.Records > 0 {
		t.Fatalf("%d records came from a stranger", rep.Records)
	}

	dir, cert := filepath.Join(t.TempDir(), "audit"), r.certificate(r.ca, r.key)
	l, stop = r.log(dir, false, cert)
	waitFor(t, "it is ready", func() bool { return l.Ready() == nil })
	// Degraded alone does not show that the collector is back, because the log may not have noticed the outage yet.
	catchUp := func(name string) {
		marker := event
		marker.Subjects = []string{"spiffe://example.org/" + name}
		if err := l.Record(t.Context(), marker); err != nil {
			t.Fatal(err)
		}
		waitFor(t, "the collector has caught up", func() bool {
			raw, err := os.ReadFile(filepath.Join(r.dir, "records"))
			return err == nil && bytes.Contains(raw, []byte(marker.Subjects[0])) && len(l.Degraded()) == 0
		})
	}
	for round := range 3 {
		// The collector confirms the first records of a connection when it has read them, and stores them later. No
		// sender can know of a kill between those two steps, so the kill comes after them.
		catchUp(fmt.Sprint("before-outage-", round))
		for i := range 30 {
			if err := l.Record(t.Context(), slices.Repeat([]audit.Event{event}, 10)...); err != nil {
				t.Fatal(err)
			}
			if i == 15 {
				r.kill()
			}
		}
		if round == 1 {
			stop()
			l, stop = r.log(dir, false, cert)
			waitFor(t, "it is ready", func() bool { return l.Ready() == nil })
		}
		r.start(root)
	}
	// A log that stops does not wait for a collector that is still starting, and leaves its backlog to the next run.
	catchUp("after-the-outages")
	stop()
	mine, err := audit.VerifyDir(dir, audit.VerifyConfig{})
	if err != nil {
		t.Fatal(err)
	}
	waitFor(t, "the collector has the last record", func() bool { return r.report().Last == mine.Last })
	if rep := r.report(); rep.First != 1 || rep.Records != mine.Records || len(rep.Faults) > 0 {
		t.Errorf("the collector has %d of %d records, starting at %d: %v",
			rep.Records, mine.Records, rep.First, rep.Faults)
	}
}

package admin

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"log/slog"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/cmd/internal/admin/client/clienttest"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/server/member"
	"countersign.io/countersign/server/member/firststart"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/seal"
)

// startMember is "member VAR TRUST-DOMAIN [SETTING...]". It runs a one-member cluster in this process, in a folder
// named after the trust domain. It sets VAR to the admin socket, which also becomes the default, and VAR_HEALTH to the
// health address.
func startMember(t *testing.T, ts *testscript.TestScript, args []string) {
	dir := ts.MkAbs(args[1])
	ts.Check(os.MkdirAll(dir, 0o700))
	socketDir, err := os.MkdirTemp("", "cs-") // a socket's path must be short
	ts.Check(err)
	ts.Defer(func() { os.RemoveAll(socketDir) })
	text := fmt.Appendf(nil, "version: 1\ntrust_domain: %s\nname: ca-1\ndata_dir: %s/data\nlisten: %s\n"+
		"admin_socket: %s/admin.sock\nhealth: %s\n%s\n",
		args[1], dir, freeAddress(t), socketDir, freeAddress(t), strings.Join(args[2:], "\n"))
	c, err := config.ParseServer("server.yaml", text)
	ts.Check(err)
	ts.Check(os.MkdirAll(c.DataDir, 0o700))
	ts.Check(firststart.Write(c.DataDir, firststart.Note{State: firststart.Forced, At: time.Now()}))
	ctx, cancel := context.WithCancel(t.Context())
	ready, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		opts := member.Options{Version: "dev", Log: slog.New(slog.DiscardHandler), Ready: func() { close(ready) }}
		if err := member.Run(ctx, c, opts); err != nil {
			t.Error(err)
		}
	}()
	ts.Defer(func() { cancel(); <-done })
	select {
	case <-ready:
	case <-done:
		ts.Fatalf("the member has stopped")
	case <-time.After(time.Minute):
		ts.Fatalf("the member is not ready")
	}
	ts.Setenv(args[0], c.AdminSocket)
	ts.Setenv(args[0]+"_HEALTH", c.Health)
	ts.Setenv("COUNTERSIGN_ADMIN_SOCKET", c.AdminSocket)
}

// startTLSServers is "tls-servers". It writes an SVID of example.org to the folder alice, and sets variables to the
// addresses of servers that hang up after the handshake.
func startTLSServers(t *testing.T, ts *testscript.TestScript, _ []string) {
	d := clienttest.NewDomain(t, "example.org")
	own, err := d.CA.MemberCertificate()
	ts.Check(err)
	foreign, err := clienttest.NewDomain(t, "other.org").CA.MemberCertificate()
	ts.Check(err)
	ts.Check(os.Rename(d.Write(t, d.SVID(t, "/ops/alice"), d.Root), "alice"))
	ts.Setenv("MEMBER", presents(t, own, api.ALPNAdmin))
	ts.Setenv("WORKLOAD", presents(t, d.SVID(t, "/web"), api.ALPNAdmin))
	ts.Setenv("FOREIGN_MEMBER", presents(t, foreign, api.ALPNAdmin))
	ts.Setenv("OLD_MEMBER", presents(t, own, "h2"))
	ts.Setenv("NO_ALPN", presents(t, own))
}

// writeSVIDs is "svids FOLDER...". It writes an SVID with its key and bundle to each folder.
func writeSVIDs(t *testing.T, ts *testscript.TestScript, args []string) {
	d := clienttest.NewDomain(t, "example.org")
	for _, name := range args {
		ts.Check(os.Rename(d.Write(t, d.SVID(t, "/ops/"+name), d.Root), name))
	}
}

// writeWebCertificate is "web-certificate CERT KEY". It writes a self-signed certificate for 127.0.0.1.
func writeWebCertificate(_ *testing.T, ts *testscript.TestScript, args []string) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	ts.Check(err)
	tmpl := &x509.Certificate{
		SerialNumber: big.NewInt(1), DNSNames: []string{"127.0.0.1"}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		IsCA: true, BasicConstraintsValid: true, NotBefore: time.Now().Add(-time.Hour),
		NotAfter: time.Now().Add(time.Hour),
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, tmpl, key.Public(), key)
	ts.Check(err)
	pkcs8, err := x509.MarshalPKCS8PrivateKey(key)
	ts.Check(err)
	ts.Check(os.WriteFile(args[0], pemOf([][]byte{der}), 0o600))
	ts.Check(os.WriteFile(args[1], pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: pkcs8}), 0o600))
}

// writeAuditLog is "audit-log". It writes a log of five events without a member, so its checkpoints are unsigned. It
// sets DIR to the log's folder and FILE to its only file.
func writeAuditLog(t *testing.T, ts *testscript.TestScript, _ []string) {
	dir := ts.MkAbs("audit")
	l, err := audit.New(audit.Config{Member: "ca-1", Dir: dir, Reserve: 1 << 16, Deadline: time.Minute})
	ts.Check(err)
	writeRecords(t, ts, l)
	files, err := filepath.Glob(filepath.Join(dir, "audit-*"))
	if err != nil || len(files) != 1 {
		ts.Fatalf("%v, %v", files, err)
	}
	ts.Setenv("DIR", dir)
	ts.Setenv("FILE", files[0])
}

// writeRecords runs the log, writes five records, and stops it.
func writeRecords(t *testing.T, ts *testscript.TestScript, l *audit.Log) {
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- l.Run(ctx) }()
	for l.Ready() != nil {
		time.Sleep(time.Millisecond)
	}
	for i := range 5 {
		subjects := []string{fmt.Sprint("entry-", i)}
		ts.Check(l.Record(ctx, audit.Event{Action: "admin.create_entry", Outcome: audit.Attempted, Subjects: subjects}))
	}
	cancel()
	ts.Check(<-done)
}

// writeBadBackups is "bad-backups FILE KEY". It writes two damaged copies of a backup, truncated.bak and flipped.bak,
// and stateless.bak, an intact backup of a member that has not applied any log entry.
func writeBadBackups(t *testing.T, ts *testscript.TestScript, args []string) {
	raw := []byte(ts.ReadFile(args[0]))
	ts.Check(os.WriteFile("truncated.bak", raw[:len(raw)/2], 0o600))
	raw[len(raw)-1] ^= 0x10
	ts.Check(os.WriteFile("flipped.bak", raw, 0o600))

	s, err := store.Open(store.Config{
		Dir: ts.MkAbs("state"), TrustDomain: spiffeid.RequireTrustDomainFromString("example.org"),
	})
	ts.Check(err)
	defer s.Close()
	snap, err := s.Snapshot()
	ts.Check(err)
	defer snap.Release()
	var state, out bytes.Buffer
	_, err = snap.WriteTo(&state)
	ts.Check(err)
	kek, err := seal.OpenKEK(t.Context(), args[1], seal.Options{MustExist: true})
	ts.Check(err)
	ring, err := seal.NewKeyring()
	ts.Check(err)
	header := backup.Header{TrustDomain: "example.org", Member: "ca-1", CreatedAt: time.Now()}
	ts.Check(backup.Save(t.Context(), &out, kek, header, ring, int64(state.Len()), func(w io.Writer) error {
		_, err := state.WriteTo(w)
		return err
	}))
	ts.Check(os.WriteFile("stateless.bak", out.Bytes(), 0o600))
}

func freeAddress(t *testing.T) string {
	t.Helper()
	address, err := cluster.FreeAddress()
	if err != nil {
		t.Fatal(err)
	}
	return address
}

// writeTraffic is "traffic FILE DIR". It writes an audit log with a connect record for each JSON value in the file.
func writeTraffic(t *testing.T, ts *testscript.TestScript, args []string) {
	l, err := audit.New(audit.Config{Member: "ca-1", Dir: ts.MkAbs(args[1]), Reserve: 1 << 16, Deadline: time.Minute})
	ts.Check(err)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- l.Run(ctx) }()
	for l.Ready() != nil {
		time.Sleep(time.Millisecond)
	}
	for d := json.NewDecoder(strings.NewReader(ts.ReadFile(args[0]))); d.More(); {
		seen := identity.Traffic{First: time.Now(), Last: time.Now()}
		ts.Check(d.Decode(&seen))
		ts.Check(l.Record(ctx, audit.ConnectEvent(seen)))
	}
	cancel()
	ts.Check(<-done)
}

// presents returns the address of a server that presents a certificate and then hangs up.
func presents(t *testing.T, c *tls.Certificate, alpn ...string) string {
	t.Helper()
	l, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{
		Certificates: []tls.Certificate{*c}, NextProtos: alpn, ClientAuth: tls.RequireAnyClientCert,
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer c.Close()
				_ = c.(*tls.Conn).Handshake()
			}()
		}
	}()
	return l.Addr().String()
}

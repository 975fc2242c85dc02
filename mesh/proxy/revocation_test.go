package proxy

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/grpc"
	grpctls "google.golang.org/grpc/credentials"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/gateway"
)

func revoking(svid *x509svid.SVID) *revocation.Set {
	return new(revocation.Set).With(revocation.Record{Serial: revocation.SerialOf(svid.Certificates[0].SerialNumber)})
}

func TestARevokedCallerIsCutAndRefusedByName(t *testing.T) {
	w := newWorld(t)
	stolen := w.ca.issue(web)
	cfg := w.tlsWith(stolen)
	cfg.ClientSessionCache = tls.NewLRUClientSessionCache(1)
	w.through(w.dialTLS(cfg))
	thief := w.dialTLS(cfg)
	_, thiefsProgram := w.through(thief)
	honest, program := w.through(w.dialTLS(w.as(web)))
	if !thief.ConnectionState().DidResume {
		t.Error("the session was not resumed")
	}
	w.SetRevocations(revoking(stolen))
	wantBroken(t, thief, thiefsProgram)
	w.wantRefusal(cfg) // despite its ticket
	for _, kind := range []identity.TrafficKind{identity.TrafficCut, identity.TrafficConnection} {
		if got := w.awaitDenial(kind, reasonRevokedSVID); got.From != web || got.Address == "" {
			t.Errorf("the record lacks the caller's name or address: %+v", got)
		}
	}
	pass(t, honest, program, "still open")
	w.SetRevocations(nil)
	w.through(w.dialTLS(cfg))
}

func TestARevokedServerIsCutAndRefused(t *testing.T) {
	w := newWorld(t)
	stolen, out := w.ca.issue(db), w.caller(db)
	w.SetIdentity(stolen, bundles(w.ca))
	client, program := w.through(out.dial())
	out.SetRevocations(revoking(stolen))
	wantBroken(t, client, program)
	out.wantRefusal(nil)
	w.SetIdentity(w.ca.issue(db), bundles(w.ca))
	w.through(out.dial())
}

func TestTLSConfigurationsRefuseARevokedPeer(t *testing.T) {
	w := newWorld(t)
	stolen := w.ca.issue(web)
	server, err := w.ServerTLS(func(spiffeid.ID) error { return nil }).GetConfigForClient(nil)
	if err != nil {
		t.Fatal(err)
	}
	w.SetRevocations(new(revocation.Set).With(revocation.Record{ID: web, Before: time.Now(), Revision: 1}))
	for _, cfg := range []*tls.Config{server, w.ClientTLS([]string{web, other})} {
		err := cfg.VerifyConnection(tls.ConnectionState{PeerCertificates: stolen.Certificates})
		if !errors.Is(err, errRevokedSVID) {
			t.Errorf("the revoked peer: %v", err)
		}
		err = cfg.VerifyConnection(tls.ConnectionState{PeerCertificates: w.ca.issue(other).Certificates})
		if err != nil {
			t.Errorf("another peer: %v", err)
		}
	}
}

func TestARevocationEndsKeptAliveHTTP(t *testing.T) {
	w := newWorld(t)
	w.serveHTTP(func(http.ResponseWriter, *http.Request) {})
	w.setRules(allow(web, "GET"))
	stolen := w.ca.issue(web)
	thief, honest := w.dialTLS(w.tlsWith(stolen)), w.dialTLS(w.as(web))
	get := func(c net.Conn) {
		t.Helper()
		io.WriteString(c, request("GET /"))
		if got := textOf(readHead(t, c)); got != "200 " {
			t.Errorf("got %q", got)
		}
	}
	get(thief)
	get(honest)
	w.SetRevocations(revoking(stolen))
	wantBroken(t, thief)
	get(honest)
}

func TestARevocationEndsGRPC(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "POST /Echo/*"))
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, s grpc.ServerStream) error {
		for m := new(wrapperspb.StringValue); s.RecvMsg(m) == nil; {
			s.SendMsg(m)
		}
		return nil
	}))
	go server.Serve(w.program)
	defer server.Stop()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	echo := func(s grpc.ClientStream) error {
		s.SendMsg(wrapperspb.String("a"))
		return s.RecvMsg(new(wrapperspb.StringValue))
	}
	open := func(svid *x509svid.SVID) grpc.ClientStream {
		client := must(grpc.NewClient("passthrough:///"+w.address, grpc.WithNoProxy(),
			grpc.WithTransportCredentials(grpctls.NewTLS(w.tlsWith(svid)))))
		t.Cleanup(func() { client.Close() })
		s := must(client.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, "/Echo/A"))
		if err := echo(s); err != nil {
			t.Fatal(err)
		}
		return s
	}
	stolen := w.ca.issue(web)
	thief, honest := open(stolen), open(w.ca.issue(web))
	w.SetRevocations(revoking(stolen))
	if err := thief.RecvMsg(new(wrapperspb.StringValue)); err == nil || errors.Is(err, io.EOF) || ctx.Err() != nil {
		t.Errorf("the thief's stream: %v", err)
	}
	if err := echo(honest); err != nil {
		t.Errorf("another stream of the ID: %v", err)
	}
}

// A gateway sees no certificate, so the proxy behind it must refuse, and the gateway pass on the end.
func TestARevocationReachesThroughAGateway(t *testing.T) {
	w, l := newWorld(t), listen(t)
	g := must(gateway.New(gateway.Config{
		Listener: l, Drain: -1, Watch: func(string, func()) func() { return func() {} },
		Route: func(context.Context, string) ([]string, error) { return []string{w.address}, nil },
	}))
	done := make(chan error, 1)
	go func() { done <- g.Run(t.Context()) }()
	t.Cleanup(func() { receive(t, done) })
	dial := func(svid *x509svid.SVID) net.Conn {
		cfg := w.tlsWith(svid)
		cfg.ServerName = "5432.db.shop." + mesh.ServerName
		return tls.Client(keep(t, must(net.Dial("tcp", l.Addr().String()))), cfg)
	}
	open := func(svid *x509svid.SVID) (net.Conn, *net.TCPConn) {
		c := dial(svid)
		io.WriteString(c, "a")
		program := w.accepted()
		wantText(t, program, "a")
		return c, program
	}
	stolen := w.ca.issue(web)
	thief, thiefsProgram := open(stolen)
	honest, program := open(w.ca.issue(web))
	w.SetRevocations(revoking(stolen))
	wantBroken(t, thiefsProgram)
	for _, c := range []net.Conn{thief, dial(stolen)} {
		if _, err := c.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("the thief's connection: %v", err)
		}
	}
	w.awaitDenial(identity.TrafficConnection, reasonRevokedSVID)
	pass(t, honest, program, "still open")
}

package sdk_test

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"net"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/sdk"
)

// authority is a root of example.org, with a member's CA below it.
type authority struct {
	*ca.CA
	root []byte
}

func newAuthority(t *testing.T) authority {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	record, pkcs8, err := ca.NewX509Authority(td, identity.P256, 30*24*time.Hour, time.Now())
	if err != nil {
		t.Fatalf("creating a root: %v", err)
	}
	record.SealedKey = []byte("unused")
	key := must(x509.ParsePKCS8PrivateKey(pkcs8)).(crypto.Signer)

	issuer := must(ca.New(ca.Config{TrustDomain: td, MemberName: "ca-1", Now: time.Now}))
	unseal := func(identity.Authority) (crypto.Signer, error) { return key, nil }
	if err := issuer.SetAuthorities([]identity.Authority{record}, unseal); err != nil {
		t.Fatalf("giving the CA its root: %v", err)
	}
	return authority{issuer, record.Cert}
}

func (a authority) issue(id string) *tls.Certificate {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	prepared := must(a.PrepareX509(identity.Issuance{ID: spiffeid.RequireFromString(id), PublicKey: key.Public()}))
	return &tls.Certificate{Certificate: must(prepared.Issue()).Chain, PrivateKey: key}
}

// migratingAgent adds SPIRE's root to the bundle, unless the caller asks for our own roots only.
type migratingAgent struct {
	workload.UnimplementedSpiffeWorkloadAPIServer
	own       authority
	spireRoot []byte
	svid      atomic.Pointer[tls.Certificate] // nil: the caller has no identity
	changed   chan struct{}                   // makes the Workload's stream send again
	stop      func()
}

func (a *migratingAgent) FetchX509SVID(_ *workload.X509SVIDRequest,
	s workload.SpiffeWorkloadAPI_FetchX509SVIDServer) error {
	bundle, changed := slices.Concat(a.own.root, a.spireRoot), a.changed
	if len(metadata.ValueFromIncomingContext(s.Context(), identity.OwnRootsKey)) > 0 {
		bundle, changed = a.own.root, nil
	}
	for {
		svid := a.svid.Load()
		if svid == nil {
			return status.Error(codes.PermissionDenied, "no identity issued")
		}
		s.Send(&workload.X509SVIDResponse{Svids: []*workload.X509SVID{{
			SpiffeId: apiID, Bundle: bundle, X509Svid: slices.Concat(svid.Certificate...),
			X509SvidKey: must(x509.MarshalPKCS8PrivateKey(svid.PrivateKey)),
		}}})
		select {
		case <-changed:
		case <-s.Context().Done():
			return nil
		}
	}
}

func connectAdmin(t *testing.T, own authority, spireRoot []byte) (*sdk.Workload, *migratingAgent) {
	dir, server := must(os.MkdirTemp("", "sdk")), grpc.NewServer()
	a := &migratingAgent{own: own, spireRoot: spireRoot, changed: make(chan struct{}), stop: server.Stop}
	a.svid.Store(own.issue(apiID))
	workload.RegisterSpiffeWorkloadAPIServer(server, a)
	go server.Serve(must(net.Listen("unix", dir+"/s")))

	me := must(sdk.Connect(t.Context(), sdk.Config{Socket: "unix://" + dir + "/s", ClientOnly: true, Log: quiet}))
	t.Cleanup(func() {
		me.Close()
		server.Stop()
		os.RemoveAll(dir)
	})
	return me, a
}

type fakeMember struct {
	adminv1.UnimplementedAdminServer
	address  string
	calls    atomic.Int32
	shown    atomic.Pointer[x509.Certificate] // in the last handshake
	deadline atomic.Pointer[time.Time]        // of the last call
}

func startMember(t *testing.T, cert *tls.Certificate) *fakeMember {
	m, server := &fakeMember{}, grpc.NewServer()
	listener := must(tls.Listen("tcp", "127.0.0.1:0", &tls.Config{
		Certificates: []tls.Certificate{*cert}, NextProtos: []string{api.ALPNAdmin},
		ClientAuth: tls.RequireAnyClientCert,
		VerifyConnection: func(state tls.ConnectionState) error {
			m.shown.Store(state.PeerCertificates[0])
			return nil
		},
	}))
	m.address = listener.Addr().String()
	adminv1.RegisterAdminServer(server, m)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return m
}

func (m *fakeMember) Status(ctx context.Context, _ *adminv1.Empty) (*adminv1.StatusResponse, error) {
	m.calls.Add(1)
	deadline, _ := ctx.Deadline()
	m.deadline.Store(&deadline)
	return &adminv1.StatusResponse{}, nil
}

func (m *fakeMember) QueryAudit(_ *adminv1.AuditQuery, s adminv1.Admin_QueryAuditServer) error {
	err := s.Send(&adminv1.AuditRecords{})
	<-s.Context().Done()
	return err
}

func askStatus(ctx context.Context, conn grpc.ClientConnInterface) error {
	_, err := adminv1.NewAdminClient(conn).Status(ctx, &adminv1.Empty{})
	return err
}

func TestAdminConnRejectsBadAddresses(t *testing.T) {
	me, _ := connectAdmin(t, newAuthority(t), nil)
	for want, members := range map[string][]string{
		"at least one member": nil,
		"such as ca-2:8443":   {"ca-1:8443", "ca-2"},
		"not a URL":           {"https://user:hunter2@ca-1:8443"},
	} {
		_, err := me.AdminConn(members...)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("AdminConn(%q) returned %v, want an error with %q and no password", members, err, want)
		}
	}
}

func TestAdminConnTalksOnlyToMembers(t *testing.T) {
	own, spire := newAuthority(t), newAuthority(t)
	me, _ := connectAdmin(t, own, spire.root)
	member := startMember(t, must(own.MemberCertificate()))

	for what, cert := range map[string]*tls.Certificate{
		"a workload":                         own.issue(webID),
		"a member's name under SPIRE's root": must(spire.MemberCertificate()),
	} {
		impostor := startMember(t, cert)
		err := askStatus(t.Context(), must(me.AdminConn(impostor.address)))
		if status.Code(err) != codes.Unauthenticated {
			t.Errorf("%s: got %v, want Unauthenticated", what, err)
		}
		if err := askStatus(t.Context(), must(me.AdminConn(impostor.address, member.address))); err != nil {
			t.Errorf("%s before a member: got %v, want the member's answer", what, err)
		}
		if n := impostor.calls.Load(); n != 0 {
			t.Errorf("%s has received %d calls, want none", what, n)
		}
	}
}

func TestAdminConnTakesANewSVIDAtOnce(t *testing.T) {
	own := newAuthority(t)
	me, agent := connectAdmin(t, own, nil)
	member := startMember(t, must(own.MemberCertificate()))
	conn := must(me.AdminConn(member.address))
	if err := askStatus(t.Context(), conn); err != nil {
		t.Fatalf("the first call: %v", err)
	}

	next := own.issue(apiID)
	agent.svid.Store(next)
	agent.changed <- struct{}{}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for !bytes.Equal(member.shown.Load().Raw, next.Certificate[0]) {
		if err := askStatus(ctx, conn); err != nil {
			t.Fatalf("got %v before the member saw the new SVID, want no error", err)
		}
	}
}

func TestAdminConnWithoutTheAgent(t *testing.T) {
	own := newAuthority(t)
	me, agent := connectAdmin(t, own, nil)
	member := startMember(t, must(own.MemberCertificate()))
	open := must(me.AdminConn(member.address))
	if err := askStatus(t.Context(), open); err != nil {
		t.Fatalf("the first call: %v", err)
	}

	agent.svid.Store(nil)
	if err := askStatus(t.Context(), must(me.AdminConn(member.address))); status.Code(err) != codes.PermissionDenied {
		t.Errorf("a new connection without an identity: got %v, want PermissionDenied", err)
	}

	agent.stop()
	if err := askStatus(t.Context(), open); err != nil {
		t.Errorf("an open connection while the agent is away: got %v, want an answer", err)
	}
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	if err := askStatus(cancelled, open); status.Code(err) != codes.Canceled {
		t.Errorf("a cancelled call: got %v, want Canceled", err)
	}
	if err := askStatus(t.Context(), open); err != nil {
		t.Errorf("the call after a cancelled one: got %v, want an answer", err)
	}
	if err := askStatus(t.Context(), must(me.AdminConn(member.address))); status.Code(err) != codes.Unavailable {
		t.Errorf("a new connection while the agent is away: got %v, want Unavailable", err)
	}
}

func TestAdminConnLimitsACallWithoutADeadline(t *testing.T) {
	own := newAuthority(t)
	me, _ := connectAdmin(t, own, nil)
	member := startMember(t, must(own.MemberCertificate()))
	conn := must(me.AdminConn(member.address))

	err := askStatus(t.Context(), conn)
	if got := member.deadline.Load(); err != nil || got.IsZero() || time.Until(*got) > 15*time.Second {
		t.Errorf("got the deadline %v and the error %v, want one within 15 seconds", got, err)
	}

	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	err = askStatus(ctx, conn)
	if got := member.deadline.Load(); err != nil || time.Until(*got) < 30*time.Minute {
		t.Errorf("got the deadline %v and the error %v, want the caller's hour", got, err)
	}
}

func TestAdminConnEndsWithTheWorkload(t *testing.T) {
	own := newAuthority(t)
	me, _ := connectAdmin(t, own, nil)
	conn := must(me.AdminConn(startMember(t, must(own.MemberCertificate())).address))
	stream := must(adminv1.NewAdminClient(conn).QueryAudit(t.Context(), &adminv1.AuditQuery{Follow: true}))
	must(stream.Recv())

	me.Close()
	if _, err := stream.Recv(); err == nil {
		t.Error("a stream has outlived the Workload")
	}
	if err := askStatus(t.Context(), conn); status.Code(err) != codes.Canceled {
		t.Errorf("a call after Close: got %v, want Canceled", err)
	}
}

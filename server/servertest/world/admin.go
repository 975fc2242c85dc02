package world

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/emptypb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
)

// Accepting returns the context of a call that accepts these side effects.
func Accepting(ctx context.Context, names ...string) context.Context {
	return callmeta.Accept(ctx, callmeta.ByFlag, names...)
}

func (w *World) WantEvent(t testing.TB, action audit.Action, outcome audit.Outcome) audit.Event {
	t.Helper()
	var out audit.Event
	servertest.Eventually(t, fmt.Sprintf("%s %s is recorded", action, outcome), func() bool {
		all := w.Audit.Find(action, outcome)
		if len(all) > 0 {
			out = all[len(all)-1]
		}
		return len(all) > 0
	})
	return out
}

func (w *World) CreateEntry(t testing.TB, e *adminv1.Entry) *adminv1.Entry {
	t.Helper()
	out, err := w.Admin(t).CreateEntry(servertest.Context(t), e)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// ManySelectors returns n different selectors.
func ManySelectors(n int) []string {
	out := make([]string, n)
	for i := range out {
		out[i] = fmt.Sprintf("unix:gid:%d", i)
	}
	return out
}

// DialAdmin connects as a remote admin does.
func (w *World) DialAdmin(t testing.TB, cert *tls.Certificate) *grpc.ClientConn {
	t.Helper()
	conf := &tls.Config{MinVersion: tls.VersionTLS13, NextProtos: []string{api.ALPNAdmin}, InsecureSkipVerify: true}
	if cert != nil {
		conf.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return cert, nil }
	}
	conn, err := grpc.NewClient("passthrough:///"+w.Port.Addr().String(),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			return (&tls.Dialer{Config: conf}).DialContext(ctx, "tcp", addr)
		}))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// AdminEntry makes an admin of whoever has the path's ID.
func (w *World) AdminEntry(t testing.TB, path string, role identity.AdminRole,
	edits ...func(*adminv1.Entry)) *adminv1.Entry {
	t.Helper()
	e := &adminv1.Entry{
		Selectors: []string{
			"k8s:cluster:" + Cluster, "k8s:ns:ops", "k8s:sa:" + strings.ReplaceAll(strings.Trim(path, "/"), "/", "-"),
		},
		SpiffeId: "spiffe://example.org" + path, AdminRole: string(role),
	}
	for _, f := range edits {
		f(e)
	}
	return w.CreateEntry(t, e)
}

// As connects as an admin of the role, by an entry.
func (w *World) As(t testing.TB, role identity.AdminRole) adminv1.AdminClient {
	t.Helper()
	return adminv1.NewAdminClient(w.AsConn(t, role))
}

func (w *World) AsConn(t testing.TB, role identity.AdminRole) *grpc.ClientConn {
	t.Helper()
	path := "/ops/" + string(role)
	if len(w.State.AdminEntries("spiffe://example.org"+path)) == 0 {
		w.AdminEntry(t, path, role)
	}
	return w.DialAdmin(t, w.Certificate(t, path))
}

// ServedRPC is a method of a gRPC server.
type ServedRPC struct {
	Method    string
	Streaming bool
}

// RPCsOf lists the methods that a gRPC server serves.
func RPCsOf(s rpc.GRPC) []ServedRPC {
	var out []ServedRPC
	for name, info := range s.GetServiceInfo() {
		for _, m := range info.Methods {
			out = append(out, ServedRPC{"/" + name + "/" + m.Name, m.IsClientStream || m.IsServerStream})
		}
	}
	slices.SortFunc(out, func(a, b ServedRPC) int { return strings.Compare(a.Method, b.Method) })
	return out
}

// Try calls an RPC with an empty message and returns how it ended.
func Try(t *testing.T, conn *grpc.ClientConn, r ServedRPC) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), servertest.Deadline)
	defer cancel()
	if !r.Streaming {
		return conn.Invoke(ctx, r.Method, &emptypb.Empty{}, &emptypb.Empty{})
	}
	s, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, r.Method)
	if err != nil {
		return err
	}
	s.SendMsg(&emptypb.Empty{}) // its error is io.EOF when the stream has ended; RecvMsg says how
	if err := s.CloseSend(); err != nil {
		return err
	}
	return s.RecvMsg(&emptypb.Empty{})
}

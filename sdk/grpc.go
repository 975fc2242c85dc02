package sdk

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"net"
	"net/http"
	"runtime/debug"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/mesh/proxy"
)

// GRPCOptions returns the options of [grpc.NewServer] for mutual TLS, and the unary and stream interceptors that apply
// the intentions. Put them before your own chained interceptors. The server must listen on TCP.
//
// The intentions see a call as a POST to /package.Service/Method, with its metadata as headers. A caller that may do
// nothing has its connection reset. A call that is denied, at its start or later, ends with PermissionDenied.
func (w *Workload) GRPCOptions() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.Creds(transport{w.proxy}),
		grpc.ChainUnaryInterceptor(guardUnary), grpc.ChainStreamInterceptor(guardStream),
	}
}

type transport struct{ proxy *proxy.Proxy }

// proven is the connection's AuthInfo.
type proven struct {
	credentials.TLSInfo
	conn *proxy.Accepted
}

func (t transport) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c, err := t.proxy.Accept(raw, proxy.ProtocolHTTP2)
	if err != nil {
		return nil, nil, err
	}
	info := proven{conn: c.NetConn().(*proxy.Accepted)}
	info.State, info.SecurityLevel = c.ConnectionState(), credentials.PrivacyAndIntegrity
	return c, info, nil
}

func (transport) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.ErrUnsupported
}

func (transport) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

func (t transport) Clone() credentials.TransportCredentials { return t }
func (transport) OverrideServerName(string) error           { return nil }

var errCut = errors.New("countersign: denied: the intentions have changed")

// cutStatus returns an error if the context of begin has ended for a denial.
func cutStatus(ctx context.Context) error {
	if context.Cause(ctx) == errCut {
		return status.Error(codes.PermissionDenied, errCut.Error())
	}
	return nil
}

// begin decides a call, and returns its handler's context.
func begin(ctx context.Context) (_ context.Context, end func(), _ error) {
	var info proven
	if p, ok := peer.FromContext(ctx); ok {
		info, _ = p.AuthInfo.(proven)
	}
	if info.conn == nil {
		return nil, nil, status.Error(codes.PermissionDenied,
			"countersign: denied: the gRPC server is misconfigured, because it does not use the credentials of "+
				"GRPCOptions")
	}
	md, _ := metadata.FromIncomingContext(ctx)
	r := requestOf(ctx, md)
	ctx, cancel := context.WithCancelCause(ctx)
	ended, denial := info.conn.Begin(r, func() { cancel(errCut) })
	if denial != nil {
		cancel(nil)
		return nil, nil, status.Error(codes.PermissionDenied, denial.Text)
	}
	for name := range md {
		if !strings.HasPrefix(name, ":") && r.Header[http.CanonicalHeaderKey(name)] == nil {
			delete(md, name) // the rules have not seen it
		}
	}
	ctx = context.WithValue(metadata.NewIncomingContext(ctx, md), peerKey{}, info.conn.Peer())
	return ctx, func() { ended(); cancel(nil) }, nil
}

// requestOf returns the call as it was on the wire, as far as gRPC tells.
func requestOf(ctx context.Context, md metadata.MD) *http.Request {
	r := &http.Request{Method: http.MethodPost, ProtoMajor: 2, Header: make(http.Header, len(md))}
	r.RequestURI, _ = grpc.Method(ctx)
	for name, values := range md {
		for _, v := range values {
			switch {
			case name == ":authority":
				// Some clients send their socket's path. It selects no method, so it makes none ambiguous.
				r.Host = strings.ReplaceAll(v, "/", "%2F")
			case strings.HasSuffix(name, "-bin"):
				r.Header.Add(name, base64.RawStdEncoding.EncodeToString([]byte(v)))
			case !strings.HasPrefix(name, ":"):
				r.Header.Add(name, v)
			}
		}
	}
	return r
}

func guardUnary(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	ctx, end, err := begin(ctx)
	if err != nil {
		return nil, err
	}
	defer end()
	res, err := handler(ctx, req)
	if cut := cutStatus(ctx); cut != nil {
		return nil, cut
	}
	return res, err
}

// guardStream runs the handler in another goroutine, because only the interceptor's return interrupts a handler that
// waits in RecvMsg or SendMsg.
func guardStream(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	ctx, end, err := begin(s.Context())
	if err != nil {
		return err
	}
	defer end()
	returned, panicked := make(chan error, 1), make(chan string, 1)
	go func() {
		err := status.Error(codes.Internal, "the handler has exited")
		defer func() {
			// An outer interceptor may want to recover. After a cut it is gone, and a denial must not end the process.
			if cause := recover(); cause != nil {
				panicked <- fmt.Sprintf("%v\n\n%s", cause, debug.Stack())
			} else {
				returned <- err
			}
		}()
		err = handler(srv, guardedStream{s, ctx})
	}()
	for done := ctx.Done(); ; done = nil {
		select {
		case err = <-returned:
			if cut := cutStatus(ctx); cut != nil {
				return cut
			}
			return err
		case cause := <-panicked:
			panic(cause)
		case <-done:
			if cut := cutStatus(ctx); cut != nil {
				return cut
			}
		}
	}
}

type guardedStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s guardedStream) Context() context.Context { return s.ctx }

func (s guardedStream) SendMsg(m any) error {
	if err := cutStatus(s.ctx); err != nil {
		return err
	}
	return s.ServerStream.SendMsg(m)
}

func (s guardedStream) RecvMsg(m any) error {
	err := s.ServerStream.RecvMsg(m)
	if cut := cutStatus(s.ctx); cut != nil {
		return cut
	}
	return err
}

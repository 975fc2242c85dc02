package keptcall

import (
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	secretv1 "countersign.io/countersign/api/secret/v1"
)

// echoMember answers with the request's Have as the secret's name. On a stream, some of those are orders.
type echoMember struct {
	secretv1.UnimplementedBrokerServer
	older          bool
	calls, streams atomic.Int32
}

func (m *echoMember) ReadSecret(_ context.Context,
	r *secretv1.ReadSecretRequest) (*secretv1.ReadSecretResponse, error) {
	m.calls.Add(1)
	return &secretv1.ReadSecretResponse{Secret: &secretv1.Secret{Name: r.Have}}, nil
}

func (m *echoMember) ReadSecrets(s secretv1.Broker_ReadSecretsServer) error {
	if m.streams.Add(1); m.older {
		return m.UnimplementedBrokerServer.ReadSecrets(s)
	}
	for {
		in, err := s.Recv()
		if err != nil {
			return err
		}
		out := &secretv1.ReadSecretResponse{Secret: &secretv1.Secret{Name: in.Read.Have}}
		switch in.Read.Have {
		case "end before":
			return nil
		case "fail":
			return status.Error(codes.PermissionDenied, "banned")
		case "late":
			time.Sleep(time.Duration(in.TimeoutMs) * time.Millisecond)
		case "":
			out = nil
		}
		if err := s.Send(&secretv1.ReadSecretsResponse{Read: out}); err != nil || in.Read.Have == "end after" {
			return err
		}
	}
}

func (m *echoMember) dial(t *testing.T) *grpc.ClientConn {
	l, srv := bufconn.Listen(1<<16), grpc.NewServer(grpc.WaitForHandlers(true))
	secretv1.RegisterBrokerServer(srv, m)
	go srv.Serve(l)
	t.Cleanup(srv.Stop)
	conn, err := grpc.NewClient("passthrough:///member", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return l.DialContext(ctx) }))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

func TestClientChoosesCallOrStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var r Client
		m := &echoMember{}
		conn := m.dial(t)
		want := func(name string, code codes.Code, calls, streams int32) {
			t.Helper()
			ctx, cancel := context.WithTimeout(t.Context(), busyWithin/10)
			defer cancel()
			resp, err := r.ReadSecret(ctx, conn, &secretv1.ReadSecretRequest{Have: name})
			synctest.Wait()
			if status.Code(err) != code || err == nil && (resp == nil || resp.Secret.GetName() != name) ||
				m.calls.Load() != calls || m.streams.Load() != streams {
				t.Fatalf("%s: %v, %v, after %d calls and %d streams", name, resp, err, m.calls.Load(), m.streams.Load())
			}
		}
		want("lone", codes.OK, 1, 0)
		want("second", codes.OK, 1, 1)
		want("end after", codes.OK, 1, 1)
		want("on an ended stream", codes.OK, 2, 1)
		want("end before", codes.OK, 3, 2)
		want("fail", codes.PermissionDenied, 3, 3)
		want("", codes.OK, 3, 4)
		want("late", codes.DeadlineExceeded, 3, 4)
		want("not the late answer", codes.OK, 3, 5)
		time.Sleep(busyWithin)
		want("lone again", codes.OK, 4, 5)
		want("second again", codes.OK, 4, 6)

		m = &echoMember{older: true}
		conn = m.dial(t)
		want("at another member", codes.OK, 1, 0)
		want("which is older", codes.OK, 2, 1)
		want("and not asked again", codes.OK, 3, 1)
	})
}

func TestClientKeepsConcurrentReadsApart(t *testing.T) {
	var r Client
	var wg sync.WaitGroup
	conn := (&echoMember{}).dial(t)
	for i := range 2 * maxKept {
		wg.Go(func() {
			for j := range 5 {
				name := fmt.Sprint(i, "/", j)
				resp, err := r.ReadSecret(t.Context(), conn, &secretv1.ReadSecretRequest{Have: name})
				if resp.GetSecret().GetName() != name {
					t.Errorf("%s: %v, %v", name, resp, err)
				}
			}
		})
	}
	if wg.Wait(); len(r.secrets.kept) > maxKept {
		t.Errorf("%d streams are kept", len(r.secrets.kept))
	}
}

package adminconn

import (
	"context"
	"errors"
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"countersign.io/countersign/identity"
)

// gRPC reports both a new and an ended connection as idle.
func TestIdleConnectionIsAliveOnlyWhileNew(t *testing.T) {
	conn, err := grpc.NewClient("passthrough:///unused", grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatalf("creating a client: %v", err)
	}
	for what, row := range map[string]struct {
		calls int
		used  bool
		want  bool
	}{"new": {0, false, true}, "with its first call": {1, true, true}, "ended": {0, true, false}} {
		if got := (&countedLink{Link: Link{Conn: conn}, calls: row.calls, used: row.used}).alive(); got != row.want {
			t.Errorf("%s: alive = %v, want %v", what, got, row.want)
		}
	}
	conn.Close()
	if (&countedLink{Link: Link{Conn: conn}, calls: 1, used: true}).alive() {
		t.Error("a connection that is closed is alive")
	}
}

func TestStreamIsReopenedAtAnotherMemberOnlyAfterAnOutage(t *testing.T) {
	for code, want := range map[codes.Code][]string{
		codes.Unavailable: {"one", "two", "one", "two"},
		codes.NotFound:    {"one"},
	} {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatalf("listening: %v", err)
		}
		server := grpc.NewServer(grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error {
			return status.Error(code, "scripted")
		}))
		go server.Serve(listener)
		t.Cleanup(server.Stop)

		var got []string
		l := &Renewing{
			Members: func() []string { return []string{"one", "two"} }, Now: time.Now,
			Connect: func(_ context.Context, members []string) (Link, error) {
				got = append(got, members[0])
				conn, err := grpc.NewClient(listener.Addr().String(),
					grpc.WithTransportCredentials(insecure.NewCredentials()))
				return Link{Conn: conn, Member: members[0], Expires: time.Now().Add(time.Hour), Close: conn.Close}, err
			},
		}
		t.Cleanup(func() { l.Close() })

		for range 4 {
			stream, err := l.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true}, "/test/Watch")
			if err == nil {
				err = stream.RecvMsg(new(emptypb.Empty))
			}
			if status.Code(err) != code {
				t.Fatalf("the stream ended with %v, want %v", err, code)
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("after %v: connected to %q, want %q", code, got, want)
		}
	}
}

func TestCallKeepsItsDeadlineWhileAnotherConnects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := &Renewing{
			Members: func() []string { return []string{"hung:8443"} }, Now: time.Now,
			Connect: func(context.Context, []string) (Link, error) {
				time.Sleep(DialTime)
				return Link{}, identity.ErrUnavailable
			},
		}
		defer l.Close()
		go l.Invoke(t.Context(), "/first", nil, nil)
		synctest.Wait()

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		began := time.Now()
		err := l.Invoke(ctx, "/second", nil, nil)
		if took := time.Since(began); !errors.Is(err, context.DeadlineExceeded) || took != time.Second {
			t.Errorf("the second call returned %v after %v, want its deadline after 1s", err, took)
		}
	})
}

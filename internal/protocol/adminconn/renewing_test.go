package adminconn

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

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

package admin

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/admin/client/clienttest"
)

// The console tells an older member from one that is down by the status, and moves on to the next member.
func TestConsoleConnection(t *testing.T) {
	d := clienttest.NewDomain(t, "example.org")
	one, two := clienttest.StartMember(t, d, "one", "127.0.0.1:0"), clienttest.StartMember(t, d, "two", "127.0.0.1:0")
	a := &admin{target: client.Target{
		Members: []string{one.Address, two.Address}, SVID: d.Write(t, d.SVID(t, "/operator"), d.Root),
	}}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	conn := a.consoleConn()
	watch := func() error {
		stream, err := adminv1.NewInsightClient(conn).WatchChanges(ctx, &adminv1.WatchChangesRequest{})
		if err == nil {
			_, err = stream.Recv()
		}
		return err
	}
	if _, err := a.consoleCheck(conn, nil)(ctx); status.Code(err) != codes.Unimplemented {
		t.Errorf("a call: %v", err)
	}
	if err := watch(); status.Code(err) != codes.Unimplemented {
		t.Errorf("a stream: %v", err)
	}
	one.Server.Stop()
	for status.Code(watch()) != codes.Unimplemented { // until the loss is noticed
		if ctx.Err() != nil {
			t.Fatal(ctx.Err())
		}
	}
	if err := conn.Close(); err != nil {
		t.Fatal(err)
	}
	<-two.Gone // a stream that has ended does not keep its connection open
}

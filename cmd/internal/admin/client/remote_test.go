package client

import (
	"context"
	"net"
	"strings"
	"testing"

	"countersign.io/countersign/api/adminconn"
	"countersign.io/countersign/cmd/internal/admin/client/clienttest"
)

func TestHungMemberDoesNotHoldUpTheNext(t *testing.T) {
	d := clienttest.NewDomain(t, "example.org")
	hung, err := net.Listen("tcp", "127.0.0.1:0") // the kernel accepts, as for a stopped process
	if err != nil {
		t.Fatal(err)
	}
	defer hung.Close()
	well := clienttest.StartMember(t, d, "well", "127.0.0.1:0")
	target := Target{
		Members: []string{hung.Addr().String(), well.Address}, SVID: d.Write(t, d.SVID(t, "/ops/alice"), d.Root),
	}
	ctx, cancel := context.WithTimeout(t.Context(), adminconn.DialTime) // the first attempt alone would use it up
	defer cancel()
	l, err := target.Dial(ctx)
	if err != nil {
		t.Fatalf("got %v, want a connection to the second member", err)
	}
	defer l.Close()
	if l.where != well.Address {
		t.Errorf("connected to %s, want %s", l.where, well.Address)
	}
}

func TestEveryFailedMemberIsNamed(t *testing.T) {
	d, other := clienttest.NewDomain(t, "example.org"), clienttest.NewDomain(t, "other.example")
	target := Target{SVID: d.Write(t, d.SVID(t, "/ops/alice"), d.Root)}
	for range 2 {
		target.Members = append(target.Members, clienttest.StartMember(t, other, "foreign", "127.0.0.1:0").Address)
	}
	_, err := target.Dial(t.Context())
	for _, address := range target.Members {
		if err == nil || !strings.Contains(err.Error(), address) {
			t.Errorf("got %v, want an error that names %s", err, address)
		}
	}
}

package agent

import (
	"context"
	"crypto/x509"
	"errors"
	"math/big"
	"net"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

// judgingMember gives every SVID one verdict.
type judgingMember struct {
	nodev1.UnsafeBrokersServer
	refusal error
}

func (m judgingMember) WatchBroker(_ *nodev1.WatchBrokerRequest,
	stream grpc.ServerStreamingServer[nodev1.BrokerVerdict]) error {
	verdict := new(nodev1.BrokerVerdict)
	if m.refusal != nil {
		verdict.Refusal = api.ErrorToWire(api.ToStatus(m.refusal))
	}
	return stream.Send(verdict)
}

func TestBrokerVerdictsOutlastTheMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		judging := func(refusal error) func(*grpc.Server) {
			return func(g *grpc.Server) { nodev1.RegisterBrokersServer(g, judgingMember{refusal: refusal}) }
		}
		b := brokerVerdicts{holds: func(der []byte) bool { return string(der) == "held" }}
		issued := new(big.Int).Lsh(big.NewInt(0x60), 19*8) // its first byte is that of a workload's Basis
		for i, step := range []struct {
			member func(*grpc.Server) // nil: none is reachable
			svid   string
			want   error
		}{
			{nil, "a", identity.ErrUnavailable},
			{judging(nil), "a", nil},
			{nil, "a", identity.ErrUnavailable}, // its entry may have been deleted since
			{nil, "held", nil},
			{judging(identity.ErrDenied), "held", identity.ErrDenied},
			{nil, "held", identity.ErrDenied},
			{nil, "minted", identity.ErrUnavailable},
			{judging(nil), "minted", nil},
			{nil, "minted", nil},
			{judging(identity.ErrDenied), "a", identity.ErrDenied},
			{nil, "a", identity.ErrDenied},
		} {
			b.withMembers = memberThat(t, step.member)
			ctx, hangUp := context.WithCancel(t.Context())
			told := make(chan error, 1)
			leaf := &x509.Certificate{Raw: []byte(step.svid), SerialNumber: issued}
			if step.svid == "minted" {
				leaf.SerialNumber = big.NewInt(1)
			}
			b.watch(ctx, []*x509.Certificate{leaf}, func(verdict error) {
				told <- verdict
				hangUp()
			})
			if got := <-told; !errors.Is(got, step.want) {
				t.Errorf("step %d: %v, want %v", i, got, step.want)
			}
			hangUp()
		}
	})
}

func memberThat(t *testing.T,
	serves func(*grpc.Server)) func(context.Context, func(error), func(context.Context, grpc.ClientConnInterface)) {
	return func(ctx context.Context, away func(error), use func(context.Context, grpc.ClientConnInterface)) {
		if serves == nil {
			away(identity.ErrUnavailable)
			return
		}
		port, g := bufconn.Listen(1<<16), grpc.NewServer()
		serves(g)
		go func() { _ = g.Serve(port) }()
		defer g.Stop()
		dial := func(ctx context.Context, _ string) (net.Conn, error) { return port.DialContext(ctx) }
		conn, err := grpc.NewClient("passthrough:///member", grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(dial))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		use(ctx, conn)
	}
}

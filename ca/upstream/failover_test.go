package upstream

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/failovertest"
)

// fakeAgent gives the member its SVID in the upstream cluster.
type fakeAgent struct {
	workload.UnimplementedSpiffeWorkloadAPIServer
	svid *workload.X509SVID
}

func (a *fakeAgent) FetchX509SVID(_ *workload.X509SVIDRequest,
	stream grpc.ServerStreamingServer[workload.X509SVIDResponse]) error {
	err := stream.Send(&workload.X509SVIDResponse{Svids: []*workload.X509SVID{a.svid}})
	<-stream.Context().Done()
	return err
}

// upstreamOf returns a client of the cluster, with an agent in memory.
func upstreamOf(t *testing.T, c *failovertest.Cluster) (*Countersign, *ecdsa.PrivateKey) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	pkcs8, errKey := x509.MarshalPKCS8PrivateKey(key)
	chain, errChain := c.Issue("/site", key.Public())
	socket := bufconn.Listen(1 << 16)
	up, err := NewCountersign(CountersignConfig{
		TrustDomain: trustDomain(), Servers: c.Addresses, Socket: "/agent.sock",
		Dial: func(ctx context.Context, _, _ string) (net.Conn, error) { return socket.DialContext(ctx) },
	})
	if err := errors.Join(errKey, errChain, err); err != nil {
		t.Fatal(err)
	}
	c.Attach(&up.dialer)
	server := grpc.NewServer()
	workload.RegisterSpiffeWorkloadAPIServer(server, &fakeAgent{svid: &workload.X509SVID{
		SpiffeId: "spiffe://example.org/site", X509Svid: slices.Concat(chain...), X509SvidKey: pkcs8,
		Bundle: c.Root.Raw,
	}})
	go func() { _ = server.Serve(socket) }() // it ends with Stop
	t.Cleanup(server.Stop)
	return up, key
}

func everyFault() []failovertest.Fault {
	return []failovertest.Fault{
		failovertest.Hung, failovertest.Unavailable, failovertest.WrongClock, failovertest.Refusal,
	}
}

func TestFailoverOfSign(t *testing.T) {
	failovertest.Run(t, failovertest.Caller{
		MovesOn: everyFault(),
		Answer: func(c *failovertest.Cluster, _ func(proto.Message) error) (proto.Message, error) {
			return &downstreamv1.SignResponse{Bundle: api.BundleToWire(c.Bundle)}, nil
		},
		Ask: func(t *testing.T, c *failovertest.Cluster) error {
			up, key := upstreamOf(t, c)
			_, _, _, err := up.Sign(t.Context(), &x509.CertificateRequest{PublicKey: key.Public()}, time.Hour)
			return err
		},
	})
}

func TestFailoverOfFollow(t *testing.T) {
	failovertest.Run(t, failovertest.Caller{
		MovesOn: everyFault(),
		Answer: func(c *failovertest.Cluster, _ func(proto.Message) error) (proto.Message, error) {
			return api.BundleToWire(c.Bundle), nil
		},
		Ask: func(t *testing.T, c *failovertest.Cluster) error {
			up, _ := upstreamOf(t, c)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			keys := make(chan identity.Below, 1)
			keys <- identity.Below{}
			return up.Follow(ctx, keys, func(*identity.Above, error) { cancel() })
		},
	})
}

func TestFailoverOfConnect(t *testing.T) {
	failovertest.Run(t, failovertest.Caller{
		MovesOn: everyFault(),
		Ask: func(t *testing.T, c *failovertest.Cluster) error {
			up, _ := upstreamOf(t, c)
			return up.Connect(t.Context(), func(conn grpc.ClientConnInterface) error {
				stream, err := downstreamv1.NewRevocationsClient(conn).Follow(t.Context())
				if err == nil {
					_, err = stream.Recv()
				}
				return err
			})
		},
	})
}

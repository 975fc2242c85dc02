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
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest/failovertest"
)

// fakeAgent gives the member its SVID in the upstream cluster.
type fakeAgent struct {
	workload.UnimplementedSpiffeWorkloadAPIServer
	svids []*workload.X509SVID
}

func (a *fakeAgent) FetchX509SVID(_ *workload.X509SVIDRequest,
	stream grpc.ServerStreamingServer[workload.X509SVIDResponse]) error {
	err := stream.Send(&workload.X509SVIDResponse{Svids: a.svids})
	<-stream.Context().Done()
	return err
}

// upstreamOf returns a client of the cluster, with an agent in memory. Its SVID for /site follows any others.
func upstreamOf(t *testing.T, c *failovertest.Cluster, others ...string) (*Countersign, *ecdsa.PrivateKey) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	pkcs8, errKey := x509.MarshalPKCS8PrivateKey(key)
	agent := new(fakeAgent)
	for _, path := range append(others, "/site") {
		chain, err := c.Issue(path, key.Public())
		if err != nil {
			t.Fatal(err)
		}
		agent.svids = append(agent.svids, &workload.X509SVID{
			SpiffeId: "spiffe://example.org" + path, X509Svid: slices.Concat(chain...), X509SvidKey: pkcs8,
			Bundle: c.Root.Raw,
		})
	}
	socket := bufconn.Listen(1 << 16)
	up, err := NewCountersign(CountersignConfig{
		TrustDomain: trustDomain(), Servers: c.Addresses, Socket: "/agent.sock",
		Dial: func(ctx context.Context, _, _ string) (net.Conn, error) { return socket.DialContext(ctx) },
	})
	if err := errors.Join(errKey, err); err != nil {
		t.Fatal(err)
	}
	c.Attach(&up.dialer)
	server := grpc.NewServer()
	workload.RegisterSpiffeWorkloadAPIServer(server, agent)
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

func TestFollowMovesToACurrentMember(t *testing.T) {
	failovertest.RunFollower(t, failovertest.Caller{
		Answer: func(c *failovertest.Cluster, _ func(proto.Message) error) (proto.Message, error) {
			return api.BundleToWire(c.Bundle), nil
		},
		Ask: func(t *testing.T, c *failovertest.Cluster) error {
			up, _ := upstreamOf(t, c)
			keys := make(chan identity.Below, 1)
			keys <- identity.Below{}
			return up.Follow(t.Context(), keys, func(*identity.Above, error) {})
		},
	})
}

func TestConnectMovesToACurrentMember(t *testing.T) {
	failovertest.RunFollower(t, failovertest.Caller{
		Answer: func(*failovertest.Cluster, func(proto.Message) error) (proto.Message, error) {
			return &downstreamv1.FollowResponse{}, nil
		},
		Ask: func(t *testing.T, c *failovertest.Cluster) error {
			up, _ := upstreamOf(t, c)
			return up.Connect(t.Context(), func(conn grpc.ClientConnInterface) error {
				stream, err := downstreamv1.NewRevocationsClient(conn).Follow(t.Context())
				for err == nil {
					_, err = stream.Recv()
				}
				return nil // as for a stream that has delivered the revocations
			})
		},
	})
}

func TestMemberFindsItsDownstreamSVID(t *testing.T) {
	var downstream atomic.Value
	var refusals atomic.Int32
	c := failovertest.Healthy(t, failovertest.Caller{
		Admit: func(path string) error {
			if path == downstream.Load() {
				return nil
			}
			refusals.Add(1)
			return identity.ErrDenied
		},
		Answer: func(c *failovertest.Cluster, _ func(proto.Message) error) (proto.Message, error) {
			return &downstreamv1.SignResponse{Bundle: api.BundleToWire(c.Bundle)}, nil
		},
	})
	up, key := upstreamOf(t, c, "/any-host")
	for i, step := range []struct {
		downstream string
		refusals   int32 // each of the two members refuses a wrong SVID
		err        error
	}{
		{"/neither", 4, identity.ErrDenied},
		{"/site", 2, nil},
		{"/site", 0, nil},
		{"/any-host", 2, nil},
	} {
		downstream.Store(step.downstream)
		_, _, _, err := up.Sign(t.Context(), &x509.CertificateRequest{PublicKey: key.Public()}, time.Hour)
		if got := refusals.Swap(0); got != step.refusals || !errors.Is(err, step.err) {
			t.Errorf("step %d: got %d refusals and the error %v, want %d and %v", i, got, err, step.refusals, step.err)
		}
	}
}

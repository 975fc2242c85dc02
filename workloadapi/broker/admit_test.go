package broker

import (
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/identity"
)

func TestWhichCallIsAdmitted(t *testing.T) {
	const id = "spiffe://example.org/broker"
	type call struct {
		server *Server
		bundle *identity.Bundle
		header []string
	}
	synctest.Test(t, func(t *testing.T) {
		root, other := sign(nil, "", time.Hour), sign(nil, "", time.Hour)
		chain := []*x509.Certificate{sign(root, "/broker", time.Hour).Leaf}
		removeRoot := func(c *call) {
			c.bundle = &identity.Bundle{TrustDomain: c.bundle.TrustDomain, X509: other.Certificate}
		}
		for name, tt := range map[string]struct {
			change func(*call)
			want   codes.Code
		}{
			"an allowed broker":   {func(*call) {}, codes.OK},
			"another is allowed":  {func(c *call) { c.server.cfg.Allow = []string{id + "2"} }, codes.PermissionDenied},
			"no header":           {func(c *call) { c.header = nil }, codes.InvalidArgument},
			"two headers":         {func(c *call) { c.header = []string{"true", "true"} }, codes.InvalidArgument},
			"another header":      {func(c *call) { c.header = []string{"false"} }, codes.InvalidArgument},
			"its root is removed": {removeRoot, codes.Unavailable},
			"no bundle":           {func(c *call) { c.bundle = nil }, codes.Unavailable},
			"too many calls":      {func(c *call) { c.server.rate = rate.NewLimiter(1, 0) }, codes.Unavailable},
		} {
			c := &call{header: []string{"true"}, bundle: &identity.Bundle{
				TrustDomain: spiffeid.RequireFromString(id).TrustDomain(), X509: root.Certificate,
			}}
			// The burst covers both calls, because the limiter's refusal has the same code as a removed root.
			c.server = &Server{rate: rate.NewLimiter(1, 2), cfg: Config{
				Allow: []string{id}, Log: slog.New(slog.DiscardHandler),
				Own: func() (*tls.Certificate, *identity.Bundle) { return nil, c.bundle },
			}}
			pipe, _ := net.Pipe()
			ctx := peer.NewContext(t.Context(), &peer.Peer{AuthInfo: &conn{
				Conn: tls.Server(pipe, nil), server: c.server, id: id, chain: chain, expire: time.NewTimer(time.Hour),
			}})
			// The connection remembers that its chain was verified, which must not outlast the bundle.
			first := metadata.NewIncomingContext(ctx, metadata.MD{"broker.spiffe.io": c.header})
			if err := c.server.admit(first, func() error { return nil }); err != nil {
				t.Fatalf("%s: got the error %v before the change, want the call admitted", name, err)
			}
			tt.change(c)
			ctx = metadata.NewIncomingContext(ctx, metadata.MD{"broker.spiffe.io": c.header})
			ran := false
			err := c.server.admit(ctx, func() error {
				ran = true
				return nil
			})
			if status.Code(err) != tt.want || ran != (tt.want == codes.OK) {
				t.Errorf("%s: got the error %v and ran = %t, want %v", name, err, ran, tt.want)
			}
		}
	})
}

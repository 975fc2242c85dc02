package client

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"countersign.io/countersign/api"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
	"countersign.io/countersign/internal/resolve"
)

const (
	// dialTime is how long one member may take to accept a connection.
	dialTime = 5 * time.Second
	// headStart is how long it has before the next is tried as well, so that one that hangs delays no ban.
	headStart = 250 * time.Millisecond
)

// tls returns a configuration that presents the SVID and accepts only members of the caller's own cluster.
func (s *identitySource) tls() *tls.Config {
	cert := &tls.Certificate{PrivateKey: s.svid.PrivateKey}
	for _, c := range s.svid.Certificates {
		cert.Certificate = append(cert.Certificate, c.Raw)
	}
	return &tls.Config{
		MinVersion:           tls.VersionTLS13,
		NextProtos:           []string{api.ALPNAdmin},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return cert, nil },
		InsecureSkipVerify:   true, // SVIDs have no host names: VerifyPeerCertificate verifies
		VerifyPeerCertificate: func(raw [][]byte, _ [][]*x509.Certificate) error {
			id, chains, err := x509svid.ParseAndVerify(raw, s.bundle)
			if err != nil && s.damage != nil {
				err = fmt.Errorf("%v (%v)", err, s.damage)
			}
			if err != nil {
				return fmt.Errorf("%w: %v", identity.ErrUnauthenticated, err)
			}
			if id.TrustDomain() != s.svid.ID.TrustDomain() || identity.RoleOf(id) != identity.RoleMember {
				return fmt.Errorf("%w: the other side is %s, which is not a member of trust domain %s",
					identity.ErrUnauthenticated, id, s.svid.ID.TrustDomain().Name())
			}
			chains = slices.DeleteFunc(chains, func(chain []*x509.Certificate) bool {
				return slices.ContainsFunc(chain, func(c *x509.Certificate) bool {
					return slices.Contains(s.revokedIDs, hex.EncodeToString(c.SubjectKeyId))
				})
			})
			if err := s.revokedKeys.CheckChains(chains); err != nil {
				return fmt.Errorf("%w: %w", identity.ErrUnauthenticated, err)
			}
			// A downstream cluster can sign any name, even a member's, and must not receive requests meant for its
			// upstream.
			return identity.CheckSameCluster(chains, s.svid.Certificates)
		},
	}
}

// reach connects to the first member that answers. The link records its address.
func (t Target) reach(ctx context.Context, servers []string) (*Link, error) {
	for _, server := range servers {
		if err := typed.Address(server, config.DefaultPort); err != nil {
			return nil, fmt.Errorf("%w: --member %q: %v", identity.ErrInvalid, identity.RedactURL(server), err)
		}
	}
	source, err := t.source(ctx)
	if err == nil {
		err = identity.CheckNotFromSPIRE(source.svid.Certificates[0])
	}
	if err != nil {
		return nil, err
	}
	dialer, conf := new(resolve.Dialer), source.tls()
	server, first, err := t.dialFirst(ctx, dialer, conf, servers)
	if err != nil {
		return nil, err
	}
	l := &Link{where: server, remote: true, who: source.svid.ID.String(), expires: source.svid.Certificates[0].NotAfter}
	l.unused.Store(&first)
	// the dialer does TLS, because gRPC would insist on its own ALPN protocol
	l.Conn, err = l.failed.dial("passthrough:///"+server, insecure.NewCredentials(),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			if c := l.unused.Swap(nil); c != nil {
				return *c, nil
			}
			return dialOnce(ctx, dialer, conf, addr)
		}))
	if err != nil {
		first.Close()
		return nil, err
	}
	return l, nil
}

// dialFirst tries the members with staggered starts, and returns the first connection, or else every member's error.
func (t Target) dialFirst(ctx context.Context, d *resolve.Dialer, conf *tls.Config,
	servers []string) (server string, conn net.Conn, _ error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var attempts sync.WaitGroup
	var mu sync.Mutex // for server, conn and errs
	errs := make([]error, len(servers))
	for address := range d.Ordered(ctx, servers) {
		failed := make(chan struct{})
		attempts.Go(func() {
			c, err := dialOnce(ctx, d, conf, address)
			mu.Lock()
			defer mu.Unlock()
			switch {
			case err != nil:
				errs[slices.Index(servers, address)] = err
				close(failed)
			case conn != nil:
				c.Close()
			default:
				server, conn = address, c
				cancel()
			}
		})
		select {
		case <-failed:
		case <-time.After(cmp.Or(t.headStart, headStart)):
		case <-ctx.Done():
		}
		if ctx.Err() != nil {
			break
		}
	}
	attempts.Wait()
	if conn == nil {
		return "", nil, errors.Join(errs...)
	}
	return server, conn, nil
}

func dialOnce(ctx context.Context, d *resolve.Dialer, conf *tls.Config, server string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTime)
	defer cancel()
	c, err := d.DialTLS(ctx, server, conf)
	switch {
	case err == nil && c.(*tls.Conn).ConnectionState().NegotiatedProtocol != api.ALPNAdmin:
		c.Close()
		return nil, fmt.Errorf("%w: the member at %s does not take admins by SVID: its version is older",
			identity.ErrPrecondition, server)
	case err == nil:
		return c, nil
	case errors.Is(err, identity.ErrUnauthenticated), errors.Is(err, identity.ErrDenied):
		return nil, fmt.Errorf("connecting to %s: %w", server, err)
	case strings.Contains(err.Error(), "no application protocol"):
		return nil, fmt.Errorf("%w: the member at %s does not take admins by SVID: "+
			"its version is older, or you have an agent's or a member's SVID", identity.ErrPrecondition, server)
	}
	return nil, fmt.Errorf("%w: connecting to the member at %s: %v", identity.ErrUnavailable, server, err)
}

package upstream

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/callmeta"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/failover"
	"countersign.io/countersign/internal/network/resolve"
	"countersign.io/countersign/internal/task/retry"
)

const (
	sourceTime = 15 * time.Second // for an agent to give the member its SVID
	signTime   = 20 * time.Second // for one upstream member to sign
	dialTime   = 20 * time.Second // for one upstream member to accept a connection
	// pause separates two rounds over the upstream's members after a successful one, as when a member restarts or our
	// SVID is renewed.
	pause     = time.Second
	maxAnswer = 4 << 20 // bytes
)

// CountersignConfig says how to reach an upstream cluster.
type CountersignConfig struct {
	TrustDomain spiffeid.TrustDomain
	Servers     []string // host:port of its members
	Socket      string   // path of the Workload API socket of its agent on this machine
	// CheckChains, if set, may refuse the verified chains of a member, for example because of a revoked authority.
	CheckChains func([][]*x509.Certificate) error
	// Dial, if set, makes the connections to the members and to the socket.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

// Countersign is another Countersign cluster of the same trust domain. This member is a workload of it: an agent of
// that cluster, on this machine, gives it the SVID whose entry is marked downstream.
type Countersign struct {
	cfg     CountersignConfig
	dialer  resolve.Dialer
	refused refusedIDs
}

// NewCountersign checks the configuration. It does not connect.
func NewCountersign(cfg CountersignConfig) (*Countersign, error) {
	if cfg.TrustDomain.IsZero() || len(cfg.Servers) == 0 || cfg.Socket == "" {
		return nil, fmt.Errorf("%w: the configuration of the upstream Countersign cluster is incomplete. Set the "+
			"trust domain, that cluster's servers, and the socket of its local agent",
			identity.ErrInvalid)
	}
	return &Countersign{cfg: cfg, dialer: resolve.Dialer{Connect: cfg.Dial}}, nil
}

// String names the cluster by its servers, in whatever order they are configured.
func (c *Countersign) String() string {
	return "countersign:" + strings.Join(slices.Sorted(slices.Values(c.cfg.Servers)), ",")
}

// source returns this member's SVIDs in the upstream cluster, which that cluster's agent keeps up to date.
func (c *Countersign) source(ctx context.Context) (*svidSource, error) {
	ctx, cancel := context.WithTimeout(ctx, sourceTime)
	defer cancel()
	options := []grpc.DialOption{api.OwnRootsOnly()}
	if c.cfg.Dial != nil {
		options = append(options, grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return c.cfg.Dial(ctx, "unix", c.cfg.Socket)
		}))
	}
	s := new(svidSource)
	var err error
	s.X509Source, err = workloadapi.NewX509Source(ctx, workloadapi.WithDefaultX509SVIDPicker(s.keep),
		workloadapi.WithClientOptions(workloadapi.WithAddr("unix://"+c.cfg.Socket),
			workloadapi.WithDialOptions(options...)))
	if err != nil {
		return nil, fmt.Errorf("%w: cannot get this member's SVID from the upstream cluster's agent at %s: %v",
			identity.ErrUnavailable, c.cfg.Socket, err)
	}
	return s, nil
}

// members returns the upstream's members in random order, to spread the load. A connection presents our SVID, and
// requires the peer to be a member of the trust domain.
func (c *Countersign) members(source *svidSource, own spiffeid.ID) failover.Members {
	conf := &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{"h2"},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			svid, err := source.svid(own)
			if err != nil {
				return nil, err
			}
			out := &tls.Certificate{PrivateKey: svid.PrivateKey}
			for _, cert := range svid.Certificates {
				out.Certificate = append(out.Certificate, cert.Raw)
			}
			return out, nil
		},
		InsecureSkipVerify: true, // SVIDs have no host names: VerifyPeerCertificate verifies
		VerifyPeerCertificate: func(raw [][]byte, _ [][]*x509.Certificate) error {
			id, chains, err := x509svid.ParseAndVerify(raw, source)
			if err != nil {
				return err
			}
			if c.cfg.CheckChains != nil {
				if err := c.cfg.CheckChains(chains); err != nil {
					return err
				}
			}
			svid, err := source.svid(own)
			if err != nil {
				return err
			}
			if err := identity.CheckNotFromSPIRE(svid.Certificates[0]); err != nil {
				return err
			}
			// Another downstream cluster could impersonate the upstream and supply its own roots.
			if err := identity.CheckSameCluster(chains, svid.Certificates); err != nil {
				return err
			}
			if id.TrustDomain() != c.cfg.TrustDomain || identity.RoleOf(id) != identity.RoleMember {
				return fmt.Errorf("the upstream server has the SPIFFE ID %s, which is not a member of trust domain %s",
					id, c.cfg.TrustDomain.Name())
			}
			return nil
		},
	}
	return failover.Members{
		Addresses: failover.Shuffled(c.cfg.Servers), Dialer: &c.dialer, TLS: conf, Timeout: dialTime,
		Options: []grpc.DialOption{
			grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxAnswer)),
			grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 20 * time.Second, Timeout: 10 * time.Second}),
		},
	}
}

// Sign asks the upstream's members in turn, until one signs or finds the request invalid.
func (c *Countersign) Sign(ctx context.Context, req *x509.CertificateRequest,
	ttl time.Duration) ([]byte, [][]byte, [][]byte, error) {
	pub, err := x509.MarshalPKIXPublicKey(req.PublicKey)
	if err != nil {
		return nil, nil, nil, fmt.Errorf("%w: encoding the key: %v", identity.ErrInvalid, err)
	}
	source, err := c.source(ctx)
	if err != nil {
		return nil, nil, nil, err
	}
	defer source.Close()
	// A member that denies the request may not have our entry yet. All would find the same request invalid.
	movesOn := func(err error) bool { return !errors.Is(err, identity.ErrInvalid) }
	var resp *downstreamv1.SignResponse
	var above *identity.Above
	err = c.call(ctx, source, movesOn, func(conn *failover.Conn) (err error) {
		ctx, cancel := context.WithTimeout(ctx, signTime)
		defer cancel()
		resp, err = downstreamv1.NewDownstreamClient(conn).Sign(ctx,
			&downstreamv1.SignRequest{PublicKey: pub, TtlSeconds: int64(ttl / time.Second)})
		if err == nil {
			above, err = c.convertBundle(resp.Bundle)
		}
		if err != nil {
			return fmt.Errorf("asking %s: %w", conn.Address, fromStatus(err))
		}
		return nil
	})
	if err != nil {
		return nil, nil, nil, err
	}
	return resp.Certificate, resp.Chain, above.X509, nil
}

// fromStatus is api.FromStatus, and also treats an exceeded deadline as an unavailable member.
func fromStatus(err error) error {
	err = api.FromStatus(err)
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("%w: %w", identity.ErrUnavailable, err)
	}
	return err
}

// convertBundle converts the upstream cluster's bundle.
func (c *Countersign) convertBundle(w *workloadv1.Bundle) (*identity.Above, error) {
	b, err := api.BundleFromWire(w)
	if err != nil {
		return nil, err
	}
	if b.TrustDomain != c.cfg.TrustDomain {
		return nil, fmt.Errorf("%w: the upstream cluster has trust domain %q, but this cluster has %q. They must be "+
			"the same",
			identity.ErrInvalid, b.TrustDomain.Name(), c.cfg.TrustDomain.Name())
	}
	f := &identity.Above{
		Foreign: identity.Foreign{Source: identity.SourceUpstream, X509: b.X509}, Sequence: b.Sequence,
		Ending: b.Ending, Unconstrained: w.GetUnconstrained(), Compromised: w.GetCompromisedKeys(),
	}
	f.CrossChains, f.RoutineKeys = w.GetCrossChains(), w.GetRoutineKeys()
	f.JWTPublishAhead = time.Duration(w.GetJwtPublishAheadMs()) * time.Millisecond
	for kid, key := range b.JWT {
		f.JWT = append(f.JWT, identity.JWTKey{ID: kid, PublicKey: key})
	}
	return f, nil
}

// Follow keeps a Sync stream open to one upstream member. It returns, to be called again later, if a whole round over
// the members yields no bundle.
func (c *Countersign) Follow(ctx context.Context, keys <-chan identity.Below,
	report func(*identity.Above, error)) error {
	source, err := c.source(ctx)
	if err != nil {
		return err
	}
	defer source.Close()
	var last identity.Below
	select { // wait for our keys before connecting: a message without them would remove the published ones
	case last = <-keys:
	case <-ctx.Done():
		return nil
	}
	for {
		err := c.call(ctx, source, failover.Always, func(conn *failover.Conn) error {
			reported := false
			err := c.syncAt(ctx, conn, &last, keys, func(f *identity.Above) {
				reported = true
				report(f, nil)
			})
			if reported {
				return nil
			}
			return fmt.Errorf("syncing with the upstream member %s: %w", conn.Address, err)
		})
		if err != nil && ctx.Err() == nil {
			return err
		}
		if !retry.Sleep(ctx, pause) {
			return nil
		}
	}
}

func (c *Countersign) syncAt(ctx context.Context, conn grpc.ClientConnInterface, last *identity.Below,
	keys <-chan identity.Below, report func(*identity.Above)) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := downstreamv1.NewDownstreamClient(conn).Sync(callmeta.WithPostQuantum(ctx))
	if err != nil {
		return fromStatus(err)
	}
	// A failed Send only means that the stream has ended. Recv returns the reason.
	_ = stream.Send(belowToWire(*last))
	received := make(chan error, 1)
	go func() {
		for {
			b, err := stream.Recv()
			if err != nil {
				received <- fromStatus(err)
				return
			}
			f, err := c.convertBundle(b)
			if err != nil {
				received <- err
				return
			}
			report(f)
		}
	}()
	for {
		select {
		case err := <-received:
			return err
		case *last = <-keys:
			_ = stream.Send(belowToWire(*last))
		}
	}
}

func belowToWire(b identity.Below) *downstreamv1.Keys {
	out := &downstreamv1.Keys{AckedSequence: b.Acked, Tells: true, Uses: b.Uses}
	for _, kind := range b.PostQuantum {
		out.PostQuantum = append(out.PostQuantum, string(kind))
	}
	for _, k := range b.Keys {
		out.Keys = append(out.Keys, &downstreamv1.Keys_Key{
			Kid: k.ID, PublicKey: k.PublicKey, NotAfter: timestamppb.New(k.NotAfter),
		})
	}
	return out
}

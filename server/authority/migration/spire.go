package migration

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	agentv1 "github.com/spiffe/spire-api-sdk/proto/spire/api/server/agent/v1"
	bundlev1 "github.com/spiffe/spire-api-sdk/proto/spire/api/server/bundle/v1"
	entryv1 "github.com/spiffe/spire-api-sdk/proto/spire/api/server/entry/v1"
	"github.com/spiffe/spire-api-sdk/proto/spire/api/types"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/server/calls/rpc"
)

const (
	serverPath = "/spire/server"
	callTime   = 10 * time.Second // for one call, with its connection
	pageSize   = 1000
	maxNamed   = 100 // agents in a status
)

// spire is a connection to SPIRE's server API. Each lasts for one round, so that the current roots verify the server.
type spire struct {
	*grpc.ClientConn
	address string
	admin   spiffeid.ID
	leaf    atomic.Pointer[x509.Certificate] // the server's, once it is verified
}

// untainted returns the roots whose key SPIRE has not tainted in any certificate.
func untainted(roots []identity.SPIRERoot) (certs []*x509.Certificate) {
	for _, r := range roots {
		taints := func(o identity.SPIRERoot) bool { return o.Tainted && rootcert.KeyIn(r.Cert, o.Cert) }
		if cert, err := x509.ParseCertificate(r.Cert); err == nil && !slices.ContainsFunc(roots, taints) {
			certs = append(certs, cert)
		}
	}
	return certs
}

// dial connects on the first call, with the SVID or anonymously. It accepts only SPIRE's server ID under one of SPIRE's
// own untainted roots. Our roots do not count, although SPIRE's bundle has them.
func (s *Service) dial(m *identity.Migration, svid *tls.Certificate) (*spire, error) {
	td := s.cfg.TrustDomain
	roots := x509bundle.FromX509Authorities(td, untainted(m.Roots))
	c := &spire{address: m.Address, admin: s.ownID()}
	conf := &tls.Config{
		MinVersion:         tls.VersionTLS12,
		InsecureSkipVerify: true, // SVIDs have no host names: VerifyConnection verifies
		VerifyConnection: func(cs tls.ConnectionState) error {
			leaf := cs.PeerCertificates[0]
			if id, err := x509svid.IDFromCert(leaf); err != nil || !id.MemberOf(td) || id.Path() != serverPath {
				return fmt.Errorf("the SPIRE server's certificate is for %v, expected %s%s",
					leaf.URIs, td.IDString(), serverPath)
			}
			chain := identity.Anchored(cs.PeerCertificates, roots.X509Authorities())
			if _, _, err := x509svid.Verify(chain, roots, x509svid.WithTime(s.cfg.Now())); err != nil {
				return fmt.Errorf("cannot verify the SPIRE server's certificate with any known SPIRE root (%w). If "+
					"SPIRE has replaced all of its roots, repeat \"countersign migrate spire start\"", err)
			}
			c.leaf.Store(leaf)
			return nil
		},
	}
	if svid != nil {
		conf.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return svid, nil }
	}
	var err error
	c.ClientConn, err = grpc.NewClient("passthrough:///"+m.Address, grpc.WithNoProxy(),
		grpc.WithTransportCredentials(credentials.NewTLS(conf)), grpc.WithChainUnaryInterceptor(c.call))
	if err != nil {
		return nil, fmt.Errorf("%w: SPIRE's address %q: %v", identity.ErrInvalid, m.Address, err)
	}
	return c, nil
}

// call limits the time of a call, and explains its error.
func (c *spire) call(ctx context.Context, method string, req, resp any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	ctx, cancel := context.WithTimeout(ctx, callTime)
	defer cancel()
	switch err := invoke(ctx, method, req, resp, conn, opts...); status.Code(err) {
	case codes.OK:
		return nil
	case codes.PermissionDenied:
		return fmt.Errorf("%w: SPIRE at %s does not accept %s as an admin. Create an admin entry for that ID in "+
			"SPIRE (docs/migrate/from-spire.md)",
			identity.ErrPrecondition, c.address, c.admin)
	default:
		return fmt.Errorf("%w at %s: %s", errCall, c.address, rpc.ShortText(status.Convert(err).Message()))
	}
}

// errCall is a failed call. It does not wrap identity.ErrUnavailable, which would blame this member.
var errCall = fmt.Errorf("%w: calling SPIRE", identity.ErrPrecondition)

// checkAdmin makes a cheap call that only an admin may make.
func (c *spire) checkAdmin(ctx context.Context) error {
	_, err := agentv1.NewAgentClient(c).ListAgents(ctx, &agentv1.ListAgentsRequest{PageSize: 1})
	return err
}

// published is SPIRE's bundle, with what its server's certificate tells.
type published struct {
	*types.Bundle
	// signedAt is a time that has passed by SPIRE's own clock. A key that expired before it is useless, even if this
	// member's clock is wrong.
	signedAt time.Time
	// defaultTTL is default_x509_svid_ttl, which the API does not show, but which the server's own SVID has.
	defaultTTL time.Duration
	ignored    []string // which keys merge has skipped, and why
}

func (c *spire) bundle(ctx context.Context) (*published, error) {
	b, err := bundlev1.NewBundleClient(c).GetBundle(ctx, &bundlev1.GetBundleRequest{})
	if err != nil {
		return nil, err
	}
	if td := c.admin.TrustDomain().Name(); b.TrustDomain != td {
		return nil, fmt.Errorf("%w: SPIRE at %s sent the bundle of trust domain %.100q, expected %q",
			identity.ErrPrecondition, c.address, b.TrustDomain, td)
	}
	leaf := c.leaf.Load()
	return &published{Bundle: b, signedAt: leaf.NotBefore, defaultTTL: leaf.NotAfter.Sub(leaf.NotBefore)}, nil
}

// give appends keys to SPIRE's bundle. A JWT key needs its expiry: without one, SPIRE prunes it as expired.
func (c *spire) give(ctx context.Context, keys []ownKey) error {
	if len(keys) == 0 {
		return nil
	}
	req := &bundlev1.AppendBundleRequest{}
	for _, k := range keys {
		if k.Kind == identity.AuthorityX509 {
			req.X509Authorities = append(req.X509Authorities, &types.X509Certificate{Asn1: k.der})
		} else {
			req.JwtAuthorities = append(req.JwtAuthorities,
				&types.JWTKey{KeyId: k.ID, PublicKey: k.der, ExpiresAt: k.NotAfter.Unix()})
		}
	}
	_, err := bundlev1.NewBundleClient(c).AppendBundle(ctx, req)
	return err
}

// usage is what still depends on SPIRE.
type usage struct {
	agents      int      // that are neither banned nor expired
	named       []string // the first maxNamed of them
	downstreams int      // entries of nested servers, whose agents this server does not know
	admins      []string // the IDs of admin and downstream entries, sorted
	longestTTL  time.Duration
}

// usage lists all of SPIRE's agents and entries.
func (c *spire) usage(ctx context.Context, now time.Time) (*usage, error) {
	ctx, cancel := context.WithTimeout(ctx, usagePoll) // the leader follows no keys meanwhile
	defer cancel()
	u := &usage{}
	err := eachPage(func(token string) (string, error) {
		page, err := agentv1.NewAgentClient(c).ListAgents(ctx, &agentv1.ListAgentsRequest{
			PageSize: pageSize, PageToken: token, OutputMask: &types.AgentMask{X509SvidExpiresAt: true, Banned: true},
		})
		for _, a := range page.GetAgents() {
			if a.Banned || a.X509SvidExpiresAt < now.Unix() {
				continue
			}
			if u.agents++; len(u.named) < maxNamed {
				u.named = append(u.named, rpc.ShortText(idOf(a.Id)))
			}
		}
		return page.GetNextPageToken(), err
	})
	if err != nil {
		return nil, err
	}
	admins := map[string]bool{c.admin.String(): true} // ours is no other workload's
	err = eachPage(func(token string) (string, error) {
		page, err := entryv1.NewEntryClient(c).ListEntries(ctx, &entryv1.ListEntriesRequest{
			PageSize: pageSize, PageToken: token,
			OutputMask: &types.EntryMask{
				SpiffeId: true, Admin: true, Downstream: true, X509SvidTtl: true, JwtSvidTtl: true,
			},
		})
		for _, e := range page.GetEntries() {
			u.longestTTL = max(u.longestTTL, time.Duration(max(e.X509SvidTtl, e.JwtSvidTtl))*time.Second)
			if e.Downstream {
				u.downstreams++
			}
			if id := idOf(e.SpiffeId); (e.Admin || e.Downstream) && !admins[id] {
				admins[id], u.admins = true, append(u.admins, id)
			}
		}
		if len(u.admins) > identity.MaxSPIREAdmins {
			return "", fmt.Errorf("%w: SPIRE has more than %d admin and downstream IDs. Remove the unused ones",
				identity.ErrPrecondition, identity.MaxSPIREAdmins)
		}
		return page.GetNextPageToken(), err
	})
	slices.Sort(u.admins)
	return u, err
}

// eachPage reads a list to its end. The caller's deadline ends one that has none.
func eachPage(read func(token string) (next string, err error)) (err error) {
	for token := ""; ; {
		if token, err = read(token); err != nil || token == "" {
			return err
		}
	}
}

func idOf(id *types.SPIFFEID) string { return "spiffe://" + id.GetTrustDomain() + id.GetPath() }

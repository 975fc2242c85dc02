// Package spiretest is a stand-in for SPIRE's server on loopback, for tests of the migration. It serves the calls that
// members make, and authorizes them as SPIRE does. TestMigrateFromSPIRE runs the real server.
package spiretest

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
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
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// MigrationPath is the path of the admin entry that a new Server has.
const MigrationPath = "/countersign/migration"

// SVIDTTL is the lifetime of the SVIDs that an Authority signs.
const SVIDTTL = 4 * time.Hour

// Authority is a root and a JWT key.
type Authority struct {
	Root  *x509.Certificate
	KeyID string
	td    spiffeid.TrustDomain
	key   *ecdsa.PrivateKey
}

// NewAuthority makes an authority that lasts for a day.
func NewAuthority(trustDomain, organization string) *Authority {
	a := &Authority{KeyID: rand.Text(), td: spiffeid.RequireTrustDomainFromString(trustDomain), key: newKey()}
	t := &x509.Certificate{
		Subject: pkix.Name{Organization: []string{organization}, SerialNumber: a.KeyID},
		IsCA:    true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign, URIs: []*url.URL{a.td.ID().URL()},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(24 * time.Hour),
	}
	a.Root = must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, t, t, a.key.Public(), a.key))))
	return a
}

// SVID signs an X.509-SVID for any path. Its chain ends with the root, as a member's does.
func (a *Authority) SVID(path string) *tls.Certificate {
	key, from := newKey(), time.Now().Add(-30*time.Minute) // a test's clock may stand still
	der := must(x509.CreateCertificate(rand.Reader, &x509.Certificate{
		URIs: []*url.URL{spiffeid.RequireFromPath(a.td, path).URL()}, NotBefore: from, NotAfter: from.Add(SVIDTTL),
		KeyUsage: x509.KeyUsageDigitalSignature, BasicConstraintsValid: true,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}, a.Root, key.Public(), a.key))
	return &tls.Certificate{
		Certificate: [][]byte{der, a.Root.Raw}, PrivateKey: key, Leaf: must(x509.ParseCertificate(der)),
	}
}

// Token signs a JWT-SVID.
func (a *Authority) Token(path, audience string) string {
	signer := must(jose.NewSigner(
		jose.SigningKey{Algorithm: jose.ES256, Key: jose.JSONWebKey{Key: a.key, KeyID: a.KeyID}}, nil))
	return must(jwt.Signed(signer).Claims(jwt.Claims{
		Subject: a.td.IDString() + path, Audience: jwt.Audience{audience},
		IssuedAt: jwt.NewNumericDate(time.Now()), Expiry: jwt.NewNumericDate(time.Now().Add(time.Hour)),
	}).Serialize())
}

// State is what a Server holds.
type State struct {
	Active  *Authority
	Bundle  *types.Bundle
	Agents  []*types.Agent
	Entries []*types.Entry
	// Shows replaces the server's own certificate.
	Shows *tls.Certificate
	// Down fails every handshake, and FailAppend that call.
	Down, FailAppend bool
	// EntryLists counts the calls of ListEntries.
	EntryLists int
}

// Prepare adds a new authority to the bundle.
func (s *State) Prepare() *Authority {
	a := NewAuthority(s.Bundle.TrustDomain, "SPIFFE")
	s.Bundle.X509Authorities = append(s.Bundle.X509Authorities, &types.X509Certificate{Asn1: a.Root.Raw})
	s.Bundle.JwtAuthorities = append(s.Bundle.JwtAuthorities, &types.JWTKey{
		KeyId: a.KeyID, PublicKey: a.Root.RawSubjectPublicKeyInfo, ExpiresAt: a.Root.NotAfter.Unix(),
	})
	return a
}

// Revoke takes an authority out of the bundle.
func (s *State) Revoke(a *Authority) {
	s.Bundle.X509Authorities = slices.DeleteFunc(s.Bundle.X509Authorities, func(r *types.X509Certificate) bool {
		return slices.Equal(r.Asn1, a.Root.Raw)
	})
	s.Bundle.JwtAuthorities = slices.DeleteFunc(s.Bundle.JwtAuthorities, func(k *types.JWTKey) bool {
		return k.KeyId == a.KeyID
	})
}

// ID returns a SPIFFE ID of the trust domain.
func (s *State) ID(path string) *types.SPIFFEID {
	return &types.SPIFFEID{TrustDomain: s.Bundle.TrustDomain, Path: path}
}

// Server is the stand-in. It stops with the test.
type Server struct {
	bundlev1.UnimplementedBundleServer
	agentv1.UnimplementedAgentServer
	entryv1.UnimplementedEntryServer
	Address string

	mu    sync.Mutex // held during each call
	state State
}

// New starts a server with one authority, and an admin entry for MigrationPath.
func New(t testing.TB, trustDomain string) *Server {
	l := must(net.Listen("tcp", "127.0.0.1:0"))
	s := &Server{Address: l.Addr().String(), state: State{Bundle: &types.Bundle{TrustDomain: trustDomain}}}
	s.state.Active = s.state.Prepare()
	s.state.Entries = []*types.Entry{{SpiffeId: s.state.ID(MigrationPath), Admin: true}}
	g := grpc.NewServer(grpc.Creds(credentials.NewTLS(&tls.Config{GetConfigForClient: s.tlsConfig})),
		grpc.UnaryInterceptor(s.authorize))
	bundlev1.RegisterBundleServer(g, s)
	agentv1.RegisterAgentServer(g, s)
	entryv1.RegisterEntryServer(g, s)
	go func() { _ = g.Serve(l) }()
	t.Cleanup(g.Stop)
	return s
}

// Edit reads or changes the state.
func (s *Server) Edit(f func(*State)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f(&s.state)
}

// Active returns the authority that signs.
func (s *Server) Active() (a *Authority) {
	s.Edit(func(st *State) { a = st.Active })
	return a
}

// Mint returns the three files of spire-server x509 mint.
func (s *Server) Mint(path string) (svid, key, bundle []byte) {
	encode := func(kind string, der []byte) []byte { return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}) }
	s.Edit(func(st *State) {
		c := st.Active.SVID(path)
		svid = encode("CERTIFICATE", c.Leaf.Raw)
		key = encode("PRIVATE KEY", must(x509.MarshalPKCS8PrivateKey(c.PrivateKey)))
		for _, r := range st.Bundle.X509Authorities {
			bundle = append(bundle, encode("CERTIFICATE", r.Asn1)...)
		}
	})
	return svid, key, bundle
}

// MintInto writes those files into a new folder.
func (s *Server) MintInto(dir, path string) {
	svid, key, bundle := s.Mint(path)
	must(0, os.MkdirAll(dir, 0o700))
	for name, data := range map[string][]byte{"svid.pem": svid, "key.pem": key, "bundle.pem": bundle} {
		must(0, os.WriteFile(filepath.Join(dir, name), data, 0o600))
	}
}

func (s *Server) tlsConfig(*tls.ClientHelloInfo) (*tls.Config, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.state.Down {
		return nil, net.ErrClosed
	}
	own, roots := s.state.Shows, x509bundle.New(s.state.Active.td)
	if own == nil {
		own = s.state.Active.SVID("/spire/server")
	}
	for _, r := range s.state.Bundle.X509Authorities {
		if root, err := x509.ParseCertificate(r.Asn1); err == nil {
			roots.AddX509Authority(root)
		}
	}
	return &tls.Config{
		Certificates: []tls.Certificate{*own}, ClientAuth: tls.RequestClientCert, NextProtos: []string{"h2"},
		VerifyPeerCertificate: func(raw [][]byte, _ [][]*x509.Certificate) (err error) {
			if len(raw) > 0 {
				_, _, err = x509svid.ParseAndVerify(raw, roots)
			}
			return err
		},
	}, nil
}

func (s *Server) authorize(ctx context.Context, req any, info *grpc.UnaryServerInfo,
	handle grpc.UnaryHandler) (any, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	p, _ := peer.FromContext(ctx)
	shown := p.AuthInfo.(credentials.TLSInfo).State.PeerCertificates
	isAdmin := len(shown) > 0 && slices.ContainsFunc(s.state.Entries, func(e *types.Entry) bool {
		return e.Admin && e.SpiffeId.Path == shown[0].URIs[0].Path
	})
	if !isAdmin && info.FullMethod != bundlev1.Bundle_GetBundle_FullMethodName {
		return nil, status.Error(codes.PermissionDenied, "authorization denied")
	}
	resp, err := handle(ctx, req)
	if err != nil {
		return nil, err
	}
	return proto.Clone(resp.(proto.Message)), nil // it is encoded without the lock
}

// GetBundle is open to anybody.
func (s *Server) GetBundle(context.Context, *bundlev1.GetBundleRequest) (*types.Bundle, error) {
	return s.state.Bundle, nil
}

// AppendBundle adds keys. Unlike SPIRE it keeps duplicates, so that tests notice them.
func (s *Server) AppendBundle(_ context.Context, req *bundlev1.AppendBundleRequest) (*types.Bundle, error) {
	if s.state.FailAppend {
		return nil, status.Error(codes.Internal, "failed to append bundle")
	}
	b := s.state.Bundle
	b.X509Authorities = append(b.X509Authorities, req.X509Authorities...)
	b.JwtAuthorities = append(b.JwtAuthorities, req.JwtAuthorities...)
	return b, nil
}

// ListAgents returns one agent on each page.
func (s *Server) ListAgents(_ context.Context, req *agentv1.ListAgentsRequest) (*agentv1.ListAgentsResponse, error) {
	agents, next := page(s.state.Agents, req.PageToken)
	return &agentv1.ListAgentsResponse{Agents: agents, NextPageToken: next}, nil
}

// ListEntries returns one entry on each page.
func (s *Server) ListEntries(_ context.Context, req *entryv1.ListEntriesRequest) (*entryv1.ListEntriesResponse, error) {
	s.state.EntryLists++
	entries, next := page(s.state.Entries, req.PageToken)
	return &entryv1.ListEntriesResponse{Entries: entries, NextPageToken: next}, nil
}

func page[T any](all []T, token string) (one []T, next string) {
	i, _ := strconv.Atoi(token)
	if i >= len(all) {
		return nil, ""
	}
	return all[i : i+1], strconv.Itoa(i + 1)
}

func newKey() *ecdsa.PrivateKey { return must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)) }

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

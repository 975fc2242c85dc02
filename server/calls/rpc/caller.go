package rpc

import (
	"context"
	"crypto/x509"
	"fmt"
	"net/netip"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
)

// Kind is what a connection proved about its other end. The zero Kind may do nothing.
type Kind uint8

// The kinds of callers. A Row combines them with |.
const (
	Guest    Kind = 1 << iota // TLS without a certificate
	Workload                  // an SVID of the trust domain that is neither a member's nor an agent's
	Member
	Agent
	Local  // on the Unix socket, root or the server's own user
	Remote // a workload on a connection for admins; the Policy knows its role
)

func (k Kind) String() string {
	switch k {
	case Guest:
		return "a caller without a certificate"
	case Workload:
		return "a workload"
	case Member:
		return "a member"
	case Agent:
		return "an agent"
	case Local:
		return "a local admin"
	case Remote:
		return "a remote admin"
	}
	return "an unknown caller"
}

// Caller is the other end of a connection.
type Caller struct {
	Kind    Kind
	ID      spiffeid.ID          // of its SVID
	Chain   *[]*x509.Certificate // the certificates that it presented, its SVID first; nil: none
	Issued  time.Time            // NotBefore of its SVID
	Expires time.Time            // NotAfter of its SVID; see also ServedUntil
	Addr    netip.Addr           // of its TLS connection
	Proven  func()               // exempts a stranger's connection from the Listener's limits; nil for others

	serial  string  // of its SVID's certificate, in hex
	address string  // of its TLS connection, with the port
	shared  *shared // nil without Chain
	uid     uint32  // on the Unix socket
	login   string  // see audit.Who.LoginUID
	request string  // the ID of the current call, for the log; empty outside a call

	probation *probation // of a guest that may become an agent on this connection; nil for others
}

// Name describes the caller in messages for people.
func (c Caller) Name() string {
	if !c.ID.IsZero() {
		return c.ID.String()
	}
	if c.Kind == Local && c.login != "" {
		return fmt.Sprintf("uid %d (logged in as uid %s)", c.uid, c.login)
	}
	if c.Kind == Local {
		return fmt.Sprintf("uid %d", c.uid)
	}
	return c.Kind.String()
}

// IP returns the caller's address for listings, or "" if it has no TLS connection.
func (c Caller) IP() string {
	if !c.Addr.IsValid() {
		return ""
	}
	return c.Addr.Unmap().String()
}

// AuthType makes a caller the grpc AuthInfo of its connection.
func (Caller) AuthType() string { return "countersign" }

// GetCommonAuthInfo says that what goes over the connection is private: TLS, or a Unix socket.
func (Caller) GetCommonAuthInfo() credentials.CommonAuthInfo {
	return credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity}
}

// callerOf returns the caller of a call's connection, or the zero Caller if it has none.
func callerOf(ctx context.Context) Caller {
	if p, ok := peer.FromContext(ctx); ok {
		if c, ok := p.AuthInfo.(Caller); ok {
			if agent := c.probation.passedAs(); agent != nil {
				return *agent
			}
			return c
		}
	}
	return Caller{}
}

// tlsCaller derives the caller from a finished handshake, in which ListenConfig.TLS has verified any certificate.
func tlsCaller(certs []*x509.Certificate, addr netip.Addr) (Caller, error) {
	c := Caller{Kind: Guest, Addr: addr}
	if len(certs) == 0 {
		return c, nil
	}
	id, err := x509svid.IDFromCert(certs[0])
	if err != nil {
		return Caller{}, err
	}
	c.Chain, c.shared = &certs, new(shared)
	c.serial = certs[0].SerialNumber.Text(16)
	c.ID, c.Issued, c.Expires = id, certs[0].NotBefore, certs[0].NotAfter
	switch identity.RoleOf(id) {
	case identity.RoleAgent:
		c.Kind = Agent
	case identity.RoleMember:
		c.Kind = Member
	default:
		c.Kind = Workload
	}
	return c, nil
}

// shared is what all calls of a connection know together.
type shared struct {
	principal  atomic.Pointer[authn.Principal] // what the first certificate of Chain says
	authority  atomic.Pointer[string]          // the ID of the one above Chain; finding it verifies signatures
	extended   atomic.Pointer[time.Time]       // see Extend
	extensions atomic.Int64
}

// Authority returns the ID of the authority below which a member's issuer signed the caller's certificate, or "". A
// connection remembers it, so it may have been revoked since.
func (c Caller) Authority(authorities func() []identity.Authority, now time.Time) string {
	if c.Chain == nil || !authn.HasLiveIssuer(*c.Chain, now) {
		return ""
	}
	if c.shared != nil {
		if known := c.shared.authority.Load(); known != nil {
			return *known
		}
	}
	id := authn.AuthorityOf(*c.Chain, authorities(), now)
	if c.shared != nil && id != "" {
		c.shared.authority.Store(&id)
	}
	return id
}

// Principal returns what the caller's certificate says, without its authority. The caller must have a certificate.
// A connection reads it only once, because it cannot change. Whether it still counts must be judged at every call.
func (c Caller) Principal() authn.Principal {
	if c.shared != nil {
		if known := c.shared.principal.Load(); known != nil {
			return *known
		}
	}
	p := authn.FromCertificate(c.ID, (*c.Chain)[0], "")
	if c.shared != nil {
		c.shared.principal.Store(&p)
	}
	return p
}

// Package adminconn connects an admin to the members by mutual TLS. The commands and the SDK both use it, so that they
// verify a member and choose another in the same way.
package adminconn

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/network/failover"
	"countersign.io/countersign/internal/network/resolve"
)

const (
	// DialTime is how long one member may take to accept a connection, and the agent to provide the credentials.
	DialTime = 5 * time.Second
	// MaxAnswer bounds what a member may send in one message. A page of the largest entries fits.
	MaxAnswer = 64 << 20
)

// errNoAdminProtocol means that a member has completed the handshake without agreeing on api.ALPNAdmin.
var errNoAdminProtocol = errors.New("the member's version is too old")

// Credentials are an admin's SVID, and what the admin verifies members by.
type Credentials struct {
	SVID   *x509svid.SVID
	Bundle *x509bundle.Bundle
	// Damage says why Bundle may lack a root. It is added to the error about a member that cannot be verified.
	Damage error
	// Below an upstream, a revoked authority still chains to the bundle. The agent names such authorities by their
	// subject key IDs, in hex. A login or a directory has their keys instead, which CheckChains looks for if it is set.
	RevokedIDs  []string
	CheckChains func([][]*x509.Certificate) error
	// Members are the addresses that the agent knows, if the credentials come from one.
	Members []string
}

// Expires returns when the SVID expires. A member ends the connection then.
func (c *Credentials) Expires() time.Time { return c.SVID.Certificates[0].NotAfter }

// Dial connects to a member, a current one if it can. The connection stays with that member: a call that has failed
// may still have made its change, so it is never repeated at another.
func (c *Credentials) Dial(ctx context.Context, members []string, dialer *resolve.Dialer,
	options ...grpc.DialOption) (*failover.Conn, error) {
	if err := identity.CheckNotFromSPIRE(c.SVID.Certificates[0]); err != nil {
		return nil, err
	}
	return failover.Members{
		Addresses: members, Dialer: dialer, TLS: c.tls(), Timeout: DialTime, Explain: explainHandshake,
		Options: append(slices.Clip(options), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(MaxAnswer))),
	}.DialCurrent(ctx)
}

// tls returns a configuration that presents the SVID and accepts only members of the caller's own cluster.
func (c *Credentials) tls() *tls.Config {
	cert := &tls.Certificate{PrivateKey: c.SVID.PrivateKey}
	for _, link := range c.SVID.Certificates {
		cert.Certificate = append(cert.Certificate, link.Raw)
	}
	return &tls.Config{
		MinVersion:            tls.VersionTLS13,
		NextProtos:            []string{api.ALPNAdmin},
		GetClientCertificate:  func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return cert, nil },
		InsecureSkipVerify:    true, // SVIDs have no host names: VerifyPeerCertificate verifies
		VerifyPeerCertificate: func(raw [][]byte, _ [][]*x509.Certificate) error { return c.verifyMember(raw) },
		VerifyConnection: func(cs tls.ConnectionState) error {
			if cs.NegotiatedProtocol != api.ALPNAdmin {
				return errNoAdminProtocol
			}
			return nil
		},
	}
}

func (c *Credentials) verifyMember(raw [][]byte) error {
	id, chains, err := x509svid.ParseAndVerify(raw, c.Bundle)
	if err != nil && c.Damage != nil {
		err = fmt.Errorf("%v (%v)", err, c.Damage)
	}
	if err != nil {
		return fmt.Errorf("%w: %v", identity.ErrUnauthenticated, err)
	}
	if id.TrustDomain() != c.SVID.ID.TrustDomain() || identity.RoleOf(id) != identity.RoleMember {
		return fmt.Errorf("%w: the server identifies as %s, which is not a Countersign member of trust domain %s",
			identity.ErrUnauthenticated, id, c.SVID.ID.TrustDomain().Name())
	}

	chains = slices.DeleteFunc(chains, func(chain []*x509.Certificate) bool {
		return slices.ContainsFunc(chain, func(link *x509.Certificate) bool {
			return slices.Contains(c.RevokedIDs, hex.EncodeToString(link.SubjectKeyId))
		})
	})
	if len(chains) == 0 {
		return fmt.Errorf("%w: %w", identity.ErrUnauthenticated, revocation.ErrAuthority)
	}
	if c.CheckChains != nil {
		if err := c.CheckChains(chains); err != nil {
			return fmt.Errorf("%w: %w", identity.ErrUnauthenticated, err)
		}
	}

	// A downstream cluster can sign any name, even a member's, and must not receive requests meant for its upstream.
	return identity.CheckSameCluster(chains, c.SVID.Certificates)
}

// explainHandshake words the failure to connect to a member.
func explainHandshake(server string, err error) error {
	switch {
	case errors.Is(err, identity.ErrUnauthenticated), errors.Is(err, identity.ErrDenied):
		return fmt.Errorf("connecting to %s: %w", server, err)
	case errors.Is(err, errNoAdminProtocol):
		return fmt.Errorf("%w: the member at %s does not support admin access with an SVID: %w",
			identity.ErrPrecondition, server, err)
	case rejectsProtocol(err):
		return fmt.Errorf("%w: the member at %s rejected admin access with this SVID. Either the member's version is "+
			"too old, or the SVID belongs to an agent or a member", identity.ErrPrecondition, server)
	}
	return failover.Unreachable(server, err)
}

// rejectsProtocol reports whether the peer has sent the TLS alert no_application_protocol (RFC 7301, section 3.2).
// crypto/tls gives a received alert an unexported type, so it is compared with that library's own text for the number.
func rejectsProtocol(err error) bool {
	const noApplicationProtocol = tls.AlertError(120)
	op, ok := errors.AsType[*net.OpError](err)
	return ok && op.Err != nil && op.Err.Error() == noApplicationProtocol.Error()
}

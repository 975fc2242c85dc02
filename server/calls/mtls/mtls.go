// Package mtls builds the TLS configurations of a member: for its own port, for dialling another member, and for a
// newcomer's first contact.
package mtls

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/api"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/selfsigned"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/calls/rpc"
)

// Config is what the member's side of every TLS connection needs.
type Config struct {
	TrustDomain spiffeid.TrustDomain
	// Certificate returns the member's own SVID: leaf, issuer and the self-signed root, because a newcomer knows
	// nothing but the root's pin.
	Certificate func() (*tls.Certificate, error)
	// Bundle returns the trust domain's current bundle.
	Bundle func() *identity.Bundle
	// Authorities returns the trust domain's authorities; nil: only the member's certificate identifies the cluster.
	Authorities func() []identity.Authority
	// MemberKeys returns the known lasting keys of the named member (PKIX DER), if any. strict says that they are the
	// current record, so a peer with that name and another key is refused whatever its certificate says.
	MemberKeys func(name string) (keys [][]byte, strict bool)
	Now        func() time.Time // nil: time.Now
}

// byLastingKey reports whether a certificate has a member's lasting key, which the handshake proves the peer to hold.
// Issuer and validity are then ignored, so that members reconnect after any downtime, with any clock, and after any
// change of authorities. The error refuses a peer with a member's name and another key, such as an earlier member whose
// old folder can still sign certificates.
func (c Config) byLastingKey(leaf *x509.Certificate) (spiffeid.ID, bool, error) {
	if c.MemberKeys == nil {
		return spiffeid.ID{}, false, nil
	}
	id, err := x509svid.IDFromCert(leaf)
	name := memberName(c.TrustDomain, id)
	if err != nil || name == "" {
		return spiffeid.ID{}, false, nil
	}
	keys, strict := c.MemberKeys(name)
	if slices.ContainsFunc(keys,
		func(k []byte) bool { return len(k) > 0 && bytes.Equal(k, leaf.RawSubjectPublicKeyInfo) }) {
		return id, true, nil
	}
	if strict && len(keys) > 0 {
		return id, false, c.unknownMember(name, fmt.Errorf("%w: %s", identity.ErrUnauthenticated, id))
	}
	return id, false, nil
}

// parseAndVerify is verify for certificates in DER.
func (c Config) parseAndVerify(raw [][]byte, roots x509bundle.Source, parsed *chainCache) (spiffeid.ID, error) {
	certs := make([]*x509.Certificate, len(raw))
	for i, der := range raw {
		var err error
		if certs[i], err = x509.ParseCertificate(der); err != nil {
			return spiffeid.ID{}, fmt.Errorf("parsing the peer's certificate: %w", err)
		}
	}
	return c.verify(certs, roots, parsed)
}

// verify is x509svid.Verify at the member's own time, restricted to this cluster. Downstream clusters share our roots
// and can sign any name in the trust domain, including a member's.
func (c Config) verify(certs []*x509.Certificate, roots x509bundle.Source, parsed *chainCache) (spiffeid.ID, error) {
	now := time.Now
	if c.Now != nil {
		now = c.Now
	}
	id, chains, err := x509svid.Verify(certs, roots, x509svid.WithTime(now()))
	if err != nil {
		return id, err
	}
	if chains, err = c.unrevoked(chains); err != nil {
		return id, fmt.Errorf("%w, so the certificate of %s is rejected", err, id)
	}
	own, err := c.lineages(parsed)
	if err != nil {
		return id, err
	}
	return id, identity.CheckSameCluster(chains, own...)
}

// unrevoked returns the chains that contain no revoked authority of this cluster. Under an upstream such chains still
// verify, because the root stays in the bundle. Retired and unknown authorities are accepted, or members could not
// reconnect after an absence.
func (c Config) unrevoked(chains [][]*x509.Certificate) ([][]*x509.Certificate, error) {
	if c.Authorities == nil {
		return chains, nil
	}
	revoked := map[string]string{} // authority IDs by public key, in whichever certificate it appears
	for _, a := range c.Authorities() {
		if a.Kind == identity.AuthorityX509 && a.State == identity.AuthorityRevoked {
			revoked[string(a.PublicKey)] = a.ID
		}
	}
	var by string
	left := slices.DeleteFunc(slices.Clone(chains), func(chain []*x509.Certificate) bool {
		return slices.ContainsFunc(chain, func(x *x509.Certificate) bool {
			id, gone := revoked[string(x.RawSubjectPublicKeyInfo)]
			if gone {
				by = id
			}
			return gone
		})
	})
	if len(left) == 0 {
		return nil, fmt.Errorf("%w: authority %s was revoked", identity.ErrUnauthenticated, by)
	}
	return left, nil
}

// lineages returns the chains that members of this cluster may present: this member's, and those of members that use an
// older or newer authority.
func (c Config) lineages(parsed *chainCache) ([][]*x509.Certificate, error) {
	own, err := c.Certificate()
	if err != nil {
		return nil, fmt.Errorf("this member has no certificate: %w", err)
	}
	var ders [][][]byte
	if len(own.Certificate) > 1 { // a single certificate is self-signed
		ders = append(ders, own.Certificate)
	}
	if c.Authorities != nil {
		for _, a := range c.Authorities() {
			if a.Kind == identity.AuthorityX509 && a.State.Vouched() {
				ders = append(ders, append([][]byte{a.Cert}, a.Chain...))
			}
		}
	}
	return parsed.parse(ders)
}

// chainCache parses this cluster's own chains once per change, and not for each handshake.
type chainCache struct {
	last atomic.Pointer[[][]*x509.Certificate]
}

func (c *chainCache) parse(ders [][][]byte) ([][]*x509.Certificate, error) {
	same := func(chain []*x509.Certificate, raw [][]byte) bool {
		return slices.EqualFunc(chain, raw, func(x *x509.Certificate, b []byte) bool { return bytes.Equal(x.Raw, b) })
	}
	if last := c.last.Load(); last != nil && slices.EqualFunc(*last, ders, same) {
		return *last, nil
	}

	var out [][]*x509.Certificate
	for _, chain := range ders {
		var parsed []*x509.Certificate
		for _, der := range chain {
			x, err := x509.ParseCertificate(der)
			if err != nil {
				return nil, fmt.Errorf("parsing this cluster's own chain: %w", err)
			}
			parsed = append(parsed, x)
		}
		out = append(out, parsed)
	}
	c.last.Store(&out)
	return out, nil
}

// Server configures the member's TLS port. A client certificate is optional, but must be a currently valid SVID of the
// trust domain. On raft connections a member's lasting key is enough. Package rpc authorizes the client later, by ALPN
// and by the table of calls.
func Server(c Config) *tls.Config {
	roots := &bundleSource{td: c.TrustDomain, current: c.Bundle}
	parsed := new(chainCache)
	return &tls.Config{
		MinVersion:     tls.VersionTLS13,
		NextProtos:     []string{rpc.ALPN, api.ALPNRaft, api.ALPNAdmin, api.ALPNMember},
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return c.Certificate() },
		ClientAuth:     tls.RequestClientCert,
		// A resumed session would skip verification, so a peer whose authority left the bundle could return with a
		// ticket. Connections are long-lived, so tickets would save little.
		SessionTicketsDisabled: true,
		VerifyConnection: func(cs tls.ConnectionState) error {
			if len(cs.PeerCertificates) == 0 {
				return nil
			}
			if cs.NegotiatedProtocol == api.ALPNRaft {
				if _, ok, err := c.byLastingKey(cs.PeerCertificates[0]); ok || err != nil {
					return err
				}
			}
			bundle, err := roots.GetX509BundleForTrustDomain(c.TrustDomain)
			if err != nil {
				return err
			}
			certs := identity.Anchored(cs.PeerCertificates, bundle.X509Authorities())
			if cs.NegotiatedProtocol == api.ALPNAdmin { // the only place that accepts a person's SVID
				certs = append([]*x509.Certificate{identity.AcceptAdminOnly(certs[0])}, certs[1:]...)
			}
			_, err = c.verify(certs, roots, parsed)
			return err
		},
	}
}

// Member is for dialling another member: it shows the own SVID and accepts a member of the trust domain only.
// id, if not empty, is the one member it accepts.
func Member(c Config, id string) *tls.Config {
	roots := &bundleSource{td: c.TrustDomain, current: c.Bundle}
	parsed := new(chainCache)
	return &tls.Config{
		MinVersion:           tls.VersionTLS13,
		NextProtos:           []string{api.ALPNRaft},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return c.Certificate() },
		InsecureSkipVerify:   true, // SVIDs have no host names: VerifyPeerCertificate verifies
		VerifyPeerCertificate: func(raw [][]byte, _ [][]*x509.Certificate) error {
			if len(raw) > 0 {
				if leaf, err := x509.ParseCertificate(raw[0]); err == nil {
					got, ok, err := c.byLastingKey(leaf)
					if err != nil {
						return err
					}
					if ok {
						return checkMember(got, id)
					}
				}
			}
			got, err := c.parseAndVerify(raw, roots, parsed)
			if err != nil {
				return c.unknownMember(id, err)
			}
			return checkMember(got, id)
		},
	}
}

// unknownMember adds to a refusal how to readmit the member.
func (c Config) unknownMember(name string, err error) error {
	if name == "" || c.MemberKeys == nil {
		return err
	}
	replace := "it must join again, with an empty data_dir and a new token on a machine, or with a new " +
		"PersistentVolumeClaim on Kubernetes. First run: `countersign cluster remove " + shellword.Quote(name) + "`"
	keys, strict := c.MemberKeys(name)
	switch {
	case len(keys) == 0:
		return fmt.Errorf("%w. The peer member has no registered persistent key (member.key). If it was offline "+
			"during a CA rotation, %s", err, replace)
	case !strict:
		return fmt.Errorf("%w. This member does not know the peer's persistent key (its member.key). If the peer "+
			"joined while this member was down, this resolves itself in a moment", err)
	}
	return fmt.Errorf("%w. The peer's persistent key (member.key) differs from the registered one. Check that the "+
		"right member runs at that address. If that member has lost its key, %s", err, replace)
}

// Pinned is for a newcomer's first contact: it accepts a member of any trust domain whose chain leads to the
// root with this pin (sha256:HEX of its SubjectPublicKeyInfo). td, if not zero, is the trust domain it must be.
func Pinned(pin string, td spiffeid.TrustDomain) (*tls.Config, error) {
	if err := node.CheckPin(pin); err != nil {
		return nil, err
	}
	return &tls.Config{
		MinVersion:         tls.VersionTLS13,
		NextProtos:         []string{rpc.ALPN},
		InsecureSkipVerify: true, // there is no bundle yet: VerifyPeerCertificate verifies against the pin
		VerifyPeerCertificate: func(raw [][]byte, _ [][]*x509.Certificate) error {
			return verifyPinned(raw, pin, td)
		},
	}, nil
}

// Roots is for the first contact of a newcomer that has the trust domain's roots from a trusted source. It accepts a
// member whose chain leads to one of them.
func Roots(roots []*x509.Certificate, td spiffeid.TrustDomain) *tls.Config {
	source := x509bundle.FromX509Authorities(td, roots)
	return &tls.Config{
		MinVersion:         tls.VersionTLS13,
		NextProtos:         []string{rpc.ALPN},
		InsecureSkipVerify: true, // SVIDs have no host names: VerifyPeerCertificate verifies
		VerifyPeerCertificate: func(raw [][]byte, _ [][]*x509.Certificate) error {
			id, _, err := x509svid.ParseAndVerify(raw, source)
			if err != nil {
				return fmt.Errorf("%w. The server belongs to another cluster, or the trusted roots predate its last "+
					"root rotation", err)
			}
			return checkMember(id, "")
		},
	}
}

func verifyPinned(raw [][]byte, pin string, td spiffeid.TrustDomain) error {
	if len(raw) == 0 {
		return errors.New("the server presented no certificate")
	}
	leaf, err := x509.ParseCertificate(raw[0])
	if err != nil {
		return fmt.Errorf("parsing the server's certificate: %w", err)
	}
	id, err := x509svid.IDFromCert(leaf)
	if err != nil {
		return err
	}
	if !td.IsZero() && id.TrustDomain() != td {
		return fmt.Errorf("the server belongs to trust domain %q, not %q", id.TrustDomain(), td)
	}
	var shown []*x509.Certificate
	for _, der := range raw[1:] {
		c, err := x509.ParseCertificate(der)
		if err != nil {
			return fmt.Errorf("parsing the server's chain: %w", err)
		}
		shown = append(shown, c)
	}
	if believed := node.PinnedRoots(shown, pin, time.Now()); len(believed) > 0 {
		if _, _, err := x509svid.ParseAndVerify(raw,
			x509bundle.FromX509Authorities(id.TrustDomain(), believed)); err != nil {
			return err
		}
		return checkMember(id, "")
	}
	err = fmt.Errorf("no certificate in the server's chain matches the CA pin %s. Check that the server address is "+
		"for the cluster that the pin or join token came from", pin)
	return selfsigned.Explain(leaf, err)
}

func checkMember(id spiffeid.ID, want string) error {
	if identity.RoleOf(id) != identity.RoleMember {
		return fmt.Errorf("the peer is %s, which is not a member", id)
	}
	if want == "" {
		return nil
	}
	if m, err := identity.MemberID(id.TrustDomain(), want); err != nil || m != id {
		return fmt.Errorf("the peer is %s, not the member %q", id, want)
	}
	return nil
}

// bundleSource gives go-spiffe the current bundle and parses it once per change.
type bundleSource struct {
	td      spiffeid.TrustDomain
	current func() *identity.Bundle
	parsed  atomic.Pointer[parsedBundle]
}

type parsedBundle struct {
	of     *identity.Bundle
	bundle *x509bundle.Bundle
}

// GetX509BundleForTrustDomain is x509bundle.Source. It knows the own trust domain only (X509-SVID section 5.1).
func (s *bundleSource) GetX509BundleForTrustDomain(td spiffeid.TrustDomain) (*x509bundle.Bundle, error) {
	if td != s.td {
		return nil, fmt.Errorf("trust domain %q is not this cluster's trust domain (%q)", td, s.td)
	}
	now := s.current()
	if p := s.parsed.Load(); p != nil && p.of == now {
		return p.bundle, nil
	}
	if now == nil {
		return nil, errors.New("the trust domain has no bundle yet")
	}
	bundle := x509bundle.New(td)
	for _, der := range now.X509 {
		c, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, fmt.Errorf("parsing the bundle: %w", err)
		}
		bundle.AddX509Authority(c)
	}
	s.parsed.Store(&parsedBundle{of: now, bundle: bundle})
	return bundle, nil
}

// PeerMember returns the name of the member at the other end of a connection that a Listener accepted or that was
// dialled with Member. It is empty if the peer is not a member of the trust domain.
func PeerMember(td spiffeid.TrustDomain, c net.Conn) string {
	var id spiffeid.ID
	switch c := c.(type) {
	case interface{ PeerID() spiffeid.ID }: // a Listener accepted it
		id = c.PeerID()
	case *tls.Conn:
		certs := c.ConnectionState().PeerCertificates
		if len(certs) == 0 {
			return ""
		}
		var err error
		if id, err = x509svid.IDFromCert(certs[0]); err != nil {
			return ""
		}
	case interface{ NetConn() net.Conn }: // a wrapper of one of those
		return PeerMember(td, c.NetConn())
	}
	return memberName(td, id)
}

// memberName is the name of the member with this ID; empty if it is no member's of the trust domain.
func memberName(td spiffeid.TrustDomain, id spiffeid.ID) string {
	if id.TrustDomain() != td || identity.RoleOf(id) != identity.RoleMember {
		return ""
	}
	name := id.Path()[strings.LastIndexByte(id.Path(), '/')+1:]
	if m, err := identity.MemberID(td, name); err != nil || m != id {
		return ""
	}
	return name
}

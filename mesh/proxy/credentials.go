package proxy

import (
	"cmp"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/times"
)

const (
	maxChain    = 16   // certificates that a peer may send; the CA issues up to 11
	maxVerified = 1024 // chains in the cache
	maxSessions = 256  // destinations with a session to resume
	maxIDBytes  = 2048 // SPIFFE ID standard, section 2.3
)

var (
	errNotFederated = errors.New(reasonNotFederated)
	errRevoked      = errors.New(reasonRevoked)
	errRevokedSVID  = errors.New(reasonRevokedSVID)
	errBadSVID      = errors.New(reasonBadSVID)
)

// credentials is one SVID with what it trusts. The ticket keys, sessions and verified chains belong to it, so none of
// them outlives a change of the SVID, a bundle or the revoked authorities.
type credentials struct {
	svid    *x509svid.SVID
	bundles *x509bundle.Set
	revoked map[string]bool
	now     func() time.Time

	cert     tls.Certificate
	domains  map[spiffeid.TrustDomain]bool // that have an authority
	sessions tls.ClientSessionCache

	mu       sync.Mutex
	servers  map[Protocol]*tls.Config
	verified map[[sha256.Size]byte]*peer
}

// peer is what a verified chain says. Only cleared changes.
type peer struct {
	id          spiffeid.ID
	authorities []string // key IDs in hex
	from, until time.Time
	hash        [sha256.Size]byte // of the leaf
	svid        revocation.SVID
	cleared     atomic.Uint64 // a state.generation whose revocations do not cover it
}

func newCredentials(svid *x509svid.SVID, bundles *x509bundle.Set, revoked map[string]bool,
	now func() time.Time) *credentials {
	c := &credentials{
		svid: svid, bundles: bundles, revoked: revoked, now: now,
		cert:    tls.Certificate{PrivateKey: svid.PrivateKey, Leaf: svid.Certificates[0]},
		domains: map[spiffeid.TrustDomain]bool{}, sessions: tls.NewLRUClientSessionCache(maxSessions),
		servers: map[Protocol]*tls.Config{}, verified: map[[sha256.Size]byte]*peer{},
	}
	for _, cert := range svid.Certificates {
		c.cert.Certificate = append(c.cert.Certificate, cert.Raw)
	}
	for _, b := range bundles.Bundles() {
		c.domains[b.TrustDomain()] = !b.Empty()
	}
	return c
}

// verify checks a chain as an X.509-SVID against the bundle of its own trust domain. It does not show that the peer
// has the key: only a finished handshake does. It passes a revoked SVID, so that the record of the refusal has a proven
// name.
func (c *credentials) verify(chain []*x509.Certificate) (*peer, error) {
	if len(chain) == 0 || len(chain) > maxChain {
		return nil, fmt.Errorf("%w: the certificate chain is empty or too long (%d certificates)",
			errBadSVID, len(chain))
	}
	var key [sha256.Size]byte
	h := sha256.New()
	for _, cert := range chain {
		h.Write(cert.Raw) // DER carries its own length
	}
	h.Sum(key[:0])
	now := c.now()
	c.mu.Lock()
	p := c.verified[key]
	c.mu.Unlock()
	if p != nil && !now.Before(p.from) && now.Before(p.until) {
		return p, nil
	}
	p, err := c.verifySignatures(chain, now)
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for other := range c.verified {
		if len(c.verified) < maxVerified {
			break
		}
		delete(c.verified, other)
	}
	c.verified[key] = p
	return p, nil
}

func (c *credentials) verifySignatures(chain []*x509.Certificate, now time.Time) (*peer, error) {
	id, paths, err := x509svid.Verify(c.anchored(chain), c.bundles, x509svid.WithTime(now))
	switch {
	case !id.IsZero() && !c.domains[id.TrustDomain()]:
		return nil, fmt.Errorf("%w: %s", errNotFederated, id.TrustDomain())
	case err != nil:
		return nil, fmt.Errorf("%w: %w", errBadSVID, err)
	case id.Path() == "" || len(id.String()) > maxIDBytes:
		return nil, fmt.Errorf("%w: its SPIFFE ID is not a valid workload ID (it has no path or is too long)",
			errBadSVID)
	}
	p := &peer{id: id, from: now.Round(0), until: chain[0].NotAfter, hash: sha256.Sum256(chain[0].Raw)}
	p.svid = revocation.OfCertificate(id, chain[0])
	// An ACME certificate may also lead to earlier roots, through cross-certificates. It does not end with those.
	shortest := len(slices.MinFunc(paths, func(a, b []*x509.Certificate) int { return len(a) - len(b) }))
	for _, path := range paths {
		if len(path) > shortest {
			continue
		}
		for _, authority := range path[1:] {
			p.authorities = append(p.authorities, hex.EncodeToString(authority.SubjectKeyId))
			p.until = times.Earlier(p.until, authority.NotAfter)
		}
	}
	return p, c.stillTrusts(p)
}

// anchored drops the intermediates that do not descend from the leaf's bundle.
func (c *credentials) anchored(chain []*x509.Certificate) []*x509.Certificate {
	id, _ := x509svid.IDFromCert(chain[0])
	bundle, ok := c.bundles.Get(id.TrustDomain())
	if !ok {
		return chain[:1]
	}
	return identity.Anchored(chain, bundle.X509Authorities())
}

// stillTrusts checks what must hold for as long as a connection is open. The peer's certificate and its root may end
// meanwhile: TLS 1.3 cannot show a new one, and a rotation must not drop connections.
func (c *credentials) stillTrusts(p *peer) error {
	if !c.domains[p.id.TrustDomain()] {
		return errNotFederated
	}
	if slices.ContainsFunc(p.authorities, func(id string) bool { return c.revoked[id] }) {
		return errRevoked
	}
	return nil
}

// serverConfig returns the configuration of inbound listeners. VerifyConnection runs for resumed sessions too.
func (c *credentials) serverConfig(p *Proxy, protocol Protocol) *tls.Config {
	c.mu.Lock()
	defer c.mu.Unlock()
	if cfg := c.servers[protocol]; cfg != nil {
		return cfg
	}
	cfg := &tls.Config{
		MinVersion: tls.VersionTLS13, Time: c.now, DynamicRecordSizingDisabled: true,
		Certificates: []tls.Certificate{c.cert}, ClientAuth: tls.RequireAnyClientCert,
		CurvePreferences: p.keyExchanges,
		VerifyConnection: func(s tls.ConnectionState) error {
			_, err := c.verify(s.PeerCertificates)
			return err
		},
	}
	cfg.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		offers := slices.DeleteFunc(slices.Clone(hello.SupportedProtos), isPeerExchange)
		if len(offers) == 0 || protocol == ProtocolTCP {
			return nil, nil
		}
		own := cfg.Clone()
		switch protocol {
		case ProtocolHTTP1:
			own.NextProtos = []string{"http/1.1", "http/1.0"}
		case ProtocolHTTP2:
			own.NextProtos = []string{"h2", "http/1.1"}
		default:
			own.NextProtos = []string{"http/1.1", "h2", offers[0]}
		}
		return own, nil
	}
	c.servers[protocol] = cfg
	return cfg
}

// isPeerExchange recognizes the ALPN protocol that an Istio sidecar offers first for TCP. If a server selects it, the
// sidecar puts a binary header before the client's bytes, and that header would reach the program.
func isPeerExchange(protocol string) bool { return protocol == "istio-peer-exchange" }

// clientConfig returns the configuration of one outbound connection. A server with another name gets neither the
// proxy's certificate nor any data.
func (c *credentials) clientConfig(own *Proxy, to destination) *tls.Config {
	// Behind a Service, another pod may answer next time. It cannot read the ticket, and runs a full handshake.
	session := to.target + " " + to.serverName
	if to.serverName == "" {
		session += to.ids[0]
	}
	return &tls.Config{
		MinVersion: tls.VersionTLS13, Time: c.now, DynamicRecordSizingDisabled: true,
		ServerName: cmp.Or(to.serverName, to.host), NextProtos: to.protocol.offer(),
		CurvePreferences:     own.keyExchanges,
		ClientSessionCache:   sessionSlot{c.sessions, session},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &c.cert, nil },
		InsecureSkipVerify:   true, // of the host name: VerifyConnection checks the chain and the SPIFFE ID
		VerifyConnection: func(s tls.ConnectionState) error {
			p, err := own.verifyUnrevoked(c, s.PeerCertificates)
			if err == nil && !slices.Contains(to.ids, p.id.String()) {
				return otherIDError{shown: p.id, expected: to.names()}
			}
			return err
		},
	}
}

// sessionSlot keeps sessions by destination. Package tls would mix up the ports of one host.
type sessionSlot struct {
	cache tls.ClientSessionCache
	key   string
}

func (s sessionSlot) Get(string) (*tls.ClientSessionState, bool)  { return s.cache.Get(s.key) }
func (s sessionSlot) Put(_ string, state *tls.ClientSessionState) { s.cache.Put(s.key, state) }

// ServerTLS returns the configuration for another port of the process, such as that of its metrics. It presents the
// current SVID, and requires a verified SVID whose name authorize accepts. The client has not yet proven that name when
// authorize is called. The proxy does not track or close these connections.
func (p *Proxy) ServerTLS(authorize func(spiffeid.ID) error) *tls.Config {
	current := func(*tls.ClientHelloInfo) (*tls.Config, error) {
		s := p.state.Load()
		if !s.hasIdentity(p.cfg.Now()) {
			return nil, errNoIdentity
		}
		cfg := s.creds.serverConfig(p, ProtocolTCP).Clone()
		cfg.SessionTicketsDisabled = true
		cfg.VerifyConnection = func(cs tls.ConnectionState) error {
			client, err := p.verifyUnrevoked(s.creds, cs.PeerCertificates)
			if err != nil {
				return err
			}
			return authorize(client.id)
		}
		return cfg, nil
	}
	return &tls.Config{MinVersion: tls.VersionTLS13, GetConfigForClient: current}
}

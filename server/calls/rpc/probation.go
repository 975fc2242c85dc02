package rpc

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
)

// An agent without a valid SVID would need two handshakes: one to attest, and one to show the SVID that it got. With
// api.ALPNAttest it needs one. It shows a self-signed certificate, so that TLS proves that it holds a key, and asks for
// an SVID for that key. The connection then counts as if it had been made with that SVID. That grants nothing new: the
// caller has the SVID and its key, and could make such a connection. Every call is judged as on any other.
//
// The key matters. An agent's answer to a challenge covers the key that it wants certified, so whoever relays that
// answer gets a useless SVID, and must not get the connection instead.
//
// gRPC cannot move a connection between its servers, so this one is with the agents from the start. Until it has
// passed, it is a guest and a stranger, with one call, MaxGuestMessage bytes, and probationTime.

// probationTime is how long a connection may take to attest.
const probationTime = firstFrame + AttestTime

var (
	errAttestingKey = errors.New("the attesting agent's client certificate was rejected. The agent must present " +
		"exactly one certificate, with a P-256 key")
	errLongAttestation = errors.New("the agent sent too much data during attestation. Check that its credential " +
		"(token or certificate chain) is not unusually large")
)

// forAttesting returns the configuration for api.ALPNAttest. It negotiates no other protocol, because it verifies no
// chain.
func forAttesting(c *tls.Config) *tls.Config {
	c = c.Clone()
	c.NextProtos, c.SessionTicketsDisabled = []string{api.ALPNAttest}, true
	c.ClientAuth, c.VerifyPeerCertificate = tls.RequireAnyClientCert, nil
	c.VerifyConnection = func(cs tls.ConnectionState) error {
		if cs.NegotiatedProtocol != api.ALPNAttest || len(cs.PeerCertificates) != 1 {
			return errAttestingKey
		}
		// A stranger must not choose a key that is expensive to verify.
		if key, ok := cs.PeerCertificates[0].PublicKey.(*ecdsa.PublicKey); !ok || key.Curve != elliptic.P256() {
			return errAttestingKey
		}
		return nil
	}
	return c
}

// probation is the state of a connection with api.ALPNAttest.
type probation struct {
	port   *Listener
	key    []byte // that the handshake has proved; PKIX DER
	limit  *time.Timer
	read   atomic.Int64 // bytes
	called atomic.Bool
	agent  atomic.Pointer[Caller] // nil until it has passed

	mu     sync.Mutex
	forget func() // stops counting it as a stranger, or later as an agent's connection; nil once it is closed
}

// putOnProbation delivers a connection with api.ALPNAttest as a guest's. Only the key of its certificate is used.
func (l *Listener) putOnProbation(ctx context.Context, c *conn, addr netip.Addr, certs []*x509.Certificate) {
	if len(certs) == 0 {
		c.Close()
		return
	}
	p := &probation{port: l, key: certs[0].RawSubjectPublicKeyInfo, forget: c.forget}
	c.caller, c.forget = Caller{Kind: Guest, Addr: addr, probation: p}, p.end
	p.limit = time.AfterFunc(probationTime, func() { c.Conn.Close() }) // gRPC then closes c
	if !l.agents.put(ctx, c) {
		c.Close()
	}
}

func (p *probation) end() {
	p.limit.Stop()
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.forget != nil {
		p.forget()
		p.forget = nil
	}
}

// passedAs returns the agent whose connection it has become, or nil. p may be nil.
func (p *probation) passedAs() *Caller {
	if p == nil {
		return nil
	}
	return p.agent.Load()
}

// mayRead counts n bytes that the caller has sent.
func (p *probation) mayRead(n int) bool {
	return p.passedAs() != nil || p.read.Add(int64(n)) <= MaxGuestMessage
}

// onlyAttest refuses all calls of a connection on probation but one to Attest, before gRPC spends a goroutine on them.
func onlyAttest(ctx context.Context, info *tap.Info) (context.Context, error) {
	p := callerOf(ctx).probation
	if p != nil && (info.FullMethodName != nodev1.Node_Attest_FullMethodName || p.called.Swap(true)) {
		return ctx, status.Error(codes.Unavailable, "an attesting agent's connection is limited to a single "+
			"attestation call. Open a new connection")
	}
	return ctx, nil
}

// BecomeAgent serves the later calls of the connection as if it had been made with an agent's SVID, and reports whether
// it does. This member must have just issued the chain to the caller, under the authority. It does not unless the
// connection has api.ALPNAttest, and its handshake has proved the SVID's key.
func (c Caller) BecomeAgent(chain [][]byte, authority string) bool {
	p := c.probation
	if p == nil || len(chain) < 2 {
		return false
	}
	leaf, err := x509.ParseCertificate(chain[0])
	if err != nil || !bytes.Equal(leaf.RawSubjectPublicKeyInfo, p.key) {
		return false
	}
	issuer, err := p.port.parseIssuer(chain[1])
	if err != nil {
		return false
	}
	agent, err := tlsCaller([]*x509.Certificate{leaf, issuer}, c.Addr)
	if err != nil || agent.Kind != Agent {
		return false
	}
	agent.address = c.address
	agent.shared.authority.Store(&authority)
	return p.pass(&agent)
}

// pass moves the connection from the limits of strangers to those of its agent.
func (p *probation) pass(agent *Caller) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.forget == nil || p.passedAs() != nil {
		return false
	}
	forget := p.port.enlist(*agent)
	if forget == nil {
		return false
	}
	p.limit.Stop()
	p.forget()
	p.forget = forget
	p.agent.Store(agent)
	return true
}

// parseIssuer parses this member's issuer once, so that thousands of connections share it.
func (l *Listener) parseIssuer(der []byte) (*x509.Certificate, error) {
	if known := l.issuer.Load(); known != nil && bytes.Equal(known.Raw, der) {
		return known, nil
	}
	issuer, err := x509.ParseCertificate(der)
	if err == nil {
		l.issuer.Store(issuer)
	}
	return issuer, err
}

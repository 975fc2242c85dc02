package trust

import (
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"sync/atomic"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
)

// Attestation is the TLS side of one connection on which the agent attests. See api.ALPNAttest.
type Attestation struct {
	anchors func() Anchors
	key     KeyPair
	member  atomic.Pointer[verifiedMember] // nil until the handshake has got that far
}

type verifiedMember struct {
	id       spiffeid.ID
	chain    []*x509.Certificate
	protocol string
}

// NewAttestation verifies the member by anchors. key is the P-256 key for which the agent wants an SVID.
func NewAttestation(anchors func() Anchors, key KeyPair) *Attestation {
	return &Attestation{anchors: anchors, key: key}
}

// TLS returns the configuration of the connection.
func (a *Attestation) TLS() *tls.Config {
	return &tls.Config{
		MinVersion:         tls.VersionTLS13,
		NextProtos:         []string{api.ALPNAttest, "h2"},
		InsecureSkipVerify: true, // the name is a SPIFFE ID: VerifyConnection checks chain and ID
		VerifyConnection: func(cs tls.ConnectionState) error {
			anchors := a.anchors()
			id, err := anchors.verify(cs.PeerCertificates, anchors.Clock.Now())
			if err == nil {
				a.member.Store(&verifiedMember{id, cs.PeerCertificates, cs.NegotiatedProtocol})
			}
			return err
		},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			if m := a.member.Load(); m == nil || m.protocol != api.ALPNAttest { // an older member would refuse it
				return &tls.Certificate{}, nil
			}
			return a.selfSigned()
		},
	}
}

// selfSigned returns a certificate that says nothing but the key.
func (a *Attestation) selfSigned() (*tls.Certificate, error) {
	parsed, err := x509.ParsePKCS8PrivateKey(a.key.Private)
	if err != nil {
		return nil, fmt.Errorf("parsing the agent's new key: %w", err)
	}
	key, ok := parsed.(*ecdsa.PrivateKey)
	if !ok {
		return nil, fmt.Errorf("internal error: the agent's new key has type %T, expected ECDSA", parsed)
	}
	var blank x509.Certificate
	der, err := x509.CreateCertificate(rand.Reader, &blank, &blank, key.Public(), key)
	if err != nil {
		return nil, fmt.Errorf("creating a certificate for the agent's new key: %w", err)
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, nil
}

// TrustDomain is that of the member. Call it only after a call has succeeded on the connection.
func (a *Attestation) TrustDomain() spiffeid.TrustDomain { return a.member.Load().id.TrustDomain() }

// MayKeep reports whether the connection may carry a session. A pin or an expired root is enough to attest, but the
// member of a session must pass a session's anchors.
func (a *Attestation) MayKeep(session Anchors) bool {
	m := a.member.Load()
	if m == nil || m.protocol != api.ALPNAttest {
		return false
	}
	_, err := session.verify(m.chain, session.Clock.Now())
	return err == nil
}

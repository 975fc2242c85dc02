// Package authn decides whether a credential still counts. Whoever receives a credential verifies its signature, makes
// a Principal of it (principal.go), and calls a Checker (check.go) with the door that it came to. doors.go says which
// conditions each door requires, and conditions.go, agents.go and power.go judge them by this member's state.
package authn

import (
	"crypto/x509"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
)

// Principal is what a verified credential says. It has an ID if it is an SVID, and selectors if it is evidence.
type Principal struct {
	ID              spiffeid.ID
	Authority       string // the ID of this cluster's authority that it is under; empty: none
	Issued, Expires time.Time
	Origin          origin.Origin
	Key             []byte // of an X.509-SVID, PKIX DER
	Serial          revocation.Serial
	Mark            revocation.Mark

	Selectors []identity.Selector
	// Revision is that of the state when something lasting was granted on the selectors. Zero: they are fresh.
	Revision uint64
	// AgentForgotten says that its agent's record was removed for absence, and not by an eviction. Only a lease
	// that has ended may have it.
	AgentForgotten bool

	acme *acmeClient // of a request that is signed with an account key
}

// FromCertificate is the principal of an X.509-SVID. authority is the result of AuthorityOf for its chain.
func FromCertificate(id spiffeid.ID, leaf *x509.Certificate, authority string) Principal {
	svid := revocation.OfCertificate(id, leaf)
	return Principal{
		ID: id, Authority: authority, Issued: leaf.NotBefore, Expires: leaf.NotAfter,
		Origin: origin.OfCertificate(leaf), Key: leaf.RawSubjectPublicKeyInfo, Serial: svid.Serial, Mark: svid.Mark,
	}
}

// FromEvidence is the principal of a workload that has just proved these selectors.
func FromEvidence(sel []identity.Selector) Principal { return Principal{Selectors: sel} }

type acmeClient struct {
	account *identity.ACMEAccount
	id      string
}

// FromACMEClient is the principal of a client that has signed a request. The account must be the current record.
func FromACMEClient(a *identity.ACMEAccount, client string) Principal {
	return Principal{acme: &acmeClient{a, client}}
}

// FromPartner is the principal of a certificate that a partner's bundle has verified. It has no origin, because its
// serial number and extensions speak of the partner's records.
func FromPartner(td spiffeid.TrustDomain, leaf *x509.Certificate) Principal {
	id, _ := identity.BundleEndpointID(td) // the certificate has this ID, so it is valid
	return Principal{ID: id, Issued: leaf.NotBefore, Expires: leaf.NotAfter}
}

// FromLease is the principal that holds a lease.
func FromLease(l *secret.Lease) Principal {
	id, _ := spiffeid.FromString(l.Identity)      // no entry gives the zero ID
	serial, _ := revocation.ParseSerial(l.Serial) // zero if it has none
	return Principal{
		ID: id, Origin: origin.Origin{Basis: l.Basis}, Serial: serial, Mark: revocation.Mark(l.Mark),
		Selectors: l.Selectors, Revision: l.Revision,
	}
}

func (p *Principal) isAgent() bool  { return identity.RoleOf(p.ID) == identity.RoleAgent }
func (p *Principal) isMember() bool { return identity.RoleOf(p.ID) == identity.RoleMember }

// HasLiveIssuer reports whether the second certificate of a chain could be a member's issuer, and has not expired. A
// downstream cluster's authority has a longer path.
func HasLiveIssuer(chain []*x509.Certificate, now time.Time) bool {
	return len(chain) >= 2 && chain[1].MaxPathLenZero && chain[1].MaxPathLen == 0 && !now.After(chain[1].NotAfter)
}

// AuthorityOf returns the ID of the valid authority below which a member's issuer signed the chain's leaf, or "". The
// bundle cannot tell: it holds an upstream's roots, under which other CAs and revoked authorities verify too.
func AuthorityOf(chain []*x509.Certificate, authorities []identity.Authority, now time.Time) string {
	if !HasLiveIssuer(chain, now) {
		return ""
	}
	for _, a := range authorities {
		if a.Kind != identity.AuthorityX509 || !a.State.Vouched() {
			continue
		}
		// From the authority downwards, so that nothing is computed with an uncertified key.
		cert, err := x509.ParseCertificate(a.Cert)
		if err == nil && chain[1].CheckSignatureFrom(cert) == nil && chain[0].CheckSignatureFrom(chain[1]) == nil {
			return a.ID
		}
	}
	return ""
}

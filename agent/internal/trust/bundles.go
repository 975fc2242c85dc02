// Package trust verifies what the agent receives: bundles, members' certificates and X.509-SVIDs. The same checks apply
// to a member's response and to a file of the saved state.
package trust

import (
	"bytes"
	"crypto"
	"crypto/sha256"
	"crypto/x509"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/spiffe/go-spiffe/v2/bundle/jwtbundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
)

// Bundles holds the validated bundles that the agent trusts and serves. It is immutable and replaced whole.
type Bundles struct {
	Domain spiffeid.TrustDomain
	Own    *identity.Bundle                          // verifies members, brokers and the SVIDs that members issue
	All    map[spiffeid.TrustDomain]*identity.Bundle // for workloads: during a migration, with SPIRE's keys
	roots  *x509.CertPool
	JWT    *jwtbundle.Bundle
	Ending map[string]identity.Ending // of own, by ID
	served atomic.Pointer[Served]     // what ServedAt returned last

	mu      sync.Mutex
	issuers map[[sha256.Size]byte]verifiedIssuer // a cache: what chains to roots
}

// NewBundles checks the bundles. It keeps the old one's pointers where the content is the same, and returns old itself
// where nothing changed. An own bundle older than the old one is not taken: a member that lags must not undo a
// revocation.
func NewBundles(old *Bundles, td spiffeid.TrustDomain, own *identity.Bundle,
	federated []*identity.Bundle) (*Bundles, error) {
	if own.TrustDomain != td {
		return nil, fmt.Errorf("%w: the bundle is for trust domain %q, expected %q",
			identity.ErrInvalid, own.TrustDomain, td)
	}
	if old != nil && (own.Sequence < old.Own.Sequence || sameBundle(own, old.Own)) {
		own = old.Own
	}
	t := &Bundles{
		Domain: td, Own: own, roots: x509.NewCertPool(), issuers: map[[sha256.Size]byte]verifiedIssuer{},
		All:    map[spiffeid.TrustDomain]*identity.Bundle{td: own.ForWorkloads()},
		Ending: make(map[string]identity.Ending, len(own.Ending)),
	}
	for _, e := range own.Ending {
		t.Ending[e.ID] = e
	}
	same := old != nil && own == old.Own && len(old.All) == len(federated)+1
	for _, b := range federated {
		if b.TrustDomain == td || t.All[b.TrustDomain] != nil {
			return nil, fmt.Errorf("%w: the agent received two bundles for trust domain %q. This is probably a bug "+
				"in Countersign", identity.ErrInvalid, b.TrustDomain)
		}
		if old != nil && old.All[b.TrustDomain] != nil && sameBundle(b, old.All[b.TrustDomain]) {
			b = old.All[b.TrustDomain]
		} else {
			same = false
		}
		t.All[b.TrustDomain] = b
	}
	if same {
		return old, nil
	}
	if len(own.X509) == 0 {
		return nil, fmt.Errorf("%w: the bundle of %q has no X.509 authority, so it cannot be used to verify members",
			identity.ErrInvalid, td)
	}
	for i, der := range own.X509 {
		c, err := x509.ParseCertificate(der)
		if err != nil || !c.IsCA {
			return nil, fmt.Errorf("%w: X.509 authority %d of the bundle of %q is not a CA certificate (%v)",
				identity.ErrInvalid, i+1, td, err)
		}
		t.roots.AddCert(c)
	}
	keys := make(map[string]crypto.PublicKey, len(own.JWT))
	for kid, der := range own.JWT {
		k, err := x509.ParsePKIXPublicKey(der)
		if err != nil || kid == "" {
			return nil, fmt.Errorf("%w: cannot load JWT authority %q in the bundle of %q. It has an empty key ID or "+
				"an invalid key: %v",
				identity.ErrInvalid, kid, td, err)
		}
		keys[kid] = k
	}
	t.JWT = jwtbundle.FromJWTAuthorities(td, keys)

	// Every restart of the members raises the sequence. Whether an issuer chains to the roots depends on those alone.
	if old != nil && slices.EqualFunc(own.X509, old.Own.X509, bytes.Equal) {
		old.mu.Lock()
		defer old.mu.Unlock()
		maps.Copy(t.issuers, old.issuers)
	}
	return t, nil
}

func sameBundle(a, b *identity.Bundle) bool { return a.Sequence == b.Sequence && sameContent(a, b) }

// SameContent reports whether two sets of bundles differ at most in their sequences, as after a restart of the members.
func SameContent(a, b *Bundles) bool {
	return sameContent(a.Own, b.Own) && maps.EqualFunc(a.All, b.All, sameContent)
}

func sameContent(a, b *identity.Bundle) bool {
	if a.TrustDomain != b.TrustDomain || a.RefreshHint != b.RefreshHint ||
		len(a.JWT) != len(b.JWT) || !a.FromSPIRE.Equal(b.FromSPIRE) || !slices.Equal(a.HeldBack, b.HeldBack) ||
		!slices.EqualFunc(a.X509, b.X509, bytes.Equal) || !slices.Equal(a.Ending, b.Ending) {
		return false
	}
	for kid, k := range a.JWT {
		if k2, ok := b.JWT[kid]; !ok || !bytes.Equal(k, k2) {
			return false
		}
	}
	return true
}

// SharesAuthority reports whether two bundles have an X.509 authority in common, even if it was extended since.
func SharesAuthority(a, b *identity.Bundle) bool {
	return slices.ContainsFunc(a.X509, func(root []byte) bool { return rootcert.In(root, b.X509...) })
}

// Federated lists the bundles other than the own one.
func (t *Bundles) Federated() []*identity.Bundle {
	var out []*identity.Bundle
	for td, b := range t.All {
		if td != t.Domain {
			out = append(out, b)
		}
	}
	return out
}
